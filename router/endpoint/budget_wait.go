package endpoint

import (
	"slices"
	"sync"
	"time"
)

// The Budget limits the memory that messages use. When the Budget has no room for a transfer frame, the connection's reader
// goroutine pauses at that frame. If all frames paused at the same memory usage, the memory could fill with unfinished (partly
// received) messages, none of which could finish. Frames therefore pause in three steps, shown here for a limit of 100 MiB:
//  1. At 92 MiB, the frames of unfinished messages pause.
//  2. Up to 96 MiB, one connection of each user has the "turn", which lets the connection read on until it has finished a
//     message. The turn then passes to the connection whose message has waited longest.
//  3. At 98 MiB, the frames that pass straight through the router pause too. These carry a whole message, or part of a Stream (a
//     large message that is forwarded while it arrives) whose forwarding keeps up.
//
// A message that would wait for a consumer (Receiver.HoldBack) pauses before step 1, at 88 MiB or earlier, so that the consumer
// still has room to send a reply. For a user who holds more than half of the limit, all these levels are 10 MiB lower.
//
// A timer checks whether the paused readers can resume. Checking in Budget.Release instead would slow down every message.

// frameClass determines how much room in the Budget a transfer frame needs.
type frameClass uint8

const (
	framePassThrough frameClass = iota // pauses at step 3
	frameUnfinished                    // pauses at step 1, or at step 2 with the turn
	frameBacklogged                    // begins a message on a link marked by SetBacklogged or HoldBack
	frameOnTrunk                       // arrives on a trunk, a connection that carries many clients' messages
)

// The percentage of the limit that must be free for a frame to be read: for a held-back message, and then for steps 1, 2 and 3.
const (
	heldBackHeadroom    = 12
	unfinishedHeadroom  = 8
	turnHeadroom        = 4
	passThroughHeadroom = 2
)

const (
	// flowingStreamBytes is how many bytes of a Stream may wait to be forwarded while the Stream's frames still count as
	// framePassThrough.
	flowingStreamBytes = 4 * segmentSize
	// budgetPollInterval is how often waiting readers are checked.
	budgetPollInterval = 5 * time.Millisecond
	// turnTimeout is how long a connection may keep the turn without reading a frame.
	turnTimeout = time.Second
	// budgetWaitTimeout is how long all of a user's readers must go without progress to count as stalled.
	budgetWaitTimeout = 2 * time.Second
	// deadlockTimeout is how long a user's readers must be stalled before partialSet.evict may detach any link that has an
	// unfinished message. That includes a link whose message is unfinished because this package is throttling the peer. The
	// timeout exceeds the time that the store needs for a leader failover.
	deadlockTimeout = 10 * time.Second
)

// nextFrame describes the transfer frame that a reader is about to process.
type nextFrame struct {
	receiver      *Receiver
	stream        *Stream // the Stream that the frame continues, or nil
	first         bool
	last          bool
	heldBack      bool      // the frame begins a message on a client's link that is marked by HoldBack
	pausable      bool      // heldBack is set, and pausing the connection cannot block a consumer
	firstWaitedAt time.Time // when the frame's message first had to wait; the sort key of the waitList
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

// admits reports whether the frame may be read now. If not, needsTurn reports that the frame would be admitted if the connection
// had the turn.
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

// frameRead records that an admitted frame was read. A frame of a multi-frame message counts as progress, so that the user's
// waiting readers do not count as stalled (see wakeIfDue). If the connection has the turn, the turn ends at the last frame of a
// message, or at any frame that continues a Stream.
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

// wait blocks until the frame is admitted, or the reader is stopped or interrupted, and then returns true. It returns false on a
// timeout, which depends on the frame:
//   - A frame of the class frameBacklogged never times out.
//   - Any other held-back frame times out budgetWaitTimeout after it began to wait.
//   - The remaining frames time out when the user's readers are stalled. To free memory, wait may then detach a link that has an
//     unfinished message.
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
	i, _ := slices.BinarySearchFunc(l.all, w.frame.firstWaitedAt, func(other *waiter, at time.Time) int {
		return other.frame.firstWaitedAt.Compare(at)
	})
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

// wakeIfDue ends the wait, and returns true, if the frame is admitted or the wait has timed out (see Budget.wait). If the frame
// needs the turn, and the turn is free or has gone unused for turnTimeout, the frame's connection gets the turn. The caller holds
// waitList.mu.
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
		// A held-back frame times out even if the user's other frames make progress. Those frames need less free memory, so they
		// can advance even while the consumer that the held-back frame waits for is stuck.
		stalled = now.Sub(w.since)
	}
	reportedRecently := now.Sub(conn.stallReportedAt) < budgetWaitTimeout
	// A frame of the class frameBacklogged never times out. The frame waits for the application to work off a backlog, and
	// neither detaching a link nor refusing deliveries would speed that up.
	if stalled < budgetWaitTimeout || reportedRecently || w.frame.class() == frameBacklogged {
		return false
	}
	conn.stallReportedAt = now
	w.done <- stalled
	return true
}

// SetBacklogged marks the link as backlogged, which means that the link's messages are queuing up in the application. Calls nest:
// each call with true needs a matching call with false. While the link is marked and memory is getting scarce
// ([Budget.UnderPressure]), the connection stops reading at the link's next message. The application must therefore be able to
// work off the backlog without further frames from the connection.
func (r *Receiver) SetBacklogged(on bool) {
	if on {
		r.backlogged.Add(1)
	} else {
		r.backlogged.Add(-1)
	}
}

// SetCloseWhenOutOfMemory makes the connection close with amqp:connection:forced instead of rejecting an unsettled delivery of
// the link for lack of memory (see [Budget]). The setting does not apply to the deliveries of a transaction.
func (r *Receiver) SetCloseWhenOutOfMemory(on bool) { r.closeWhenOutOfMemory.Store(on) }

// HoldBack is like SetBacklogged, but for messages that wait for a consumer. The consumer may use the same connection as the
// publisher. Pausing the reader would then also block the consumer's flow and disposition frames, without which the backlog
// cannot shrink. The effect therefore depends on the connection:
//   - If a pause cannot block a consumer (see pausableLocked), HoldBack acts like SetBacklogged.
//   - Otherwise the reader pauses only when the Budget is nearly exhausted. After budgetWaitTimeout, the reader refuses the
//     link's messages in order to reach the frames behind them.
//   - On a trunk (Config.Trunk), HoldBack withdraws the link's credit instead. Routers tolerate that, but some clients do not.
//
// HoldBack does not close the session window, because that would also block a reply that the consumer sends before taking the
// next message.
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

// holdsReaderBack reports whether HoldBack is in effect and works by pausing the reader, rather than by withdrawing credit.
func (r *Receiver) holdsReaderBack() bool { return r.heldBack.Load() > 0 && !r.Conn().cfg.Trunk }

// pausableLocked reports whether the reader can pause without blocking a consumer. That is the case if the connection has no
// Sender and is not receiving a Stream.
func (c *Conn) pausableLocked() bool {
	return !c.sessions.hasLinkLocked(func(l *link) bool { return l.snd != nil || l.rcv.cur.stream != nil })
}

// awaitMemory waits until the Budget has room for the transfer frame rd.next. It may return early.
func (rd *reader) awaitMemory() {
	c := rd.c
	if rd.waitingSince.IsZero() {
		rd.waitingSince = time.Now()
	}
	if rd.firstWaitedAt.IsZero() {
		rd.firstWaitedAt = rd.waitingSince
	}
	rd.next.firstWaitedAt = rd.firstWaitedAt
	if !c.cfg.Budget.wait(rd.next, rd.waitingSince, c.closing.stop, c.interrupt) {
		c.mu.Lock()
		defer c.mu.Unlock()
		// The wait has timed out. If the peer also consumes messages, the flow or disposition that would free memory may be
		// behind the waiting frame. The reader can reach that frame only by refusing the deliveries in front of it. Unless the
		// waiting frame is held back, refuse only if the connection's outgoing deliveries hold memory that could be freed: some
		// are queued, or their records add up to at least recordChargeStep.
		if rd.next.heldBack {
			// Refuse only on this link, because the Budget still has room for links that are not held back.
			rd.next.receiver.refusing = true
		} else {
			rd.refusing = c.out.queued > 0 || c.records.outInUse*recordSize >= recordChargeStep
		}
	}
}
