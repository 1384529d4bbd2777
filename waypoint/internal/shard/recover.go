package shard

import (
	"maps"
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
)

// A recovery or restore returns the shard to an earlier state. The commands that followed that state are the lost history.
// They may have stored messages for any cursor and delivered any message, and routers may remember the numbers that they
// assigned. Recover accounts for all of that, without knowing what happened.

// unknownGap records that a cursor may lack any number of messages. Like a gapPiece it lasts until its version is
// acknowledged, but no seek removes it.
type unknownGap struct {
	version uint64 // see model.Gap
	cause   model.Cause
}

// Recovery returns the ID of the last Recover, or 0. Messages from before it have lower seqs, and later ones higher seqs.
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
	// Subscribers and the keys of dead letters identify a message by its seq, and transactions name their stream.
	m.last.recovery = x.Id
	m.last.seq = x.Id
	m.last.stream = x.Id

	// A router that continued its stream would take the numbers of lost publishes for committed ones. Without the stream
	// it reports them as unknown. The stream's uploads and undecided transactions end with it.
	each(slices.Sorted(maps.Keys(m.streams)), ac.deleteStream)

	for _, sub := range slices.Sorted(maps.Keys(m.cursors)) {
		c := m.cursors[sub]
		if c.isHistory() {
			// A history has no subscriber, and therefore no gap and no deliveries.
			continue
		}
		c.gap.version = max(c.gap.version+1, x.Id) // an edge may remember versions of the lost history
		c.unknownGap = unknownGap{c.gap.version, model.Cause(x.Cause)}
		// Links of the lost history may have higher generations than the cursor remembers. They must not attach again.
		c.gen = max(c.gen, x.Id)
		c.holders = nil
		// Any message in the backlog may have been delivered, so its next delivery counts as a redelivery (G4).
		c.highWaterMark = max(c.highWaterMark, c.feed.head.Seq)
		c.interrupt(c.feed.head.Seq)
		ac.touch(c, dirtyCursor|dirtyProgress|dirtyGap)
	}
}
