package storeclient

import (
	"sync"
	"sync/atomic"

	"github.com/posthouse/posthouse/router/common/store"
)

const (
	// recordBytes estimates what this client and the leader keep for one delivery until its outcome is committed.
	recordBytes = 512
	// recordsPerCharge is the unit in which records are charged, so that most deliveries take no lock.
	recordsPerCharge = 64
)

// recordAccount charges a user for the records of its unsettled deliveries (G7, G15). The max-in-flight of a subscription
// bounds them only for one link, and they stay after the payload has been written to the client.
//
// The user is short of memory when its records exceed an allowance and the router has none to spare. Each of its links
// then gets a message only while it has none unsettled. So the consumers that do settle go on, one message at a time.
//
// Counting the records as payloads in deliveryMemory was rejected. That memory is much smaller, and a hundred consumers
// with an ordinary prefetch would use it up.
type recordAccount struct {
	lender    store.Memory // nil if nothing is charged
	allowance int64        // in bytes
	onChange  func()       // called when short changes; must not block

	count atomic.Int64
	short atomic.Bool // written under mu

	mu      sync.Mutex
	charged int64
}

// add counts n records, which may be negative.
func (a *recordAccount) add(n int64) {
	after := a.count.Add(n)
	if before := after - n; before/recordsPerCharge != after/recordsPerCharge {
		// Only watchMemory may end a shortage above the allowance. Otherwise it would end and begin again with every few
		// outcomes, and each change revises the credit of all the user's links.
		a.balance(false)
	}
}

// balance brings the charge up to date, and decides whether the user is short of memory. Unless recheck is set, a
// shortage lasts while the records exceed the allowance.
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
	// Borrowing nothing only asks whether the router has memory to spare.
	short := bytes > a.allowance && (staysShort || !a.lender.Borrow(0))
	if a.short.Swap(short) != short {
		a.onChange()
	}
}

// countRecords charges the user for the link's present records. The caller holds s.mu.
func (s *subscription) countRecords() {
	records := s.deliveries.records()
	s.memory.records.add(int64(records - s.usage.records))
	if s.req.UnsettledBound.Add(int64(records - s.usage.records)) {
		s.client.memory.creditThrottleChanged()
	}
	s.usage.records = records
	s.deliveries.parked.charge(&s.memory.records)
}

// recordsFreed is countRecords after records have ended. It passes on the credit that they have held back.
func (s *subscription) recordsFreed() {
	s.countRecords()
	oneAtATime := s.creditThrottle.shortOfRecords || s.ackTimeout.probation
	if oneAtATime && len(s.deliveries.unacked) == len(s.ackTimeout.heldCopies) {
		s.refill()
	}
}
