package shard

import (
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// A seek starts a new generation of a cursor. Its backlog is then every message after the target, whatever their
// earlier outcomes, and its counters restart. The unsettled messages before the target are the generation's first
// drops. Redelivered copies are an exception; see copies.go.
//
// A delivery is identified by its seq and its number of earlier attempts. A seek adds an attempt to every message that
// may have been delivered. So every leader ignores an outcome from before the seek, and no router takes the message for
// a duplicate.

// Seek moves a cursor to a position after which its topic stores every message.
type Seek struct {
	Sub       uint64
	ID        uint64 // identifies the request, so that the leader recognizes a retry
	To        Position
	Delivered uint64 // no message after this seq has been delivered

	// Adjusted means that the history does not have every message since the position that was requested. If it had
	// dropped any since then, GapCause is why, and the cursor gets a gap of unknown size.
	Adjusted bool
	GapCause model.Cause
}

func (x *Seek) proto() *pb.ShardSeek {
	return &pb.ShardSeek{Sub: x.Sub, Id: x.ID, To: x.To.proto(), Delivered: x.Delivered, Adjusted: x.Adjusted, GapCause: uint32(x.GapCause)}
}

// seeks is what a cursor remembers of its seeks.
type seeks struct {
	count    uint64
	lastID   uint64
	lastHead uint64        // the seq of the topic's head at the last one
	adjusted bool          // Seek.Adjusted of the last one
	rewinds  interruptions // the attempts that they have added
}

// PositionAt returns the position of a topic just after seq, which must not precede the trimmed position. If a hole
// follows seq, it returns a later position with no stored message in between. No command may be in flight.
func (m *Machine) PositionAt(feed, seq uint64) (Position, error) {
	t, ok := m.Feed(feed)
	if !ok {
		return Position{}, storage.ErrNotFound
	}
	switch next, found, err := m.firstAfter(feed, seq); {
	case !found:
		return t.Head, err
	case seq < t.LastHole:
		// A hole may lie between seq and the next message. The message's totals are then valid only just before it.
		return Position{Seq: next.Seq - 1, Totals: next.Before}, err
	default:
		return Position{Seq: seq, Totals: next.Before}, err
	}
}

// Skipped returns the part of a backlog that a seek would drop. ok is false if the seek would be invalid.
func (m *Machine) Skipped(sub uint64, to Position) (sum Totals, ok bool) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	c := m.cursors[sub]
	if c == nil {
		return sum, false
	}
	skipped, ok := c.skipped(to)
	return sumOf(skipped), ok
}

// skipped returns the ranges of the backlog that precede to, or false if the cursor cannot seek there.
func (c *cursor) skipped(to Position) ([]Range, bool) {
	t := c.feed
	if c.isHistory() && to.Totals.Messages > c.floor.Totals.Messages {
		return nil, false // a history only inherits, and has no gap for what it would skip
	}
	// Every message after the target enters the backlog, so the topic must still store all of them.
	if !t.head.follows(to) || !to.follows(t.trimmed) || to.Seq < t.contiguousAfter() {
		return nil, false
	}
	// The target becomes the floor, and the floor of an empty backlog must be exactly the head.
	if to.Totals == t.head.Totals && to.Seq != t.head.Seq {
		return nil, false
	}
	// A seek past a suspension drops the range from the suspension to the target, so that range must be valid.
	if end := c.end(); to.Totals.Messages > end.Totals.Messages && !to.follows(end) {
		return nil, false
	}
	if to.Totals.Messages <= c.floor.Totals.Messages {
		// The cursor moves backward or stays, which skips nothing.
		return nil, true
	}
	if !to.follows(c.floor) {
		return nil, false
	}
	return c.subtract(Range{From: c.floor.Seq + 1, Through: to.Seq, Before: c.floor.Totals, After: to.Totals}, nil)
}

func (ac *applyContext) seek(item int, x *Seek) {
	c := ac.m.cursors[x.Sub]
	if c == nil {
		return
	}
	skipped, ok := c.skipped(x.To)
	copies, isConsistent := c.settledCopies(x.To)
	if !ok || !isConsistent {
		ac.fault("Seek", item, x.Sub, "the position is inconsistent with the cursor, or later messages are deleted")
		return
	}
	ac.touch(c, dirtyCursor|dirtyProgress|dirtyGap)
	ac.discardForkOf(c) // it may begin after the target
	if c.isHistory() {
		// A history seeks in order to inherit older messages from related histories; see history.go.
		ac.m.inheritCoverage(c)
	}
	c.gap.rewind(x.To.Seq)
	var returned Totals
	if c.drops != nil {
		ac.logDroppedWhileSuspended(c, c.feed.head)
		returned = ac.dropsOf(c).rewind(x.To, copies)
	}
	// The counters restart. The high-water mark never falls here, because earlier deliveries may have been seen (G4).
	c.progress = progress{floor: x.To, highWaterMark: max(c.highWaterMark, x.Delivered)}
	c.start = Position{Seq: min(c.start.Seq, x.To.Seq), Totals: x.To.Totals}
	c.settledTotals = x.To.Totals
	// Each drop moves the start back by its size, which preserves acknowledged + dropped + backlog = received.
	drop := func(r Range, cause model.Cause) {
		c.dropped[cause] = c.dropped[cause].Add(r.Totals())
		c.start.Totals = c.start.Totals.Sub(r.Totals())
		c.gap.add(ac.result.Index, c.feed.id, r, cause)
	}
	for _, r := range skipped {
		drop(r, model.CauseSeek)
		ac.logDrop(c, r, model.CauseSeek)
	}
	if s := c.suspension; s.cause != 0 {
		// A seek ends the suspension. The missed messages before the target keep the suspension's cause, and those
		// after it enter the backlog.
		if whileSuspended := c.droppedWhileSuspendedBefore(x.To, returned); whileSuspended.After != whileSuspended.Before {
			drop(whileSuspended, s.cause)
		}
		c.suspension = suspension{}
		c.dirty |= dirtyLoss
	}
	ac.rangesOf(c).clear()
	ac.settle("Seek", item, c.sub, copies, model.CauseElsewhere)

	c.seeks.count++
	c.seeks.lastID = x.ID
	c.seeks.lastHead = c.feed.head.Seq
	c.seeks.adjusted = x.Adjusted
	if x.GapCause != 0 && !c.isHistory() {
		// The history has dropped some of the requested messages, and their number is unknown.
		c.gap.version++
		c.unknownGap = unknownGap{c.gap.version, x.GapCause}
	}
	if x.Delivered != 0 {
		// The floor argument is 0, because a later seek may return to messages below the current floor.
		c.seeks.rewinds = c.seeks.rewinds.add(x.Delivered, 0)
	}
	ac.restartFailed(c)
	c.feed.firstStart = min(c.feed.firstStart, c.start.Seq)
	c.feed.updateHeaps(c)
	// The age of the new backlog is unknown. A bound of 0 is safe, and the tracker corrects it with a read.
	ac.m.Expiries.setOldestBound(c, 0)
	ac.m.Expiries.frontMoved(c)
}

// restartFailed adds the seek's attempt to the messages with a count of their own, and clears their failures and
// retry times.
func (ac *applyContext) restartFailed(c *cursor) {
	ac.pruneFailed(c, 0, c.floor.Seq)
	for f := range c.failed.from(0) {
		f.count++
		c.failed.setFailures(f, 0)
		ac.failDelivery(&FailDelivery{Sub: c.sub, Seq: f.seq, Count: f.count})
	}
}
