package bench

import (
	"cmp"
	"context"
	"strconv"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"
)

// ledger tracks the messages of one pair, and enforces its window. Its methods are safe for concurrent use.
type ledger struct {
	size   int64
	window *semaphore.Weighted // each pending message holds one of its size places

	mu                   sync.Mutex
	sent, duplicates     int
	pending              map[string]time.Time // when each undelivered message was sent, by ID
	delivered, confirmed []time.Duration      // latencies
	last                 time.Time            // of the latest delivery or confirmation
}

func newLedger(window int) *ledger {
	return &ledger{size: int64(window), window: semaphore.NewWeighted(int64(window)), pending: map[string]time.Time{}}
}

// admit waits for room in the window, and returns the ID of a new message. ok is false if ctx has ended.
// Its latency counts from sent, which is due unless that is zero. Otherwise a stall would show in only one window of messages.
func (l *ledger) admit(ctx context.Context, due time.Time) (id string, sent time.Time, ok bool) {
	if l.window.Acquire(ctx, 1) != nil {
		return "", time.Time{}, false
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.sent++
	id = strconv.Itoa(l.sent)
	l.pending[id] = cmp.Or(due, time.Now())
	return id, l.pending[id], true
}

// deliver records that the consumer has received a message.
func (l *ledger) deliver(id string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	sent, isPending := l.pending[id]
	if !isPending {
		l.duplicates++
		return
	}
	delete(l.pending, id)
	l.last = time.Now()
	l.delivered = append(l.delivered, l.last.Sub(sent))
	l.window.Release(1)
}

// confirm records that the publisher has the outcome or reply of a message.
func (l *ledger) confirm(sent time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.last = time.Now()
	l.confirmed = append(l.confirmed, l.last.Sub(sent))
}

// awaitDeliveries waits until no message is pending. No message can be admitted afterwards.
func (l *ledger) awaitDeliveries(ctx context.Context, timeout time.Duration) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	_ = l.window.Acquire(ctx, l.size) // what stays pending is reported as missing
}
