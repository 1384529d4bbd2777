package shard

import (
	"maps"
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
)

// A recovery or restore returns the shard to an earlier state. The commands that followed that state are the lost history. The
// lost commands may have stored messages for any cursor (subscription), and delivered any message. Routers may also still
// remember the numbers that those commands assigned: seqs of messages, generations of links, and IDs of publish streams. A
// publish stream is the ordered sequence of one router's publishes to the shard.
//
// The Recover operation assumes the worst case, because the shard cannot know what was lost. It raises the last seq, the last
// stream ID and each cursor's link generation to the recovery's ID, deletes all publish streams, tells each subscriber that it
// may have missed an unknown number of messages (a gap), and marks every backlog as possibly delivered. For example, suppose that
// a backup ends at seq 900 and the lost history reached seq 1,000. The ID is a time in microseconds, far above 1,000, so seqs 901
// to 1,000 are never reused.

// unknownGap records that a cursor may have lost an unknown number of messages. As with counted drops (gapPiece), the loss is
// included in the subscriber's gap reports until the subscriber acknowledges a report that covers unknownGap.version. A seek can
// remove counted drops from the report, but never removes an unknownGap.
type unknownGap struct {
	version uint64 // the loss's number in the cursor's numbering of drops; see model.Gap
	cause   model.Cause
}

// Recovery returns the ID of the last Recover, or 0. Messages stored before that recovery have seqs below the ID, and messages
// stored afterward have seqs above the ID.
func (m *Machine) Recovery() uint64 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.last.recovery
}

// UnknownGaps returns the number of cursors that have an unacknowledged gap of unknown size. It scans all cursors.
func (m *Machine) UnknownGaps() int {
	return len(m.subsWhere(func(c *cursor) bool { return c.unknownGap.cause != 0 }))
}

func (ac *applyContext) recover(x *Recover) {
	m := ac.m
	if x.Cause == 0 || x.Id <= max(m.last.seq, m.last.stream) {
		ac.fault("Recover", 0, 0, "missing cause, or the ID does not exceed the shard's counters")
		return
	}
	// Raise the counters above every value that the lost history may have assigned. A reused seq would make two messages look the
	// same to subscribers and in the keys of dead letters. A reused stream ID would do the same to two transactions, because a
	// TransactionID contains a stream ID.
	m.last.recovery = x.Id
	m.last.seq = x.Id
	m.last.stream = x.Id

	// Delete all publish streams. A router that continued its stream would believe that its publishes in the lost history are
	// still committed. Without the stream, the router reports the outcome of those publishes as unknown. Deleting a stream also
	// ends the stream's uploads of large messages and its undecided transactions.
	each(slices.Sorted(maps.Keys(m.streams)), ac.deleteStream)

	for _, sub := range slices.Sorted(maps.Keys(m.cursors)) {
		c := m.cursors[sub]
		if c.isHistory() {
			// This cursor only retains messages for replay (a "history", unrelated to the lost history). It has no subscriber,
			// and therefore no gap and no deliveries.
			continue
		}
		// Give the loss a version that the lost history cannot have used. An edge router remembers which versions it has reported
		// to the subscriber, and would take a reused version for a loss that it has already reported.
		c.gap.version = max(c.gap.version+1, x.Id)
		c.unknownGap = unknownGap{c.gap.version, model.Cause(x.Cause)}
		// Each attach has a generation, which serves as a fencing token: a new link is accepted only if its generation exceeds
		// c.gen. Links from the lost history may have such generations, so raise c.gen to keep these links from attaching again.
		c.gen = max(c.gen, x.Id)
		c.holders = nil
		// Any message in the backlog may have been delivered, so its next delivery counts as a redelivery (G4).
		c.highWaterMark = max(c.highWaterMark, c.feed.head.Seq)
		c.interrupt(c.feed.head.Seq)
		ac.touch(c, dirtyCursor|dirtyProgress|dirtyGap)
	}
}
