package leader

import (
	"math"
	"slices"

	"github.com/posthouse/posthouse/router/common/queue"
	"github.com/posthouse/posthouse/waypoint/internal/dispatch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// markWriter ensures that a message that a consumer may have seen is flagged as redelivered, even after the leader or a router
// fails (G4). Individual deliveries are not replicated, so markWriter commits two coarser facts: high-water marks and
// interruptions. The package's Terms define cursor, seq, feed and batch.
//
// A cursor's high-water mark is the seq up to which the cursor may send, and is committed before any message up to the mark is
// sent. The mark is set some distance (the reserve) beyond the seq that is being sent, so that raising the mark rarely needs a
// separate command. The reserve is bounded, because after a leader change all stored messages below the mark are flagged as
// redelivered, seen or not. A cursor that delivers by priority raises the mark of each priority separately; see
// shard.PriorityMarks.
//
// For example, a link attaches to a large backlog that starts at seq 1, and gets the mark 1024. The reserve is 512. When seq 769
// is sent, the mark is less than half a reserve (256) away, so the leader requests a new mark, one and a half reserves ahead: 769
// + 256 + 512 = 1537. Each request doubles the reserve, up to 8192. If the leader fails after that mark is committed, the next
// leader flags the unsettled messages up to 1537.
//
// An interruption (shard.Interrupt) raises the delivery-count of messages that got no outcome. When a link ends, the router
// reports an outcome for each unsettled delivery, but a router that dies reports nothing. The leader then commits the interruption
// no later than the command that removes the router from the cursor's holders (the routers that may have deliveries). The cursor
// sends nothing until the interruption is applied. So a message that may have been seen is never redelivered with the same
// delivery-count, whichever node leads next. An interruption is not a failure and does not count toward max-deliveries.
//
// A leader change alone interrupts nothing, because a surviving router reports its deliveries to the new leader.
type markWriter struct {
	*env
	wake func(*cursor)

	wanted      []*cursor // cursors that need a higher high-water mark
	interrupted []*cursor // cursors that have lost a router or its link

	proposedMarks []*cursor // the cursor for each element of the command's RaiseHighWaterMark list
	proposedStops []*cursor // the cursors that stopUntilApplied has stopped for the command
}

// cursorMark is a cursor's state in the markWriter.
type cursorMark struct {
	wanted  uint64 // the high-water mark to propose; 0 if none
	reserve uint64 // how far ahead of the requested seq the next mark is set
	queued  bool   // in markWriter.wanted

	byPriority       shard.PriorityMarks // a copy of the committed marks of the priorities
	wantedByPriority shard.PriorityMarks // the marks that are requested or proposed, or nil
}

// startMarks are the high-water marks that a cursor had when it was opened or restarted, as after a seek. No message above these
// marks had been sent by then.
type startMarks struct {
	all        uint64
	byPriority shard.PriorityMarks
}

// cover reports whether m is at or below the mark for its priority, and so may have been sent before the cursor started.
func (s startMarks) cover(m *dispatch.Message) bool {
	return m.Seq <= max(s.all, s.byPriority.At(m.Priority))
}

// markOf returns the seq up to which messages of a priority may be dispatched.
func (c *cursor) markOf(p shard.Priority) uint64 {
	return max(c.highWaterMark, c.mark.byPriority.At(p))
}

// wantedFor returns the highest mark that is requested for messages of a priority.
func (m *cursorMark) wantedFor(p shard.Priority) uint64 {
	return max(m.wanted, m.wantedByPriority.At(p))
}

const (
	minMarkReserve = 512
	maxMarkReserve = 8192
	// headMarkReserve is the reserve for cursors that have caught up and wait at the feed's head (its newest message). Their
	// marks are raised in the same command as a publish.
	headMarkReserve = 512
)

// initial returns the high-water mark for a new link. The mark covers all of a small backlog, or the start of a large backlog.
func (w *markWriter) initial(c *cursor) uint64 {
	if backlog, ok := w.machine.Backlog(c.sub); ok && backlog.Messages <= minMarkReserve {
		return max(c.highWaterMark, c.feed.head+minMarkReserve)
	}
	cur, _ := w.machine.Cursor(c.sub)
	return max(c.highWaterMark, cur.Floor.Seq+2*minMarkReserve)
}

// request asks the next batch for a high-water mark of at least seq for messages of a priority.
func (w *markWriter) request(c *cursor, p shard.Priority, seq uint64) {
	m := &c.mark
	if m.wantedFor(p) >= seq {
		return
	}
	if c.core.IsPrioritized() {
		m.wantedByPriority.Raise(p, seq+m.reserve)
	} else {
		m.wanted = seq + m.reserve
	}
	m.reserve = min(2*m.reserve, maxMarkReserve) // so that a long replay needs few commands
	if !m.queued {
		m.queued = true
		w.wanted = append(w.wanted, c)
	}
}

// sent is called after each delivery. It requests the next mark when less than half the reserve remains, so that dispatch does
// not have to wait for the commit.
func (w *markWriter) sent(c *cursor, e *dispatch.Entry) {
	mark := c.markOf(e.Priority)
	soon := e.Seq + c.mark.reserve/2
	isRequested := c.mark.wantedFor(e.Priority) > mark
	// If the mark already covers every stored message (c.feed.head <= mark), no request is needed. Once the cursor waits at the
	// head, collectAtHead raises the mark in the same command as the publish that would exceed it.
	if soon > mark && c.feed.head > mark && !isRequested {
		w.request(c, e.Priority, soon)
	}
}

// collect adds the requested high-water marks to the batch.
func (w *markWriter) collect(b *batch.Batch) {
	for _, c := range w.wanted {
		c.mark.queued = false
		isWanted := c.mark.wanted > c.highWaterMark || c.mark.wantedByPriority != nil
		if c.links > 0 && isWanted {
			w.add(b, c)
		} else {
			// The mark is high enough, or the cursor has no link. Cancel the request, because a higher mark would only make the
			// next leader flag more messages as redelivered.
			c.mark.wanted = 0
			c.mark.wantedByPriority = nil
		}
	}
	w.wanted = queue.Emptied(w.wanted)
}

// collectAtHead is for a batch that appends messages up to the seq last to feed t. It raises the high-water marks of the cursors
// that wait at t's head in that same batch, so that these cursors can send the new messages as soon as they are stored.
func (w *markWriter) collectAtHead(b *batch.Batch, t *feed, last uint64) {
	td := &t.dispatch
	// Usually even the lowest mark of the waiting cursors covers the new messages, and the loop can be skipped.
	if len(td.waiters) == 0 || last <= td.minMark {
		return
	}
	td.minMark = math.MaxUint64
	for _, c := range td.waiters {
		if c.highWaterMark < last && c.links > 0 {
			c.mark.wanted = max(c.mark.wanted, last+headMarkReserve)
			w.add(b, c)
		}
		td.minMark = min(td.minMark, max(c.highWaterMark, c.mark.wanted))
	}
}

func (w *markWriter) add(b *batch.Batch, c *cursor) {
	b.Cmd.RaiseHighWaterMark = append(b.Cmd.RaiseHighWaterMark, &shard.RaiseHighWaterMark{
		Sub: c.sub, HighWaterMark: c.mark.wanted, PriorityMarks: slices.Clone(c.mark.wantedByPriority),
	})
	w.proposedMarks = append(w.proposedMarks, c)
}

// interrupt schedules a shard.Interrupt for the deliveries of h, a holder of a shared cursor that will send no outcomes for them.
// For the deliveries of an exclusive cursor, pass nil.
func (w *markWriter) interrupt(c *cursor, h *holder) {
	through := c.maybeHeld(h)
	// c is already in w.interrupted if interruptThrough is set. That happens when another of c's routers has died since the last
	// batch, and one interruption up to the higher seq then covers both routers.
	if c.interruptThrough == 0 && through > 0 {
		w.interrupted = append(w.interrupted, c)
	}
	c.interruptThrough = max(c.interruptThrough, through)
}

// interruptAll adds the interruption of all of a cursor's deliveries to the batch, and stops dispatch until the batch is applied.
func (w *markWriter) interruptAll(b *batch.Batch, c *cursor) {
	through := c.maybeHeld(nil)
	for _, h := range c.holders {
		through = max(through, c.maybeHeld(h))
	}
	w.stopUntilApplied(b, c, through)
}

// collectInterrupts adds the scheduled interruptions to the batch.
func (w *markWriter) collectInterrupts(b *batch.Batch) {
	for _, c := range w.interrupted {
		w.stopUntilApplied(b, c, c.interruptThrough)
		c.interruptThrough = 0
	}
	w.interrupted = queue.Emptied(w.interrupted)
}

// maybeHeld returns the highest seq that the router h may hold without having sent an outcome, or 0 if there is none. For an
// exclusive cursor, pass nil, because only the consumers of a shared cursor refer to a *holder.
func (c *cursor) maybeHeld(h *holder) (through uint64) {
	if !c.core.IsReconciled() {
		// The routers have not all reported their deliveries, so assume everything that an earlier leader may have sent.
		through = c.maybeSeen
	}
	for _, m := range c.members {
		if m.holder != h {
			continue
		}
		for e := range m.consumer.Deliveries {
			if e.State == dispatch.Sent {
				through = max(through, e.Seq)
			}
		}
	}
	return through
}

// stopUntilApplied stops dispatch from c until the batch is applied. Unless through is 0, it also adds an interruption of the
// messages up to that seq to the batch.
func (w *markWriter) stopUntilApplied(b *batch.Batch, c *cursor, through uint64) {
	c.awaitsCommit = true
	w.proposedStops = append(w.proposedStops, c)
	if through > 0 {
		b.Cmd.Interrupt = append(b.Cmd.Interrupt, &shard.Interrupt{Sub: c.sub, Through: through})
	}
}

// applied wakes the cursors that waited for the batch's high-water marks and interruptions.
func (w *markWriter) applied(b *batch.Batch) {
	for i, c := range w.proposedMarks {
		c.highWaterMark = max(c.highWaterMark, b.Cmd.RaiseHighWaterMark[i].HighWaterMark)
		// Keep a request for a higher mark that was made while the command was in flight.
		if c.mark.wanted <= c.highWaterMark {
			c.mark.wanted = 0
		}
		if len(b.Cmd.RaiseHighWaterMark[i].PriorityMarks) > 0 {
			cur, _ := w.machine.Cursor(c.sub)
			c.mark.byPriority = cur.PriorityMarks
		}
		// Likewise, keep wantedByPriority if request has queued the cursor again in the meantime.
		if !c.mark.queued {
			c.mark.wantedByPriority = nil
		}
		w.wake(c)
	}
	for _, c := range w.proposedStops {
		c.awaitsCommit = false
		w.wake(c)
	}
	w.proposedMarks = queue.Emptied(w.proposedMarks)
	w.proposedStops = queue.Emptied(w.proposedStops)
}
