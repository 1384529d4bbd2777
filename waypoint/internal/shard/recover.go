package shard

import (
	"maps"
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
)

// A recovery or restore returns the shard to an earlier state. The commands that followed that state are the lost history. The
// lost commands may have stored messages for any cursor and delivered any message, and routers may still remember the seqs,
// stream IDs and generations that those commands assigned.
//
// The Recover operation assumes the worst case, because the shard cannot know what was lost. It raises the last seq, the last
// stream ID and each cursor's link generation to the recovery's ID, deletes all publish streams, gives each subscription a gap of
// unknown size, and marks every backlog as possibly delivered. For example, suppose that a backup ends at seq 900 and the lost
// history reached seq 1,000. The ID is a time in microseconds, far above 1,000, so seqs 901 to 1,000 are never reused.

// unknownGap records that a cursor may have lost an unknown number of messages. Like a gapPiece, an unknownGap lasts until its
// version is acknowledged. Unlike a gapPiece, it is never removed by a seek.
type unknownGap struct {
	version uint64 // see model.Gap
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
	// Seqs and stream IDs must not be reused. Subscribers and the keys of dead letters identify a message by seq, and a
	// TransactionID contains a stream ID.
	m.last.recovery = x.Id
	m.last.seq = x.Id
	m.last.stream = x.Id

	// Delete all streams. A router that continued its stream would mistake the numbers of lost publishes for committed numbers.
	// Without the stream, the router reports those publishes as unknown. Deleting a stream also ends its uploads and undecided
	// transactions.
	each(slices.Sorted(maps.Keys(m.streams)), ac.deleteStream)

	for _, sub := range slices.Sorted(maps.Keys(m.cursors)) {
		c := m.cursors[sub]
		if c.isHistory() {
			// A history has no subscriber, and therefore no gap and no deliveries.
			continue
		}
		c.gap.version = max(c.gap.version+1, x.Id) // an edge may remember versions of the lost history
		c.unknownGap = unknownGap{c.gap.version, model.Cause(x.Cause)}
		// Links from the lost history may have higher generations than c.gen. Raise c.gen so that these links cannot attach
		// again.
		c.gen = max(c.gen, x.Id)
		c.holders = nil
		// Any message in the backlog may have been delivered, so its next delivery counts as a redelivery (G4).
		c.highWaterMark = max(c.highWaterMark, c.feed.head.Seq)
		c.interrupt(c.feed.head.Seq)
		ac.touch(c, dirtyCursor|dirtyProgress|dirtyGap)
	}
}
