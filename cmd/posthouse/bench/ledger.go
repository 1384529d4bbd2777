package bench

import (
	"cmp"
	"context"
	"errors"
	"strconv"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/posthouse/posthouse/waypoint/client"
)

// Ledger records the outcome and the delivery of each message that one or more publishers send to one consumer. A Ledger also
// bounds the pending messages, which have been sent but not delivered. It is safe for concurrent use.
type Ledger struct {
	size   int64
	window *semaphore.Weighted // has size slots; each pending message holds one slot

	mu      sync.Mutex
	sent    int
	pending map[int]entry // the undelivered messages, by number
	failed  map[int]error // the publishes that were not accepted, by number
	newest  map[int]int   // by publisher: the highest number delivered

	duplicated, reordered, neverSent int

	delivered, confirmed []time.Duration // latencies until delivery, and until acceptance or reply
	last                 time.Time       // time of the latest delivery or confirmation
}

// entry is a message that has been sent.
type entry struct {
	number    int // counts from 1, across the ledger's publishers
	publisher int
	sent      time.Time
}

// subject returns the subject by which the consumer recognizes the message.
func (e entry) subject() string { return strconv.Itoa(e.number) }

// NewLedger returns a ledger that allows at most window pending messages.
func NewLedger(window int) *Ledger {
	return &Ledger{
		size: int64(window), window: semaphore.NewWeighted(int64(window)),
		pending: map[int]entry{}, failed: map[int]error{}, newest: map[int]int{},
	}
}

// admit waits for room in the window, and records a new message. It returns false if ctx has ended.
//
// A rate-limited publisher passes the time at which the message was due, and other publishers pass zero. Latency counts from the
// due time, so that it includes the wait for the window. Otherwise the latencies would hide most of a stall.
func (l *Ledger) admit(ctx context.Context, publisher int, due time.Time) (e entry, ok bool) {
	if l.window.Acquire(ctx, 1) != nil {
		return entry{}, false
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.sent++
	e = entry{number: l.sent, publisher: publisher, sent: cmp.Or(due, time.Now())}
	l.pending[e.number] = e
	return e, true
}

// settle records that a message was accepted or answered, or that it failed with err. If a failed message is delivered anyway,
// Totals counts it as Unexpected, unless err matches client.ErrOutcomeUnknown.
func (l *Ledger) settle(e entry, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if err != nil {
		l.failed[e.number] = err
		return
	}
	l.last = time.Now()
	l.confirmed = append(l.confirmed, l.last.Sub(e.sent))
}

// Deliver records that the consumer has received the message with the given subject.
func (l *Ledger) Deliver(subject string) {
	number, _ := strconv.Atoi(subject) // 0 for a message that another client has sent
	l.mu.Lock()
	defer l.mu.Unlock()
	if number < 1 || number > l.sent {
		l.neverSent++
		return
	}
	e, isPending := l.pending[number]
	if !isPending {
		l.duplicated++
		return
	}
	if number < l.newest[e.publisher] {
		l.reordered++
	} else {
		l.newest[e.publisher] = number
	}
	delete(l.pending, number)
	l.last = time.Now()
	l.delivered = append(l.delivered, l.last.Sub(e.sent))
	l.window.Release(1)
}

// awaitDeliveries waits until no message is pending, by acquiring all slots of the window. It never releases them, so no message
// can be admitted afterwards.
func (l *Ledger) awaitDeliveries(ctx context.Context, timeout time.Duration) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	_ = l.window.Acquire(ctx, l.size) // after a timeout, the pending messages are reported as missing
}

// Totals summarizes a ledger. The last four fields count broken guarantees.
type Totals struct {
	Sent, Accepted, Rejected, Unknown int
	Delivered, UnknownDelivered       int

	Lost       int // accepted, but not delivered
	Duplicated int // deliveries of a message that was already delivered
	Reordered  int // deliveries that came after a later message of the same publisher
	Unexpected int // delivered although rejected or never sent
}

// OK reports whether every guarantee was kept.
func (t Totals) OK() bool { return t.Lost+t.Duplicated+t.Reordered+t.Unexpected == 0 }

// Totals adds up the messages. Call it only after the publishers have returned.
func (l *Ledger) Totals() Totals {
	l.mu.Lock()
	defer l.mu.Unlock()
	t := Totals{
		Sent: l.sent, Accepted: len(l.confirmed), Delivered: len(l.delivered),
		Lost: len(l.pending), Duplicated: l.duplicated, Reordered: l.reordered, Unexpected: l.neverSent,
	}
	for number, err := range l.failed {
		isUnknown := errors.Is(err, client.ErrOutcomeUnknown)
		if isUnknown {
			t.Unknown++
		} else {
			t.Rejected++
		}
		switch _, isPending := l.pending[number]; {
		case isPending:
			t.Lost-- // Lost began as the count of all pending messages, but a message that was not accepted is not lost.
		case isUnknown:
			t.UnknownDelivered++
		default:
			t.Unexpected++
		}
	}
	return t
}
