package shard

import (
	"cmp"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// A seek lets a subscriber replay or skip messages. It moves the subscription's cursor to a target position in the feed, which is
// the message log that the cursor reads. Every message after the target enters the backlog, even if it was acknowledged or
// dropped before. The seek starts a new generation of the cursor: the counters of acknowledged and dropped messages restart from
// zero, and any backlog before the target then counts as dropped. The copies of dropped messages that Redeliver has appended to
// the feed follow their own rules; see copies.go.
//
// From storage.SafeDefaultsLevel, a seek lowers no figure for losses. The losses of earlier generations are kept beside the
// counters (seeks.earlierLosses), and the drop log counts the dropped messages that return to the backlog as redelivered,
// unless they have expired (dropWriter.discountExpired).
//
// A delivery is identified by the message's seq (sequence number) and by the number of earlier delivery attempts. A seek adds an
// attempt to every message that may have been delivered. As a result, every leader ignores outcomes from before the seek, and no
// router mistakes the new delivery for a duplicate.
//
// For example, a feed stores seqs 1 to 100, and a cursor has acknowledged up to 40 and delivered up to 50. A seek to 70 drops the
// 30 messages from 41 to 70. A seek to 20 instead leaves a backlog of 80 messages, and adds an attempt to 21 through 50.

// Seek moves a cursor to a position. The cursor's feed must still store every message after that position.
type Seek struct {
	Sub       uint64
	ID        uint64 // identifies the request, so that the leader recognizes a retry
	To        Position
	Delivered uint64 // no message after this seq has been delivered

	// Adjusted means that the seek cannot go back as far as the client asked, because the history (the messages retained for
	// replay) lacks some messages since the requested position. If the history dropped any of those messages, GapCause is the
	// cause of the drops, and the subscriber is told of a gap (missing messages) of unknown size.
	Adjusted bool
	GapCause model.Cause
}

func (x *Seek) proto() *pb.ShardSeek {
	return &pb.ShardSeek{Sub: x.Sub, Id: x.ID, To: x.To.proto(), Delivered: x.Delivered, Adjusted: x.Adjusted, GapCause: uint32(x.GapCause)}
}

// seeks holds a cursor's state about past seeks.
type seeks struct {
	count    uint64
	lastID   uint64
	lastHead uint64        // seq of the feed's head at the last seek
	adjusted bool          // Seek.Adjusted of the last seek
	rewinds  interruptions // the delivery attempts that seeks have added
	// earlierLosses has the losses of earlier generations, indexed by cause. It is nil if there are none, and is never modified,
	// so that snapshots can share it.
	earlierLosses []Totals
}

// PositionAt returns the position in a feed just after the message seq. seq must not lie in the deleted front of the feed (before
// Feed.Trimmed). If a hole (a deleted range) lies anywhere after seq, the result may have a higher seq, but no stored message
// lies in between. The error is storage.ErrNotFound if the feed does not exist. The caller must have no command in flight, which
// could change the feed during the call.
func (m *Machine) PositionAt(feed, seq uint64) (Position, error) {
	t, ok := m.Feed(feed)
	if !ok {
		return Position{}, storage.ErrNotFound
	}
	switch next, found, err := m.firstAfter(feed, seq); {
	case !found:
		return t.Head, err
	case seq < t.LastHole:
		// A hole may lie between seq and the next stored message. next.Before, the feed's running count of messages and bytes
		// before that message, would then include the deleted messages, and be too high for seq. So return the position directly
		// before the next message, where next.Before is correct.
		return Position{Seq: next.Seq - 1, Totals: next.Before}, err
	default:
		return Position{Seq: seq, Totals: next.Before}, err
	}
}

// Skipped returns the totals of the backlog's messages that a seek to the given position would drop. ok is false if the seek
// would be invalid.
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

// skipped returns the ranges of the backlog that lie before the target position, or false if the cursor cannot seek there.
func (c *cursor) skipped(to Position) ([]Range, bool) {
	t := c.feed
	if c.isHistory() && to.Totals.Messages > c.floor.Totals.Messages {
		// A history (a cursor that only retains messages for replay) may not seek forward. It seeks only to take over older
		// messages, and cannot report skipped messages as a gap.
		return nil, false
	}
	// Every message after the target enters the backlog, so the feed must still store all of these messages.
	if !t.head.follows(to) || !to.follows(t.trimmed) || to.Seq < t.contiguousAfter() {
		return nil, false
	}
	// The target becomes the floor (the position up to which everything is settled). The floor of an empty backlog must be
	// exactly the feed's head, so refuse a target that has the head's totals but another seq.
	if to.Totals == t.head.Totals && to.Seq != t.head.Seq {
		return nil, false
	}
	// A suspended cursor drops all new messages, so its backlog stops at c.end. A seek beyond c.end drops the range from there to
	// the target, so the seqs and totals of that range must be consistent.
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

func (s *seeks) setEarlierLosses(losses [model.NumCauses]Totals) {
	s.earlierLosses = nil
	if losses != [model.NumCauses]Totals{} {
		s.earlierLosses = losses[:]
	}
}

// LossesSinceSeek returns the part of c.Causes[cause] that the latest seek has skipped, or that was dropped after that seek.
func (c *Cursor) LossesSinceSeek(cause model.Cause) Totals {
	if c.earlierLosses == nil {
		return c.Causes[cause]
	}
	return c.Causes[cause].Sub(c.earlierLosses[cause])
}

func (ac *applyContext) seekKeepsLosses() bool { return ac.m.last.level >= storage.SafeDefaultsLevel }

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
	// If an edit of the subscription is building a fork (a private copy of the feed), discard the fork, which may lack the
	// messages directly after the target.
	ac.discardForkOf(c)
	if c.isHistory() {
		// A history seeks back in order to take over older messages from related histories. It also takes over their coverage,
		// which records how far back the messages are complete; see history.go.
		ac.m.inheritCoverage(c)
	}
	c.gap.rewind(x.To.Seq)
	losses := c.losses()
	if c.drops != nil {
		ac.logDroppedWhileSuspended(c, c.feed.head)
	}
	if ac.seekKeepsLosses() {
		// An empty drop log is nil only on a replica that has restarted, so both must give the same result.
		c.gap.cutAt(x.To, cmp.Or(c.drops, new(DropLog)))
	}
	var returned Totals
	if c.drops != nil {
		returned = ac.dropsOf(c).rewind(x.To, copies)
	}
	// The counters restart. The high-water mark (the highest seq that may have been delivered) must not fall, so that the
	// messages delivered before the seek are flagged as redelivered (G4).
	c.progress = progress{floor: x.To, highWaterMark: max(c.highWaterMark, x.Delivered)}
	c.start = Position{Seq: min(c.start.Seq, x.To.Seq), Totals: x.To.Totals}
	c.settledTotals = x.To.Totals
	// A cursor must keep acknowledged + dropped + backlog = received, where received is counted from c.start.Totals. That is now
	// the target, so received omits the messages before the target that this seek counts as dropped. drop therefore moves
	// c.start.Totals back by the size of each dropped range.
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
		// A seek ends the suspension. Messages that were dropped while suspended keep the suspension's cause if they precede the
		// target, and enter the backlog otherwise.
		if whileSuspended := c.droppedWhileSuspendedBefore(x.To, returned); whileSuspended.After != whileSuspended.Before {
			drop(whileSuspended, s.cause)
			// These messages now count in the new generation. The range can be an upper bound, and so exceed the earlier count.
			earlier := &losses[s.cause]
			earlier.Messages -= min(earlier.Messages, whileSuspended.Totals().Messages)
			earlier.Bytes -= min(earlier.Bytes, whileSuspended.Totals().Bytes)
		}
		c.suspension = suspension{}
		c.dirty |= dirtyLoss
	}
	if ac.seekKeepsLosses() {
		c.seeks.setEarlierLosses(losses)
	}
	ac.rangesOf(c).clear()
	// Keep the copies that the cursor had finished with (settledCopies) out of the new backlog. They are settled with
	// CauseElsewhere, which does not count as a loss.
	ac.settle("Seek", item, c.sub, copies, model.CauseElsewhere)

	c.seeks.count++
	c.seeks.lastID = x.ID
	c.seeks.lastHead = c.feed.head.Seq
	c.seeks.adjusted = x.Adjusted
	if x.GapCause != 0 && !c.isHistory() {
		// The client asked to replay messages that the history has already dropped. Tell the subscriber of a gap of unknown size.
		c.gap.version++
		c.unknownGap = unknownGap{c.gap.version, x.GapCause}
	}
	if x.Delivered != 0 {
		// Add an attempt to every message up to x.Delivered. Pass 0 as the floor, so that add also keeps the attempts of messages
		// below the cursor's floor: a later seek may return to those messages.
		c.seeks.rewinds = c.seeks.rewinds.add(x.Delivered, 0)
	}
	ac.restartFailed(c)
	c.feed.firstStart = min(c.feed.firstStart, c.start.Seq)
	c.feed.updateHeaps(c)
	// The ExpiryTracker enforces max-age from a lower bound on the time of the backlog's oldest message. That time is unknown
	// after a seek. A bound of 0 is always safe, and is corrected when the oldest message is read.
	ac.m.Expiries.setOldestBound(c, 0)
	ac.m.Expiries.frontMoved(c)
}

// restartFailed updates the messages in c.failed after a seek. Such a message has its own delivery count, so restartFailed adds
// the seek's attempt to that count. It also clears the message's failures and retry time.
func (ac *applyContext) restartFailed(c *cursor) {
	ac.pruneFailed(c, 0, c.floor.Seq)
	for f := range c.failed.from(0) {
		f.count++
		c.failed.setFailures(f, 0)
		ac.failDelivery(&FailDelivery{Sub: c.sub, Seq: f.seq, Count: f.count})
	}
}
