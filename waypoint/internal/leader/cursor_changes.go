package leader

import (
	"github.com/posthouse/posthouse/waypoint/internal/dispatch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// This file keeps the leader's in-memory cursors consistent with the replicated state machine. A cursor is the state of one
// subscription: throughout, c is the in-memory cursor and cur is the replicated shard.Cursor. The code here creates and removes
// cursors, and tells each cursor's core about changes to the backlog, position, limits and consumers.
//
// The core (dispatch.Cursor) chooses a consumer for each message. It scans the backlog in order, and keeps an entry for each
// unsettled message that it has passed. The messages are in a feed, which is the log for one address and selector. doc.go defines
// the other terms.

// add creates a cursor from the applied state.
func (d *dispatcher) add(cur *shard.Cursor, t *feed) *cursor {
	c := &cursor{
		sub: cur.Sub, name: cur.Name, payer: cur.Payer, feed: t, shared: cur.Shared, limits: cur.Limits, status: cur.Status,
		boundQueue: cur.BoundQueue, members: map[memberKey]*member{},
		maybeSeen: d.inheritedMark(cur), maybeSeenAt: d.inheritedTime,
	}
	// The limiter may have checked the oldest message for expiry before this cursor existed. Assume so, which makes the first
	// delivery ask for a new check. Otherwise the message that is then the oldest could expire unnoticed.
	c.expiryChecked = true
	c.backlog = cursorBacklog{d: d, c: c}
	c.copyHolder(cur)
	c.core = dispatch.New(dispatch.Config{
		Backlog: &c.backlog, Pool: &d.pool, Exclusive: !cur.Shared, Limits: shard.EffectiveLimits(cur.Limits), Start: d.start(c, cur),
	})
	d.cursors[c.sub] = c
	return c
}

// start copies the position of a subscription from cur into c, and returns where the core must start scanning.
func (d *dispatcher) start(c *cursor, cur *shard.Cursor) dispatch.Start {
	c.seeks = cur.Seeks
	c.replayEnd = cur.ReplayEnd
	c.gaps.Update(&cur.Gap)
	c.end = noEnd
	if cur.SuspendCause != 0 {
		c.end = cur.End.Seq
	}
	c.charge.Tracked = d.machine.TrackedBytes(c.sub)
	c.startMarks = startMarks{all: cur.HighWaterMark, byPriority: cur.PriorityMarks}
	c.backlog.finder = nil
	lastHistory := max(c.maybeSeen, d.machine.LastSettled(c.sub))
	return dispatch.Start{Floor: cur.Floor, MaybeSeen: min(c.maybeSeen, cur.HighWaterMark), LastHistory: lastHistory}
}

// copyHolder copies from the replicated state the generation (number) of the newest link, the router that holds that link, and
// the high-water marks. A high-water mark is the seq up to which the cursor may send.
func (c *cursor) copyHolder(cur *shard.Cursor) {
	c.gen = cur.Gen
	c.highWaterMark = cur.HighWaterMark
	c.mark = cursorMark{reserve: minMarkReserve, queued: c.mark.queued, byPriority: cur.PriorityMarks}
	c.holder = shard.Holder{}
	for _, h := range cur.Holders {
		if h.Gen == cur.Gen {
			c.holder = h
		}
	}
}

func (d *dispatcher) remove(c *cursor) {
	d.reads.discard(c)
	d.cfg.DispatchBudget.Release(&c.charge, c.payer)
	delete(d.timers.waiting, c)
	delete(d.active, c)
	delete(d.cursors, c.sub)
}

// moveTo switches a cursor to feed t after a rebind (a change of the subscription's address or selector). The subscription's
// messages have the same seqs and totals in t, so the core and the links continue unchanged.
func (d *dispatcher) moveTo(sub uint64, t *feed) {
	c := d.cursors[sub]
	if c == nil || c.feed == t {
		return
	}
	d.feedGrew(c.feed) // The old feed has not grown, but this call empties its list of waiting cursors, which may include c.
	c.feed.dispatch.links -= c.links
	t.dispatch.links += c.links
	c.feed = t
	c.backlog.finder = nil // a running search may be reading the old feed
	d.reads.discard(c)
	d.changed(c)
}

// restart makes the core discard its entries and scan again from the start of the backlog, as is needed after a seek. The links
// keep their deliveries. When the outcomes of those deliveries arrive, the leader acknowledges but ignores them, as it does for
// dropped messages.
func (d *dispatcher) restart(c *cursor, cur *shard.Cursor, moveDropped func(sub, seq uint64)) {
	// The core forgets which messages were sent, so record that consumers may have seen them. They are then flagged as
	// redelivered when they are sent again (G4).
	c.maybeSeen = max(c.maybeSeen, c.maxSent)
	c.maybeSeenAt = max(c.maybeSeenAt, d.appliedTime)
	d.coreOf(c).Reset(d.start(c, cur), func(e *dispatch.Entry) { c.entryRemoved(e, moveDropped) })
	d.reads.discard(c)
	d.changed(c)
}

// entryRemoved cleans up after the core has discarded e, because the message has left the backlog or the cursor has restarted:
//   - If the message was being moved to another address, for example as a dead letter, moveDropped ends the move.
//   - If the delivery carried a gap report (a notice of dropped messages), another delivery can now carry the report.
//   - If an outcome was waiting to be committed, the router gets its acknowledgement.
func (c *cursor) entryRemoved(e *dispatch.Entry, moveDropped func(sub, seq uint64)) {
	if e.State == dispatch.Withheld {
		moveDropped(c.sub, e.Seq)
	}
	c.gaps.Returned(&e.GapTicket)
	ackUncommitted(e)
}

// ackUncommitted acknowledges the pending outcome of e, if any, as ignored. Call it when that outcome will never be committed.
func ackUncommitted(e *dispatch.Entry) {
	if l := linkOf(e); l != nil && e.State == dispatch.Settling {
		l.session.Send(&rpc.OutcomeAck{Sub: l.sub, Gen: l.gen, Ignored: true, Items: []rpc.DeliveryID{deliveryID(e)}})
	}
}

// releaseIdle frees the memory that cursors no longer need, and removes the idle cursors from dispatcher.active. While memory is
// low, it also restarts the cursors that have no consumers, which frees their entries. The next link scans those messages again.
func (d *dispatcher) releaseIdle() {
	isLowOnMemory := d.cfg.DispatchBudget.EnforcesShares()
	// Build a new map, because iterating over a Go map costs as much as when the map was largest.
	active := map[*cursor]struct{}{}
	for c := range d.active {
		// Skip a cursor that has a message in flight, locked or withheld, because a new scan could not rebuild that entry.
		if isLowOnMemory && len(c.members) == 0 && c.core.Waiting() > 0 && !c.hasOut() {
			// restart copies the position from the state machine, so c must be up to date: no command may be in flight, and c
			// must already reflect the last seek.
			if cur, ok := d.machine.Cursor(c.sub); ok && cur.Seeks == c.seeks && !d.epoch.Proposing() {
				d.restart(c, &cur, nil)
			}
		}
		c.core.Shrink()
		if c.core.Waiting() == 0 {
			d.reads.clearWaitingCache(c)
		}
		c.active = !d.isIdle(c)
		if c.active {
			active[c] = struct{}{}
		}
		if finder := c.backlog.finder; finder.Bytes() > 0 && (!c.active || !c.core.IsPrioritized()) {
			finder.Release()
			d.charge(c)
		}
	}
	d.active = active
}

// isIdle reports whether periodic work can skip c. For that, c must not be waiting to be served, and the core must have no
// entries. A cursor with a backlog also stays active if dispatch may be able to tell operators why the backlog is stalled
// (hasDiagnosis).
func (d *dispatcher) isIdle(c *cursor) bool {
	if c.ready || c.core.Len() > 0 {
		return false
	}
	backlog, _ := d.machine.Backlog(c.sub)
	return backlog.Messages == 0 || !c.hasDiagnosis()
}

func (c *cursor) hasOut() bool {
	for range c.out {
		return true
	}
	return false
}

// timelineChanged makes the cursors recompute their deadlines, after the mapping from wall time to elapsed time has changed.
func (d *dispatcher) timelineChanged() {
	d.timers.fireAll()
	for _, c := range d.cursors {
		if c.core.HasDelayed() {
			c.core.Rescan()
			d.wake(c)
		}
	}
}

// collectClock keeps the state machine's time moving on an idle shard. Only commands advance that time, and a cursor with a
// delayed message may be waiting for it. In that case, collectClock adds a no-op to the batch if the batch is empty, and keeps any
// other batch from being held.
//
// Call collectClock after the other collect methods. The no-op is an empty element of Cmd.RaiseHighWaterMark, and markWriter
// finds its own elements of that list by index, so those must come first.
func (d *dispatcher) collectClock(b *batch.Batch) {
	if waitsForClock := len(d.needClock) > 0 || b.NeedsClock; !waitsForClock {
		return
	}
	d.hold.Release()
	if b.Cmd.Empty() {
		b.Cmd.RaiseHighWaterMark = append(b.Cmd.RaiseHighWaterMark, new(shard.RaiseHighWaterMark)) // changes nothing
	}
}

// proposing is called just before a batch is proposed. A cursor from which the batch evicts messages must send nothing until
// backlogChanged is called. Otherwise the cursor could skip the evicted messages and send a later message. If the command were
// then lost, the skipped messages would be delivered after that later message, out of order.
func (d *dispatcher) proposing(b *batch.Batch) {
	for sub, change := range b.Changes {
		if c := d.cursors[sub]; c != nil {
			c.dropping = len(change.Dropped) > 0
			c.evicting = change.Evicts
		}
	}
}

// applied wakes the cursors that waited for a command. time is the timestamp of the applied command.
func (d *dispatcher) applied(b *batch.Batch, time int64) {
	d.appliedTime = max(d.appliedTime, time)
	d.marks.applied(b)
	for c := range d.needClock {
		d.wake(c)
	}
	clear(d.needClock)
	d.cfg.DispatchBudget.Refresh()
}

// backlogChanged updates a cursor after a change to the backlog has been applied. It calls moveDropped for each dropped message
// that was being moved.
func (d *dispatcher) backlogChanged(sub uint64, change *batch.Change, moveDropped func(sub, seq uint64)) {
	c := d.cursors[sub]
	if c == nil {
		return
	}
	// A cursor sends nothing during an eviction, so evictions in consecutive batches could starve its consumers. d.evicted makes
	// leaderState.Step serve the cursors before it proposes the next batch.
	d.evicted = d.evicted || (c.evicting && c.links > 0)
	c.evicting = false
	c.dropping = false
	d.removeRanges(c, change.Dropped, moveDropped)
	if cur, ok := d.machine.Cursor(sub); ok {
		c.gaps.Update(&cur.Gap)
	}
}

// gapsGrew is called when another cluster, which forwards messages to this one, has reported that it dropped some. Those drops
// were added to the gaps of the subscriptions subs, and gapsGrew passes the new gaps to their cursors. No message has left a
// backlog here, so backlogChanged does not cover this case.
func (d *dispatcher) gapsGrew(subs []uint64) {
	for _, sub := range subs {
		c := d.cursors[sub]
		if c == nil {
			continue
		}
		if cur, ok := d.machine.Cursor(sub); ok {
			c.gaps.Update(&cur.Gap)
			d.changed(c)
		}
	}
}

// removeRanges notifies the core that messages have left the backlog. It sorts ranges in place.
func (d *dispatcher) removeRanges(c *cursor, ranges []shard.Range, moveDropped func(sub, seq uint64)) {
	if len(ranges) > 0 {
		d.coreOf(c).Remove(ranges, func(e *dispatch.Entry) { c.entryRemoved(e, moveDropped) })
	}
	c.charge.Tracked = d.machine.TrackedBytes(c.sub)
	d.changed(c)
}

func (d *dispatcher) limitsChanged(cur *shard.Cursor) {
	if c := d.cursors[cur.Sub]; c != nil {
		c.limits = cur.Limits
		d.coreOf(c).SetLimits(shard.EffectiveLimits(cur.Limits))
		d.changed(c)
	}
}

// inDoubtThrough returns the seq up to which messages are in doubt, or 0 if none are. A message is in doubt if an earlier leader
// may have delivered the message to a router that has not yet reattached.
func (d *dispatcher) inDoubtThrough(cur *shard.Cursor) uint64 {
	c := d.cursors[cur.Sub]
	isReconciled := c != nil && c.core.IsReconciled()
	if len(cur.Holders) == 0 || isReconciled {
		return 0
	}
	return d.inheritedMark(cur)
}

// inheritedMark returns the highest seq that an earlier leader may have sent.
func (d *dispatcher) inheritedMark(cur *shard.Cursor) uint64 {
	// A leader raises a high-water mark ahead of what it sends, so the mark may cover seqs that did not exist yet. An earlier
	// leader cannot have sent a message above inheritedSeq, the shard's last seq when this epoch began.
	return min(max(cur.HighWaterMark, cur.PriorityMarks.Max()), d.inheritedSeq)
}

// track returns the core's entry for an unsettled message, creating the entry if necessary.
func (d *dispatcher) track(c *cursor, m *message.Message) *dispatch.Entry {
	described := d.describe(m)
	d.wake(c)
	return d.coreOf(c).Track(&described)
}

// release makes a Withheld or Locked message available again.
func (d *dispatcher) release(c *cursor, e *dispatch.Entry) {
	d.coreOf(c).Release(e)
	d.machine.Expiries.FrontMoved(c.sub)
	d.wake(c)
}

// join adds a member (a consumer of the cursor) for a link. h is the link's router, or nil if the cursor is exclusive.
func (d *dispatcher) join(c *cursor, l *link, h *holder) *member {
	m := &member{memberKey: memberKey{l.session.RouterID, l.gen}, holder: h, selector: l.selector}
	// A reattaching link reports whether it was an active consumer or a standby. Trust a claim to be active only if the link's
	// router was already a holder (a router that may have unsettled deliveries) under the previous leader.
	wasActive := h == nil || (l.report.active && h.inherited)
	m.consumer = d.coreOf(c).Join(dispatch.JoinOptions{Data: m, HasSelector: m.selector != nil, WasActive: wasActive})
	c.members[m.memberKey] = m
	if h != nil {
		h.members++
	}
	return m
}

// leave removes a member that has no link. The member's unsettled deliveries become available to other consumers.
func (d *dispatcher) leave(c *cursor, m *member) {
	for e := range m.consumer.Deliveries {
		if e.State == dispatch.Sent {
			d.returned(c, e)
		}
	}
	d.coreOf(c).Leave(m.consumer)
	delete(c.members, m.memberKey)
	if m.holder != nil {
		m.holder.members--
	}
	d.wake(c)
}
