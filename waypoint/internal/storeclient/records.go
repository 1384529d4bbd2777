package storeclient

import (
	"sync"
	"sync/atomic"

	"github.com/posthouse/posthouse/router/common/store"
)

const (
	// recordBytes estimates the size of a record: the state that this client and the leader keep for one delivery until its
	// outcome is committed.
	recordBytes = 512
	// recordsPerCharge is the granularity of the charge. recordAccount.add takes the lock and updates the charge only when the
	// number of records crosses a multiple of this value, so most deliveries take no lock.
	recordsPerCharge = 64
)

// recordAccount charges a user for the records of unsettled deliveries, so that consumers that never settle can neither exhaust
// the node's memory (G7) nor starve other users (G15). Records need a bound of their own, because a record remains after the
// payload has been written to the client, and max-in-flight bounds the records of only one link.
//
// The user is short of memory when the records exceed the user's allowance and the router has no memory to spare. For example, an
// allowance of 8 MiB holds 16,384 records. During a shortage, each of the user's links gets a message only while the link has no
// unsettled delivery. Consumers that do settle thus continue, one message at a time.
//
// The records are charged to the router's message memory, and not to deliveryMemory like the payloads. deliveryMemory is much
// smaller, and a hundred consumers with an ordinary prefetch would exhaust it.
type recordAccount struct {
	lender    store.Memory // the router's message memory; nil if the records are not charged
	allowance int64        // the bytes of records that the user may hold even if the router has no memory to spare
	onChange  func()       // called when a shortage begins or ends; must not block

	count atomic.Int64
	short atomic.Bool // the user is short of memory; written under mu

	mu      sync.Mutex
	charged int64
}

// add adds n to the number of records. n may be negative.
func (a *recordAccount) add(n int64) {
	after := a.count.Add(n)
	if before := after - n; before/recordsPerCharge != after/recordsPerCharge {
		// Do not ask here whether the router has memory to spare again; Client.watchMemory does that. Asking here could end and
		// restart the shortage every few outcomes, and each change updates the credit of all the user's links.
		a.balance(false)
	}
}

// balance updates the charge, and decides whether the user is short of memory. Unless recheck is set, a shortage continues as
// long as the records exceed the allowance.
func (a *recordAccount) balance(recheck bool) {
	if a.lender == nil {
		return
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	bytes := a.count.Load() / recordsPerCharge * recordsPerCharge * recordBytes
	if bytes > a.charged {
		a.lender.Charge(bytes - a.charged)
	} else {
		a.lender.Release(a.charged - bytes)
	}
	a.charged = bytes

	staysShort := a.short.Load() && !recheck
	// Borrow(0) only asks whether the router has memory to spare.
	short := bytes > a.allowance && (staysShort || !a.lender.Borrow(0))
	if a.short.Swap(short) != short {
		a.onChange()
	}
}

// countRecords updates the user's recordAccount, and the link's store.UnsettledBound, to match the number of records that the
// link has now. The caller holds s.mu.
func (s *subscription) countRecords() {
	records := s.deliveries.records()
	s.memory.records.add(int64(records - s.usage.records))
	if s.req.UnsettledBound.Add(int64(records - s.usage.records)) {
		s.client.memory.creditThrottleChanged()
	}
	s.usage.records = records
	s.deliveries.parked.charge(&s.memory.records)
}

// recordsFreed updates the user's charge after records were removed. A link is limited to one delivery at a time while it is
// short of records, or on probation after an ack-timeout. If such a link's delivery is now finished, recordsFreed also gives the
// leader credit for the next delivery. The deliveries in heldCopies do not count, because the consumer never sees them.
func (s *subscription) recordsFreed() {
	s.countRecords()
	if s.isLimitedToOneDelivery() && len(s.deliveries.unacked) == len(s.ackTimeout.heldCopies) {
		s.refill()
	}
}
