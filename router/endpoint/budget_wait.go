package endpoint

import (
	"slices"
	"sync"
	"time"
)

// A reader stops at a transfer frame for which its Budget has no room. If all frames stopped at the same level, the
// memory could fill with halves of messages, none of which can finish. So they stop in three steps:
//
//  1. Frames of unfinished messages stop first.
//  2. One connection of each user has the turn, and goes on until it has finished a message. The turn then passes to
//     the connection whose message has waited longest.
//  3. Last to stop are the frames that pass straight through: whole messages, and parts of a Stream that is being read.
//
// Messages that would wait for a consumer (Receiver.HoldBack) stop before all of these, so that the consumer can still reply.
//
// A timer wakes the waiting readers. Waking them from Budget.Release would put these comparisons on the path of every
// message.

// frameClass says how much room a transfer frame needs.
type frameClass uint8

const (
	framePassThrough frameClass = iota // step 3
	frameUnfinished                    // steps 1 and 2
	frameBacklogged                    // it begins a message on a link that is marked by SetBacklogged or HoldBack
	frameOnTrunk                       // see Config.Trunk
)

// The room that must remain for each step, in percent of the limit.
const (
	heldBackHeadroom    = 12
	unfinishedHeadroom  = 8
	turnHeadroom        = 4
	passThroughHeadroom = 2
)

const (
	// flowingStreamBytes is how far the Taps of a Stream may lag while its frames count as passing through.
	flowingStreamBytes = 4 * segmentSize
	// budgetPollInterval is how often waiting readers are checked.
	budgetPollInterval = 5 * time.Millisecond
	// turnTimeout is how long a connection keeps the turn without using it.
	turnTimeout = time.Second
	// budgetWaitTimeout is how long none of a user's readers may advance before they count as stalled.
	budgetWaitTimeout = 2 * time.Second
	// deadlockTimeout is how long they may be stalled before a message is evicted although its sender wants to go on. It
	// exceeds the time that a store needs to replace a leader.
	deadlockTimeout = 10 * time.Second
)

// nextFrame describes the transfer frame that a reader is about to process.
type nextFrame struct {
	receiver *Receiver
	stream   *Stream // that the frame continues, or nil
	first    bool
	last     bool
	heldBack bool      // it begins a message on a client's link that is marked by HoldBack
	pausable bool      // it is held back, and no consumer can be waiting for its connection
	place    time.Time // when its message first had to wait, which orders the waitList
}

func (f *nextFrame) class() frameClass {
	switch {
	case f.receiver.Conn().cfg.Trunk:
		return frameOnTrunk
	case f.first && f.receiver.backlogged.Load() > 0, f.pausable && f.receiver.heldBack.Load() > 0:
		return frameBacklogged
	case f.last, f.stream != nil && f.stream.unreadBytes() <= flowingStreamBytes:
		return framePassThrough
	}
	return frameUnfinished
}

// admits reports whether the frame may be read now. If not, needsTurn reports that only the turn is missing.
func (b *Budget) admits(f *nextFrame) (ok, needsTurn bool) {
	if b == nil || b.Used() < b.limit/2 {
		return true, false
	}
	class := f.class()
	switch {
	case class == frameOnTrunk:
		return !b.Exhausted(), false
	case class == frameBacklogged && b.UnderPressure():
		return false, false
	case f.heldBack && !b.HasRoom(heldBackHeadroom):
		return false, false
	case class == framePassThrough, f.last:
		return b.HasRoom(passThroughHeadroom), false
	case b.HasRoom(unfinishedHeadroom):
		return true, false
	case !b.HasRoom(turnHeadroom):
		return false, false
	}
	hasTurn := b.turn.Load() == f.receiver.Conn()
	return hasTurn, !hasTurn
}

// frameRead records the progress of an admitted frame, for the readers that wait.
func (b *Budget) frameRead(f *nextFrame) {
	if b == nil || (b.waiting.Load() == 0 && b.turn.Load() == nil) {
		return
	}
	if whole := f.first && f.last; !whole {
		b.advanced.Store(true)
	}
	if conn := f.receiver.Conn(); b.turn.Load() == conn {
		b.turnUsed.Store(true)
		if f.last || f.stream != nil {
			b.turn.CompareAndSwap(conn, nil)
		}
	}
}

// waitList holds the readers that wait for memory, oldest first.
type waitList struct {
	mu      sync.Mutex
	all     []*waiter
	polling bool
}

type waiter struct {
	budget *Budget
	frame  nextFrame
	since  time.Time
	done   chan time.Duration // receives 0 if the frame is admitted, and otherwise how long the user has been stalled
}

// wait blocks until the frame is admitted, stop is closed or interrupt is signaled, and then returns true. If the user's
// readers are stalled, it may evict an unfinished message, and returns false. It also returns false if a frame that is held
// back can wait no longer. since is when the frame began to wait.
func (b *Budget) wait(frame nextFrame, since time.Time, stop, interrupt <-chan struct{}) bool {
	w := &waiter{budget: b, frame: frame, since: since, done: make(chan time.Duration, 1)}
	b.waiting.Add(1)
	defer b.waiting.Add(-1)
	b.waiters.add(w)
	select {
	case stalled := <-w.done:
		if stalled > 0 && !frame.heldBack {
			b.partials.evict(b, stalled >= deadlockTimeout)
		}
		return stalled == 0
	case <-stop:
	case <-interrupt:
	}
	b.waiters.remove(w)
	return true
}

func (l *waitList) add(w *waiter) {
	l.mu.Lock()
	defer l.mu.Unlock()
	i, _ := slices.BinarySearchFunc(l.all, w.frame.place, func(other *waiter, place time.Time) int { return other.frame.place.Compare(place) })
	l.all = slices.Insert(l.all, i, w)
	if !l.polling {
		l.polling = true
		time.AfterFunc(budgetPollInterval, l.poll)
	}
}

func (l *waitList) remove(w *waiter) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if i := slices.Index(l.all, w); i >= 0 {
		l.all = slices.Delete(l.all, i, i+1)
	}
}

func (l *waitList) poll() {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	l.all = slices.DeleteFunc(l.all, func(w *waiter) bool { return w.wakeIfDue(now) })
	l.polling = len(l.all) > 0
	if l.polling {
		time.AfterFunc(budgetPollInterval, l.poll)
	}
}

// wakeIfDue ends the wait if the frame is admitted or the user is stalled. The caller holds waitList.mu.
func (w *waiter) wakeIfDue(now time.Time) bool {
	b, conn := w.budget, w.frame.receiver.Conn()
	if b.turnUsed.Swap(false) {
		b.turnUsedAt = now
	}
	admitted, needsTurn := b.admits(&w.frame)
	if turnIsFree := b.turn.Load() == nil || now.Sub(b.turnUsedAt) >= turnTimeout; needsTurn && turnIsFree {
		b.turn.Store(conn)
		b.turnUsedAt = now
		admitted = true
	}
	if b.advanced.Swap(false) || admitted {
		b.advancedAt = now
	}
	if admitted {
		w.done <- 0
		return true
	}
	stalled := min(now.Sub(w.since), now.Sub(b.advancedAt))
	if w.frame.heldBack {
		// The user's other readers have room to advance, which says nothing about this frame's consumer.
		stalled = now.Sub(w.since)
	}
	reportedRecently := now.Sub(conn.stallReportedAt) < budgetWaitTimeout
	// A backlogged link waits for the application, which neither eviction nor refusal would speed up.
	if stalled < budgetWaitTimeout || reportedRecently || w.frame.class() == frameBacklogged {
		return false
	}
	conn.stallReportedAt = now
	w.done <- stalled
	return true
}

// SetBacklogged reports that the link's messages queue up in the application, from a call with true until a matching one
// with false. Calls nest. While the Budget is crowded, the connection then stops reading at the link's next
// message. The backlog must not depend on further frames of the connection.
func (r *Receiver) SetBacklogged(on bool) {
	if on {
		r.backlogged.Add(1)
	} else {
		r.backlogged.Add(-1)
	}
}

// SetCloseWhenOutOfMemory makes the connection close with amqp:connection:forced where an unsettled delivery of the link would
// be rejected for lack of memory (see [Budget]). It does not apply to the deliveries of a transaction.
func (r *Receiver) SetCloseWhenOutOfMemory(on bool) { r.closeWhenOutOfMemory.Store(on) }

// HoldBack is like SetBacklogged for messages that wait for a consumer, who may depend on further frames of the
// connection. If that is possible, the reader stops only when the Budget is nearly exhausted, and after budgetWaitTimeout
// it refuses the link's messages to get to those frames. On a trunk HoldBack withdraws the link's credit instead, which
// a router tolerates, unlike some clients.
//
// Closing the session's window was rejected: it would also stop a reply that the consumer sends before it takes the next message.
func (r *Receiver) HoldBack(on bool) {
	var changed bool
	if on {
		changed = r.heldBack.Add(1) == 1
	} else {
		changed = r.heldBack.Add(-1) == 0
	}
	c := r.Conn()
	if !changed || !c.cfg.Trunk {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if r.usableLocked() {
		r.needFlow = true
		r.markDirtyLocked()
		c.signalWriterLocked(nil)
	}
}

// holdsReaderBack reports whether HoldBack applies to the connection's reader, and not to the link's credit.
func (r *Receiver) holdsReaderBack() bool { return r.heldBack.Load() > 0 && !r.Conn().cfg.Trunk }

// pausableLocked reports whether no consumer can be waiting for the connection's frames.
func (c *Conn) pausableLocked() bool {
	return !c.sessions.hasLinkLocked(func(l *link) bool { return l.snd != nil || l.rcv.cur.stream != nil })
}

// awaitMemory waits until rd.next may be read. It may return early.
func (rd *reader) awaitMemory() {
	c := rd.c
	if rd.waitingSince.IsZero() {
		rd.waitingSince = time.Now()
	}
	if rd.place.IsZero() {
		rd.place = rd.waitingSince
	}
	rd.next.place = rd.place
	if !c.cfg.Budget.wait(rd.next, rd.waitingSince, c.closing.stop, c.interrupt) {
		c.mu.Lock()
		defer c.mu.Unlock()
		// The flow or disposition that would free this connection's memory may be behind the waiting frame.
		if rd.next.heldBack {
			rd.next.receiver.refusing = true // the connection's other links still have room
		} else {
			rd.refusing = c.out.queued > 0 || c.records.outInUse*recordSize >= recordChargeStep
		}
	}
}
