package endpoint

import (
	"sync"
	"sync/atomic"
	"time"
)

// A Budget is a memory limit shared by many connections. It counts received payloads that are not yet released, a fixed
// amount per unsettled delivery, the retained open, begin and attach frames, and anything that the application charges
// to it.
//
// Charging never blocks or fails. Instead, while the budget is exhausted, each connection stops reading at its next
// transfer frame. Frames before that transfer are still processed, and connections with Config.Internal set do not
// stop.
//
// This cannot deadlock as long as releasing memory never depends on a paused reader. The engine ensures that as
// follows:
//
//   - A payload that is being written is released when the write completes. A peer that does not read is dropped after
//     Config.WriteTimeout, which is not extended while the budget is exhausted.
//   - A queued payload may need the peer's next flow, and an unsettled delivery the peer's disposition; either frame
//     can be behind the paused transfer. A connection with queued or many unsettled outgoing deliveries therefore
//     pauses for at most two seconds. It then refuses incoming deliveries until memory is available: unsettled ones are
//     rejected with amqp:resource-limit-exceeded, and settled ones are dropped and counted in Stats.Refused.
//   - A partly received message can complete only by reading. After readers have waited two seconds, the link with the
//     largest partial message is detached with amqp:resource-limit-exceeded. This includes a [Stream], since other
//     deliveries may be queued behind it. The frames of a Stream are never refused, because little of it is buffered.
//
// An application that retains a [Message] until a peer responds must bound that time, or copy the bytes and account for
// them elsewhere.
//
// A Budget is safe for concurrent use. A nil *Budget is valid and has no limit.
type Budget struct {
	limit       int64
	used        atomic.Int64
	attachBytes atomic.Int64 // the part of used that is open, begin and attach frames
	waiters     atomic.Int32

	mu           sync.Mutex
	available    chan struct{} // closed when usage falls below lowWaterMark; nil if there are no waiters
	partials     map[*Receiver]struct{}
	lastEviction time.Time // when a partial message was last evicted
}

// budgetWaitTimeout is how long readers wait for memory before a partial message is evicted.
const budgetWaitTimeout = 2 * time.Second

// NewBudget returns a Budget of limit bytes.
func NewBudget(limit int64) *Budget {
	return &Budget{limit: limit, partials: make(map[*Receiver]struct{})}
}

// Used returns the number of bytes in use. It may exceed Limit.
func (b *Budget) Used() int64 {
	if b == nil {
		return 0
	}
	return b.used.Load()
}

// Limit returns the usage in bytes at which readers pause, or 0 for a nil Budget.
func (b *Budget) Limit() int64 {
	if b == nil {
		return 0
	}
	return b.limit
}

// Exhausted reports whether usage has reached the limit.
func (b *Budget) Exhausted() bool { return b != nil && b.used.Load() >= b.limit }

// Charge adds n bytes to the usage. It never blocks, and may exceed the limit.
func (b *Budget) Charge(n int64) {
	if b != nil {
		b.used.Add(n)
	}
}

// Release subtracts n bytes that were added by Charge, and resumes paused readers if enough memory is free.
func (b *Budget) Release(n int64) {
	if b == nil {
		return
	}
	if used := b.used.Add(-n); used < b.lowWaterMark() && b.waiters.Load() > 0 {
		b.mu.Lock()
		if b.available != nil {
			close(b.available)
			b.available = nil
		}
		b.mu.Unlock()
	}
}

// chargeAttach charges n bytes of retained open, begin and attach frames. A negative n releases them.
func (b *Budget) chargeAttach(n int64) {
	if b == nil {
		return
	}
	b.attachBytes.Add(n)
	if n > 0 {
		b.Charge(n)
	} else {
		b.Release(-n)
	}
}

// attachFits reports whether n more bytes of open, begin and attach frames may be retained. Peers decide how long these
// live, so they are limited to a quarter of the budget to leave space for messages.
func (b *Budget) attachFits(n int64) bool { return b == nil || b.attachBytes.Load()+n <= b.limit/4 }

// lowWaterMark is the usage below which readers resume. The gap to the limit keeps them from all waking for each
// released message.
func (b *Budget) lowWaterMark() int64 { return b.limit - b.limit/16 }

// wait blocks until memory is available, stop is closed or interrupt is signaled, and then returns true. After
// budgetWaitTimeout it may evict a partial message, and returns false.
func (b *Budget) wait(stop, interrupt <-chan struct{}) bool {
	b.waiters.Add(1)
	defer b.waiters.Add(-1)
	timeout := time.NewTimer(budgetWaitTimeout)
	defer timeout.Stop()
	for {
		b.mu.Lock()
		if b.available == nil {
			b.available = make(chan struct{})
		}
		available := b.available
		b.mu.Unlock()
		// Any later Release sees the waiter and closes the channel, so no wake-up is lost.
		if b.used.Load() < b.lowWaterMark() {
			return true
		}
		select {
		case <-available:
		case <-stop:
			return true
		case <-interrupt:
			return true
		case <-timeout.C:
			if r := b.pickEviction(); r != nil {
				r.evictPartial()
			}
			return false
		}
	}
}

// pickEviction returns the receiver with the largest partial message. It returns nil if there is none, or if the last
// eviction is so recent that its effect may not be visible yet.
func (b *Budget) pickEviction() *Receiver {
	b.mu.Lock()
	defer b.mu.Unlock()
	if time.Since(b.lastEviction) < budgetWaitTimeout/2 {
		return nil
	}
	var largest *Receiver
	for r := range b.partials {
		if largest == nil || r.partialSize.Load() > largest.partialSize.Load() {
			largest = r
		}
	}
	if largest != nil {
		delete(b.partials, largest)
		b.lastEviction = time.Now()
	}
	return largest
}

// addPartial makes r's partial message a candidate for eviction until removePartial is called.
func (b *Budget) addPartial(r *Receiver) {
	if b != nil {
		b.mu.Lock()
		b.partials[r] = struct{}{}
		b.mu.Unlock()
	}
}

func (b *Budget) removePartial(r *Receiver) {
	if b != nil {
		b.mu.Lock()
		delete(b.partials, r)
		b.mu.Unlock()
	}
}
