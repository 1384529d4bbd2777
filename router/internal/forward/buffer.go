package forward

import (
	"time"
	"unsafe"

	"github.com/posthouse/posthouse/router/endpoint"
)

// buffer holds the copies that wait for a send queue's credit, oldest first. The queue's lock guards it.
type buffer struct {
	waiting []waitingCopy // from head on; its capacity is charged to the memory budget
	head    int

	counted usage // copies that count against the window
	paced   usage // copies that publishers' credit bounds instead (pacing.go)
	timed   int   // copies that expire
	// Pacing ends without notice to the queue, so sweepLocked reclassifies paced copies when they have grown to this.
	sweepAt usage

	heldStreams map[*Delivery]func() // ends the charge for each complete large message
}

type usage struct {
	copies int
	bytes  int64
}

type waitingCopy struct {
	d     *Delivery
	path  string // see SendQueue.offer
	size  int64
	since time.Time
	paced bool // in a client's queue, the copy is one of the delivery's waiters
	timed bool // it expires after Window.Timeout
}

// Window bounds the copies that may wait in one send queue: their number, their total size, and how long each waits.
type Window struct {
	Copies  int
	Bytes   int64
	Timeout time.Duration
}

func (q *buffer) len() int { return len(q.waiting) - q.head }

// count adds w to the totals (1) or removes it (-1).
func (q *buffer) count(w *waitingCopy, delta int) {
	u := &q.counted
	if w.paced {
		u = &q.paced
	}
	u.copies += delta
	u.bytes += int64(delta) * w.size
	if w.timed {
		q.timed += delta
	}
}

// pushLocked appends a copy and takes a reference to its bytes.
func (q *SendQueue) pushLocked(w waitingCopy) {
	if n := q.len(); len(q.waiting) == cap(q.waiting) {
		if q.head > n/2 {
			// Enough slots at the front are free to be worth moving the copies down instead of growing the array.
			copy(q.waiting, q.waiting[q.head:])
			clear(q.waiting[n:])
			q.waiting = q.waiting[:n]
			q.head = 0
		} else {
			q.resizeLocked(n + n/2 + 2)
		}
	}
	w.d.retainBuffered(q.memory().Budget)
	q.memory().Hold(w.d.content.Buffer())
	q.waiting = append(q.waiting, w)
	q.count(&w, 1)
}

// resizeLocked moves the copies to a new array with the given number of slots.
func (q *SendQueue) resizeLocked(slots int) {
	q.memory().ChargeSlots(int64(slots-cap(q.waiting)) * int64(unsafe.Sizeof(waitingCopy{})))
	q.waiting = append(make([]waitingCopy, 0, slots), q.waiting[q.head:]...)
	q.head = 0
}

// shrinkLocked frees the unused slots if they are the majority.
func (q *SendQueue) shrinkLocked() {
	if 2*q.len() < cap(q.waiting) {
		q.resizeLocked(q.len())
	}
}

func (q *buffer) pop() waitingCopy {
	w := q.waiting[q.head]
	q.count(&w, -1)
	q.waiting[q.head] = waitingCopy{}
	q.head++
	if q.head == len(q.waiting) {
		q.waiting = q.waiting[:0]
		q.head = 0
	}
	return w
}

// ActiveTicks is how many router ticks a subscriber stays active after it took a message: between 1 and 1.5 seconds.
const ActiveTicks = 3

// touchLocked records that the subscriber has taken or settled a message.
func (q *SendQueue) touchLocked() {
	q.activeUntil = q.fwd.ticks.Load() + q.fwd.cfg.ActiveTicks
	q.group.touch(q.activeUntil)
}

// activeLocked reports whether publishers wait for the queue. Another router decides that for its own subscribers.
func (q *SendQueue) activeLocked() bool { return q.Remote() || q.fwd.ticks.Load() < q.activeUntil }

// refusalLocked returns the cause why a copy cannot count against the window, or "" if it can.
func (q *SendQueue) refusalLocked(size int64, active bool) (cause string) {
	switch {
	case q.counted.copies >= q.window.Copies || q.counted.bytes+size > q.window.Bytes:
		return dropWindow
	case !q.Remote() && q.memory().SlotsExhausted(active || q.tempQueue != nil):
		return dropMemory
	}
	return ""
}

// enqueueLocked buffers a copy. It returns the cause if the copy must be dropped instead.
func (q *SendQueue) enqueueLocked(d *Delivery, path string, b *endpoint.Batch) (cause string) {
	if q.paced.copies > q.sweepAt.copies || q.paced.bytes > q.sweepAt.bytes {
		// Some of these copies may no longer be paced, and must then count against the window.
		q.sweepLocked(time.Now(), b)
	}
	active, memory := q.activeLocked(), q.memory()
	// A copy expires if it holds up its publisher, which waits for its outcome or for it to read the stream.
	w := waitingCopy{d: d, path: path, size: int64(d.content.Size()), since: time.Now(), timed: !q.acceptsOnEnqueue(d)}
	idleStream := d.stream != nil && !active && q.acceptsOnEnqueue(d)
	holdsStream := idleStream && q.mayHoldStream(d)
	if holdsStream {
		w.size = d.stream.in.Size()
	} else if d.stream != nil {
		w.timed = true
	}
	switch {
	case idleStream && !holdsStream && !q.movingLocked(w.since):
		// The subscriber has taken nothing for a whole timeout. Each unfinished stream would cost its publisher another.
		return dropTime
	case memory.Exhausted(), !w.timed && !active && memory.Crowded():
		// An idle subscriber stops buffering accepted copies early, which leaves the memory to the active ones.
		return dropMemory
	case q.Remote():
		// A copy for another router is a pending part of d, which already keeps d paced. It needs no waiter.
		w.paced = d.pacing.on.Load()
	case q.paced.bytes > q.window.Bytes && memory.IsLow():
		// Credit bounds paced copies only for each publisher. Under memory pressure, their total is bounded too.
		return dropMemory
	case q.tempQueue != nil && q.counted.copies < q.window.Copies/2 && q.counted.bytes+w.size <= q.window.Bytes/2:
		// A responder serves many temporary queues, so one of them paces it only when its buffer is half full.
	case active && !q.observer:
		// The publisher's credit waits for this subscriber, unless pacing has ended already. It does not wait for
		// an observer, which is a subscriber whose pattern begins with a wildcard.
		w.paced = d.addWaiter()
	}
	if !w.paced {
		// The publisher waits for a timed copy, and such a copy does not make its subscriber active.
		if cause := q.refusalLocked(w.size, active || w.timed); cause != "" {
			return cause
		}
	}
	q.pushLocked(w)
	if holdsStream {
		q.holdStreamLocked(d)
	}
	q.stallLocked()
	return ""
}

// movingLocked reports whether copies have waited for less than Window.Timeout without any being sent.
func (q *SendQueue) movingLocked(now time.Time) bool {
	return q.stalled.IsZero() || now.Sub(q.stalled) < q.window.Timeout
}

// releaseLocked releases a copy that has left the buffer.
func (q *SendQueue) releaseLocked(w waitingCopy, b *endpoint.Batch) {
	q.memory().Unhold(w.d.content.Buffer())
	q.unholdStreamLocked(w.d)
	w.d.Release()
	if w.paced && !q.Remote() {
		w.d.removeWaiter(b)
	}
}

// unpaceLocked counts a paced copy against the window from now on.
func (q *SendQueue) unpaceLocked(w *waitingCopy, b *endpoint.Batch) {
	q.count(w, -1)
	w.paced = false
	q.count(w, 1)
	if !q.Remote() {
		w.d.removeWaiter(b)
	}
}

// trickleLocked returns the credit of the oldest paced copy, if it fits into the window. It is called for each message
// that the subscriber consumes, so that publishers keep moving while the subscriber works through its prefetch.
//
// On a topic it fills only half of the window. The rest is for the copies that another subscriber takes first, which
// one with a selector does even if this subscriber is the fastest for all other messages.
func (q *SendQueue) trickleLocked(b *endpoint.Batch) {
	limit := q.window
	if q.tempQueue == nil {
		limit.Copies /= 2
		limit.Bytes /= 2
	}
	if q.paced.copies == 0 || q.counted.copies >= limit.Copies {
		return
	}
	for i := q.head; i < len(q.waiting); i++ {
		if w := &q.waiting[i]; w.paced {
			// Only the oldest paced copy is considered. If it does not fit, it stays paced and is not dropped.
			if q.counted.bytes+w.size <= limit.Bytes && q.refusalLocked(w.size, true) == "" {
				q.unpaceLocked(w, b)
			}
			return
		}
	}
}

// sweepLocked moves copies that are no longer paced into the window, and drops those that do not fit or have expired.
// Timed copies can expire, and the copy of a streamed message is timed until the subscriber holds it. Other copies
// expire only if their subscriber is idle, its address has no temporary queue, and memory is short.
func (q *SendQueue) sweepLocked(now time.Time, b *endpoint.Batch) {
	active := q.activeLocked()
	reclaim := !active && q.tempQueue == nil && (q.memory().Crowded() || q.memory().SlotsExhausted(false))
	if q.paced.copies == 0 && q.timed == 0 && !reclaim {
		return
	}
	moving := q.movingLocked(now)
	remaining := q.waiting[:0]
	for _, w := range q.waiting[q.head:] {
		cause := ""
		if q.paused {
			// A new connection to the other router is taking over from this one. That wait must not expire the copy.
			w.since = now
		}
		// A copy stays paced only while its subscriber is active and the message holds its publisher's credit.
		if w.paced && !(active && w.d.pacing.on.Load()) {
			if cause = q.refusalLocked(w.size, active); cause == "" {
				q.unpaceLocked(&w, b)
			}
		}
		// Publishers of large messages wait for an active subscriber, unless it consumes from a temporary queue.
		publisherWaits := active && q.tempQueue == nil
		if w.timed && !publisherWaits && q.mayHoldStream(w.d) {
			cause = q.holdWaitingStreamLocked(&w, active)
		}
		mayExpire := w.timed || reclaim
		waitsItsTurn := w.paced && moving // credit bounds the copy, and the receiver is still taking earlier ones
		if cause == "" && mayExpire && !waitsItsTurn && now.Sub(w.since) >= q.window.Timeout {
			cause = dropTime
		}
		if cause == "" {
			remaining = append(remaining, w)
			continue
		}
		q.count(&w, -1)
		q.releaseLocked(w, b)
		q.drop(w.d, cause, b)
	}
	clear(q.waiting[len(remaining):])
	q.waiting = remaining
	q.head = 0
	// A sweep visits every copy. Raising the thresholds in proportion keeps its cost per enqueued copy constant.
	q.sweepAt = usage{q.paced.copies + len(remaining)/8 + 16, q.paced.bytes + q.paced.bytes/4 + q.window.Bytes/8}
}
