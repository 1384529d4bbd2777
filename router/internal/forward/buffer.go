package forward

import (
	"time"

	"github.com/posthouse/posthouse/router/endpoint"
)

// buffer holds the copies that wait for a send queue's credit, oldest first. The queue's lock guards it.
type buffer struct {
	waiting []waitingCopy // from head on
	head    int

	counted usage // copies that count against the window
	paced   usage // copies that publishers' credit bounds instead (pacing.go)
	timed   int   // copies that expire
	// Pacing ends without notice to the queue, so sweepLocked reclassifies paced copies when they have grown to this.
	sweepAt usage
}

type usage struct {
	copies int
	bytes  int64
}

type waitingCopy struct {
	d     *Delivery
	head  []byte // see SendQueue.offer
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

func (q *buffer) push(w waitingCopy) {
	q.waiting = append(q.waiting, w)
	q.count(&w, 1)
}

func (q *buffer) pop() waitingCopy {
	w := q.waiting[q.head]
	q.count(&w, -1)
	q.waiting[q.head] = waitingCopy{}
	q.head++
	if q.head == len(q.waiting) {
		q.waiting, q.head = q.waiting[:0], 0
	} else if q.head > 256 && q.head > len(q.waiting)/2 {
		n := copy(q.waiting, q.waiting[q.head:])
		clear(q.waiting[n:])
		q.waiting, q.head = q.waiting[:n], 0
	}
	return w
}

// ActiveTicks is how many router ticks a subscriber stays active after it took a message: between 1 and 1.5 seconds.
const ActiveTicks = 3

// touchLocked records that the subscriber has taken or settled a message.
func (o *SendQueue) touchLocked() { o.activeUntil = o.fwd.ticks.Load() + o.fwd.cfg.ActiveTicks }

// activeLocked reports whether publishers wait for the queue. Another router decides that for its own subscribers.
func (o *SendQueue) activeLocked() bool { return o.Remote() || o.fwd.ticks.Load() < o.activeUntil }

func (o *SendQueue) fitsLocked(size int64) bool {
	return o.counted.copies < o.window.Copies && o.counted.bytes+size <= o.window.Bytes
}

// enqueueLocked buffers a copy. It returns the cause if the copy must be dropped instead.
func (o *SendQueue) enqueueLocked(d *Delivery, head []byte, b *endpoint.Batch) (cause string) {
	if o.paced.copies > o.sweepAt.copies || o.paced.bytes > o.sweepAt.bytes {
		o.sweepLocked(time.Now(), b)
	}
	w := waitingCopy{d: d, head: head, size: int64(d.size()), since: time.Now(), timed: !o.acceptsOnEnqueue(d) || d.stream != nil}
	active, memory := o.activeLocked(), o.fwd.memory
	switch {
	case o.fwd.Budget.Exhausted(), !w.timed && !active && memory.crowded():
		return dropMemory
	case o.Remote():
		w.paced = d.pacing.on.Load()
	case o.paced.bytes > o.window.Bytes && memory.isLow():
		return dropMemory
	case o.tempQueue != nil && o.counted.copies < o.window.Copies/2 && o.counted.bytes+w.size <= o.window.Bytes/2:
		// A responder serves many temporary queues, so one of them paces it only when its buffer is half full.
	case active:
		w.paced = d.addWaiter()
	}
	if !w.paced && !o.fitsLocked(w.size) {
		return dropWindow
	}
	d.Retain()
	o.push(w)
	o.stallLocked()
	return ""
}

// releaseLocked releases a copy that has left the buffer.
func (o *SendQueue) releaseLocked(w waitingCopy, b *endpoint.Batch) {
	w.d.Release()
	if w.paced && !o.Remote() {
		w.d.removeWaiter(b)
	}
}

// unpaceLocked counts a paced copy against the window from now on.
func (o *SendQueue) unpaceLocked(w *waitingCopy, b *endpoint.Batch) {
	o.count(w, -1)
	w.paced = false
	o.count(w, 1)
	if !o.Remote() {
		w.d.removeWaiter(b)
	}
}

// trickleLocked returns the credit of the oldest paced copy, if it fits into the window. It is called for each message
// that the subscriber consumes, so that publishers keep moving while the subscriber works through its prefetch.
func (o *SendQueue) trickleLocked(b *endpoint.Batch) {
	if o.paced.copies == 0 || o.counted.copies >= o.window.Copies {
		return
	}
	for i := o.head; i < len(o.waiting); i++ {
		if w := &o.waiting[i]; w.paced {
			if o.fitsLocked(w.size) {
				o.unpaceLocked(w, b)
			}
			return
		}
	}
}

// sweepLocked moves copies that are no longer paced into the window, and drops those that do not fit or have expired.
// Accepted copies expire only if their subscriber is idle, its address is a topic, and the node needs the memory.
func (o *SendQueue) sweepLocked(now time.Time, b *endpoint.Batch) {
	active := o.activeLocked()
	reclaim := !active && o.tempQueue == nil && o.fwd.memory.crowded()
	if o.paced.copies == 0 && o.timed == 0 && !reclaim {
		return
	}
	moving := o.stalled.IsZero() || now.Sub(o.stalled) < o.window.Timeout
	remaining := o.waiting[:0]
	for _, w := range o.waiting[o.head:] {
		cause := ""
		if o.paused {
			w.since = now // the timeout starts when the successor takes over
		}
		if w.paced && !(active && w.d.pacing.on.Load()) {
			if o.fitsLocked(w.size) {
				o.unpaceLocked(&w, b)
			} else {
				cause = dropWindow
			}
		}
		if w.timed && o.tempQueue != nil && o.acceptsOnEnqueue(w.d) && w.d.streamComplete() {
			// A temporary queue's large message no longer holds up its publisher. It stays if its full size fits.
			o.count(&w, -1)
			if w.timed, w.size = false, w.d.stream.in.Size(); !o.fitsLocked(w.size) {
				cause = dropWindow
			}
			o.count(&w, 1)
		}
		if cause == "" && (w.timed || reclaim) && now.Sub(w.since) >= o.window.Timeout && !(w.paced && moving) {
			cause = dropTime
		}
		if cause == "" {
			remaining = append(remaining, w)
			continue
		}
		o.count(&w, -1)
		o.releaseLocked(w, b)
		o.drop(w.d, cause, b)
	}
	clear(o.waiting[len(remaining):])
	o.waiting, o.head = remaining, 0
	o.sweepAt = usage{o.paced.copies + len(remaining)/8 + 16, o.paced.bytes + o.paced.bytes/4 + o.window.Bytes/8}
}
