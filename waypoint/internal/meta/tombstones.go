package meta

import (
	"maps"
	"slices"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// A tombstone is a marker that makes routers reject publishes to the address of a removed queue. Without the tombstone, the
// address would turn into a topic, which would accept and discard the messages of publishers that do not know of the removal.
//
// The log entry that starts the removal adds the tombstone, so a router always sees the queue or the tombstone. Routers receive
// and persist tombstones along with the list of stored addresses (those whose messages must be stored). A tombstone ends when it
// expires, when a new queue at the address enters that list, or when the policy no longer allows a queue there. A queue leaves no
// tombstone if a durable subscription's pattern matches its address, because the address must keep working as a topic
// (patterns.go).
//
// A tombstone's memory stays charged to the user who was charged for the queue. A user who creates and removes many queues is
// therefore refused new queues, and no tombstone has to be evicted early (G15).

// tombstoneUsage returns what the tombstone at an address costs.
func tombstoneUsage(address string, t *pb.MetaTombstoneRecord) usage {
	const (
		recordBytes   = 256
		addressCopies = 4 // in Machine.tombstones, Machine.interestLog, and the router's table and file
	)
	return usage{memory: uint64(recordBytes + len(t.Payer) + addressCopies*len(address))}
}

// tombstoneHasExpired reports whether a tombstone has expired at the elapsed time now.
func tombstoneHasExpired(t *pb.MetaTombstoneRecord, now int64, timeline *clustertime.Timeline) bool {
	return timeline.Deadline(t.RemovedAt, t.DurationMs) <= now
}

// addTombstone marks the address of a queue that is being removed, for durationMS milliseconds. A duration of 0 leaves no
// tombstone. An exclusive queue (one with Identity.Claim) gets the fixed duration exclusiveTombstone, even if durationMS is 0.
func (a *applyContext) addTombstone(queue *Subscription, durationMS int64) {
	t := &pb.MetaTombstoneRecord{MinVersion: pb.BaseVersion, RemovedAt: a.time, DurationMs: durationMS, Payer: queue.payer()}
	if queue.Identity.Claim != nil {
		t.MinVersion = storage.ExchangesLevel
		t.DurationMs = exclusiveTombstone.Milliseconds()
		t.Exclusive = true
	}
	if t.DurationMs <= 0 || !queue.queueAllowedBy(a.policy) {
		return // If the policy does not allow the queue, the address is already a topic, and may have publishers.
	}
	address := queue.queueAddress()
	a.deleteTombstone(address)
	a.tombstones[address] = t
	a.accounts.charge(t.Payer, tombstoneUsage(address, t))
	a.changedTombstones.add(address)
	a.logInterestChange(address)
}

// deleteTombstone deletes the tombstone at an address, if any.
func (a *applyContext) deleteTombstone(address string) {
	t := a.tombstones[address]
	if t == nil {
		return
	}
	delete(a.tombstones, address)
	a.accounts.refund(t.Payer, tombstoneUsage(address, t))
	a.changedTombstones.add(address)
	a.logInterestChange(address)
}

func (a *applyContext) expireTombstone(o *pb.MetaExpireTombstone) outcome {
	if t := a.tombstones[o.Address]; t != nil && !tombstoneHasExpired(t, a.time, a.timeline) {
		return outcome{code: codeTooEarly}
	}
	a.deleteTombstone(o.Address)
	return outcome{}
}

// deleteNonQueueTombstones deletes the tombstones at addresses that the policy declares to be something other than a queue.
func (a *applyContext) deleteNonQueueTombstones() {
	for _, address := range slices.Sorted(maps.Keys(a.tombstones)) {
		if !a.policy.For(address).AllowsQueue() {
			a.deleteTombstone(address)
		}
	}
}

// overdueTombstones returns the addresses whose tombstones have expired at the elapsed time now, in no particular order.
func (m *Machine) overdueTombstones(now int64, timeline *clustertime.Timeline) (addresses []string) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	for address, t := range m.tombstones {
		if tombstoneHasExpired(t, now, timeline) {
			addresses = append(addresses, address)
		}
	}
	return addresses
}

// expireTombstones proposes to delete the expired tombstones.
func (ex *expirer) expireTombstones() {
	if ex.pendingTombstones > 0 {
		// The previous batch is still being committed, and the scan would find the same tombstones.
		return
	}
	for _, address := range ex.machine.overdueTombstones(ex.cfg.Group.Now(), ex.cfg.Group.Timeline()) {
		ex.pendingTombstones++
		ex.proposer.add(&pb.MetaExpireTombstone{Address: address}, func(outcome) { ex.pendingTombstones-- })
	}
}
