package leader

import (
	"math"

	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// This file has the dispatcher's share of a batch, and the methods with which other components change a backlog.

// A cursor's high-water mark is committed before any message up to it is dispatched, so a new leader knows which
// messages may have been seen (G4). It is reserved ahead, so that it rarely needs a command of its own. The reserve is
// bounded because after a leader change all stored messages below the mark are flagged as redelivered, seen or not.
const (
	minMarkReserve = 512
	maxMarkReserve = 8192
	// headMarkReserve is for consumers that keep up, whose marks ride along with publishes.
	headMarkReserve = 512
)

// initialMark returns the high-water mark for a new link. It covers all of a small backlog, or the start of a large one.
func (d *dispatcher) initialMark(c *cursor) uint64 {
	if backlog, ok := d.machine.Backlog(c.sub); ok && backlog.Messages <= minMarkReserve {
		return max(c.highWaterMark, c.topic.head+minMarkReserve)
	}
	cur, _ := d.machine.Cursor(c.sub)
	return max(c.highWaterMark, cur.Floor.Seq+2*minMarkReserve)
}

// requestMark asks the next batch for a high-water mark of at least seq.
func (d *dispatcher) requestMark(c *cursor, seq uint64) {
	if c.wantedMark >= seq {
		return
	}
	c.wantedMark = seq + c.markReserve
	c.markReserve = min(2*c.markReserve, maxMarkReserve) // a replay needs ever fewer commands
	if !c.needsMark {
		c.needsMark = true
		d.needMarks = append(d.needMarks, c)
	}
}

// collectMarks adds the requested high-water marks to the batch.
func (d *dispatcher) collectMarks(b *batch) {
	for _, c := range d.needMarks {
		c.needsMark = false
		if c.hasReceiver() && c.wantedMark > c.highWaterMark {
			d.addMark(b, c)
		} else {
			c.wantedMark = 0
		}
	}
	d.needMarks = emptied(d.needMarks)
}

// collectHeadMarks raises the high-water marks of the cursors that wait at the head of t, to which the batch appends
// messages up to last. Those messages can then be dispatched as soon as they are stored.
func (d *dispatcher) collectHeadMarks(b *batch, t *topic, last uint64) {
	td := &t.dispatch
	if len(td.waiters) == 0 || last <= td.minMark {
		return
	}
	td.minMark = math.MaxUint64
	for _, c := range td.waiters {
		if c.highWaterMark < last && c.hasReceiver() {
			c.wantedMark = max(c.wantedMark, last+headMarkReserve)
			d.addMark(b, c)
		}
		td.minMark = min(td.minMark, max(c.highWaterMark, c.wantedMark))
	}
}

func (d *dispatcher) addMark(b *batch, c *cursor) {
	b.cmd.RaiseHighWaterMark = append(b.cmd.RaiseHighWaterMark, &shard.RaiseHighWaterMark{Sub: c.sub, HighWaterMark: c.wantedMark})
	d.proposedMarks = append(d.proposedMarks, c)
}

// A router reports an outcome for each unsettled delivery when a link ends, and that raises the delivery-count of
// exactly those messages. A router that dies reports nothing. The leader then commits a shard.Interrupt, in the command
// that removes the router from the cursor's holders, and dispatches nothing from the cursor until the command is
// applied. So a message that may have been seen never comes again with the same delivery-count, whichever node leads
// next (G4). An interruption is not a failure and does not count toward max-deliveries.
//
// A leader change alone interrupts nothing: a router that survives reports the deliveries that it holds.

// interruptHolder schedules the interruption of the deliveries of a shared cursor's dead router.
func (d *dispatcher) interruptHolder(c *cursor, h *holder) {
	through := c.maybeHeld(func(dl *delivery) bool {
		m := c.group.members[dl.member]
		return dl.stage == stageSent && m != nil && m.holder == h
	})
	if c.interruptThrough == 0 && through > 0 {
		d.interrupted = append(d.interrupted, c)
	}
	c.interruptThrough = max(c.interruptThrough, through)
}

// collectInterrupts adds the scheduled interruptions to the batch.
func (d *dispatcher) collectInterrupts(b *batch) {
	for _, c := range d.interrupted {
		d.fence(b, c, c.interruptThrough)
		c.interruptThrough = 0
	}
	d.interrupted = emptied(d.interrupted)
}

// maybeHeld returns the highest seq that a lost router may have held, or 0. held selects the router's deliveries.
func (c *cursor) maybeHeld(held func(*delivery) bool) (through uint64) {
	if !c.reconciled {
		through = c.maybeSeen // only an earlier leader knew what the router held
	}
	c.deliveries.each(func(dl *delivery) {
		if held(dl) {
			through = max(through, dl.seq)
		}
	})
	return through
}

// fence stops dispatch from c until the batch is applied, and adds an interruption unless through is 0.
func (d *dispatcher) fence(b *batch, c *cursor, through uint64) {
	c.fenced = true
	d.proposedFences = append(d.proposedFences, c)
	if through > 0 {
		b.cmd.Interrupt = append(b.cmd.Interrupt, &shard.Interrupt{Sub: c.sub, Through: through})
	}
}

// proposing stops dispatch from the cursors whose messages the batch drops, until backlogChanged is called.
func (d *dispatcher) proposing(b *batch) {
	for sub, change := range b.changes {
		if c := d.cursors[sub]; c != nil && len(change.dropped) > 0 {
			c.dropping = true
		}
	}
}

// applied wakes the cursors that waited for the batch's high-water marks and interruptions.
func (d *dispatcher) applied(b *batch) {
	for i, c := range d.proposedMarks {
		c.highWaterMark = max(c.highWaterMark, b.cmd.RaiseHighWaterMark[i].HighWaterMark)
		if c.wantedMark <= c.highWaterMark {
			c.wantedMark = 0
		}
		d.wake(c)
	}
	for _, c := range d.proposedFences {
		c.fenced = false
		d.wake(c)
	}
	d.delays.applied()
	d.proposedMarks, d.proposedFences = emptied(d.proposedMarks), emptied(d.proposedFences)
}

// takeDeadMessages calls fn for each dead message that blocks a cursor. fn must drop the message or wake the cursor.
func (d *dispatcher) takeDeadMessages(fn func(*cursor, shard.Range)) {
	for _, m := range d.deadMessages {
		m.cursor.atDeadMessage = false
		if d.isLive(m.cursor) {
			fn(m.cursor, m.at)
		}
	}
	d.deadMessages = emptied(d.deadMessages)
}

// inDoubtThrough returns the seq up to which a router may hold deliveries that this leader does not know of, because an
// earlier leader made them and the router has not reattached. It returns 0 if there are none.
func (d *dispatcher) inDoubtThrough(cur *shard.Cursor) uint64 {
	if c := d.cursors[cur.Sub]; len(cur.Holders) == 0 || c != nil && c.reconciled {
		return 0
	}
	return min(cur.HighWaterMark, d.inheritedSeq)
}

// backlogChanged updates a cursor after a change of its backlog has been applied. It calls moveDropped for each dropped
// message that was being moved.
func (d *dispatcher) backlogChanged(sub uint64, change *backlogChange, moveDropped func(sub, seq uint64)) {
	c := d.cursors[sub]
	if c == nil {
		return
	}
	c.dropping = false
	if len(change.dropped) > 0 {
		if d.locks.any(sub) {
			c.settledAhead(change.through) // dispatch must not skip a locked message
		} else {
			c.next = max(c.next, change.through)
		}
		c.removeDropped(change.dropped, moveDropped)
		d.delays.dropped(c)
	}
	if cur, ok := d.machine.Cursor(sub); ok {
		c.gaps.update(&cur.Gap)
	}
	d.changed(c)
}

// removeDropped removes the deliveries that lie in the given ranges, which it sorts.
func (c *cursor) removeDropped(ranges []shard.Range, moveDropped func(sub, seq uint64)) {
	sortRanges(ranges)
	c.deliveries.filter(func(dl *delivery) bool {
		for len(ranges) > 0 && ranges[0].Through < dl.seq {
			ranges = ranges[1:]
		}
		if len(ranges) == 0 || dl.seq < ranges[0].From {
			return true
		}
		switch dl.stage {
		case stageSettling: // the outcome arrived while the command was in flight
			if l := c.linkOf(dl); l != nil {
				l.session.send(&rpc.OutcomeAck{Sub: c.sub, Gen: l.gen, Items: []rpc.DeliveryID{dl.id()}})
			}
			if dl.outcome.redelivers() {
				c.pendingRedeliveries--
			}
		case stageMoving:
			moveDropped(c.sub, dl.seq)
		}
		c.gaps.returned(&dl.gapTicket)
		c.release(dl)
		return false
	})
}

// suspended records that a subscription's backlog now ends at end.
func (d *dispatcher) suspended(sub, end uint64) {
	if c := d.cursors[sub]; c != nil {
		c.end = end
		d.notifier.markDirty(c.topic)
	}
}

// resumed records that a suspended subscription has skipped the messages up to head and stores new ones again.
func (d *dispatcher) resumed(sub, head uint64) {
	if c := d.cursors[sub]; c != nil {
		c.end = noEnd
		c.settledAhead(head)
		d.wake(c)
	}
}

func (d *dispatcher) limitsChanged(cur *shard.Cursor) {
	if c := d.cursors[cur.Sub]; c != nil {
		c.limits = cur.Limits
		d.elect(c)
		d.changed(c)
	}
}

// beginRequeue withholds m from dispatch while an operator requeues it. It returns false if the message is settled, in
// flight, locked or being moved already.
func (d *dispatcher) beginRequeue(c *cursor, m *message) bool {
	switch dl := c.deliveries.find(m.seq); {
	case d.machine.IsSettled(c.sub, m.seq), d.locks.has(c.sub, m.seq):
		return false
	case dl == nil:
		// The delivery must be complete, because cancelRequeue may turn it into a waiting one.
		c.deliveries.add(d.newDelivery(c, m, stageWaiting))
	case dl.stage == stageWaiting || dl.stage == stageParked:
		dl.wasParked = dl.stage == stageParked
	default:
		return false
	}
	c.beginMove(m.asRange(), outcomeRequeued)
	return true
}

// cancelRequeue makes a message whose requeue has failed available for dispatch again.
func (d *dispatcher) cancelRequeue(c *cursor, dl *delivery) {
	if dl.wasParked {
		c.deliveries.setStage(dl, stageParked)
		return
	}
	c.deliveries.setStage(dl, stageWaiting)
	if c.group != nil {
		c.group.version++
	}
	d.wake(c)
}
