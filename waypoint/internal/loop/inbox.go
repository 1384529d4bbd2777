package loop

import (
	"sync"

	"github.com/posthouse/posthouse/storage/tick"
)

// inbox is a queue of functions for the loop's goroutine. The queue is unbounded so that posting never blocks. The senders must
// limit what they post, for example by flow control or by having only one request outstanding.
type inbox struct {
	ready chan struct{} // wakes the loop; holds a value while the queue may be non-empty

	mu     sync.Mutex
	queue  []func()
	closed bool
}

func newInbox() *inbox { return &inbox{ready: make(chan struct{}, 1)} }

// put appends f. It returns false if the inbox is closed, in which case f is never called.
func (b *inbox) put(f func()) bool {
	b.mu.Lock()
	if b.closed {
		b.mu.Unlock()
		return false
	}
	b.queue = append(b.queue, f)
	b.mu.Unlock()
	tick.Wake(b.ready)
	return true
}

// take removes and returns all queued functions. It reuses spare, the result of the previous call, for the new queue.
func (b *inbox) take(spare []func()) []func() {
	clear(spare)
	b.mu.Lock()
	defer b.mu.Unlock()
	queue := b.queue
	b.queue = spare[:0]
	return queue
}

// close makes later calls of put fail and returns the functions that are still queued.
func (b *inbox) close() []func() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.closed = true
	queue := b.queue
	b.queue = nil
	return queue
}
