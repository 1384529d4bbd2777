package client

import (
	"cmp"
	"container/list"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	goamqp "github.com/Azure/go-amqp"
	"golang.org/x/sync/semaphore"
)

// Receipt is the future outcome of a message of [Publisher.PublishAsync]. It is safe for concurrent use.
type Receipt struct {
	outbox *outbox
	done   chan struct{}
	err    error // set before done is closed

	// The outbox's mutex guards the rest.
	message   *outgoing
	element   *list.Element // in outbox.pending; nil once the message has its result
	weight    int64         // its share of the window
	isAsync   bool
	inFlight  bool  // it was sent on the current link, and has no outcome
	inDoubt   bool  // it was sent on an earlier link, and got no outcome
	abandoned error // why it was abandoned while it was being sent
}

// Done returns a channel that is closed when the message has its outcome, or has failed.
func (r *Receipt) Done() <-chan struct{} { return r.done }

// Wait waits for the outcome, and returns what [Publisher.Publish] would. If ctx ends first, it returns ctx's error, and the
// publish continues.
func (r *Receipt) Wait(ctx context.Context) error {
	if err := checkContext(ctx); err != nil {
		return err
	}
	select {
	case <-r.done:
	case <-ctx.Done():
	}
	select {
	case <-r.done:
		return publishError(r.outbox.address, r.err)
	default:
		return ctx.Err()
	}
}

const (
	defaultWindow = 1000
	windowBytes   = 64 << 20
	// sendGrace is how long an abandoned message may take to be sent in full, before its link is ended to stop it.
	sendGrace = 100 * time.Millisecond
)

// outbox holds a publisher's messages until each has a result: its outcome, or the reason for which the client has stopped
// trying.
//
// Invariants:
//   - Each message gets exactly one result, and then leaves pending and the window.
//   - A failure matches ErrOutcomeUnknown if any attempt to send the message may have reached the node unanswered.
//   - Messages are sent in the order of pending, on each link.
type outbox struct {
	address string
	timeout time.Duration
	outage  func() error // why the client has no connection, or nil
	// sendsOnce makes a message fail instead of being sent again when it may have reached the node. It is for requests, which
	// nothing deduplicates on their way to a direct responder.
	sendsOnce bool

	// window bounds both messages and bytes: a message weighs its size, but at least minWeight.
	window    *semaphore.Weighted
	minWeight int64
	maxWeight int64
	wake      chan struct{} // tells the sending goroutine to look again

	mu      sync.Mutex
	pending list.List     // of *Receipt, oldest first
	next    *list.Element // the first that has not been considered for the current link
	sending *Receipt      // the message that is being written to link
	link    *link
	refusal error // if set, the error for further messages

	resendTimer *time.Timer // set while rejected messages wait to be sent again
	stallTimer  *time.Timer // set while there may be pending messages
	progress    time.Time   // of the last outcome, or of the first message since pending was empty
	stallReason error       // the latest reason for a lack of progress, or nil

	failures     int // of asynchronous messages, since the last flush
	firstFailure error
	// asyncTimeoutErr is set when asynchronous messages have timed out, until add or flush has reported that. Otherwise a loop that
	// publishes in order would continue behind them without noticing.
	asyncTimeoutErr error
}

func newOutbox(address string, window int, timeout time.Duration, outage func() error) *outbox {
	messages := int64(cmp.Or(window, defaultWindow))
	o := &outbox{address: address, timeout: timeout, outage: outage, wake: make(chan struct{}, 1)}
	o.minWeight = max(windowBytes/messages, 1)
	o.maxWeight = o.minWeight * messages
	o.window = semaphore.NewWeighted(o.maxWeight)
	return o
}

// add appends a message, which then belongs to the outbox, and blocks while the window is full. Unless isAsync is set, the
// caller must abandon the message when it stops waiting.
func (o *outbox) add(ctx context.Context, m *outgoing, isAsync bool) (*Receipt, error) {
	size := m.verbatimBytes
	for _, section := range m.Data {
		size += len(section)
	}
	r := &Receipt{outbox: o, done: make(chan struct{}), message: m, isAsync: isAsync}
	r.weight = min(max(int64(size), o.minWeight), o.maxWeight)
	if o.window.Acquire(ctx, r.weight) != nil {
		return nil, context.Cause(ctx)
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	refusal := o.refusal
	if isAsync {
		refusal = cmp.Or(refusal, o.asyncTimeoutErr)
		o.asyncTimeoutErr = nil
	}
	if refusal != nil {
		o.window.Release(r.weight)
		return nil, refusal
	}
	if o.pending.Len() == 0 {
		o.progress = time.Now()
	}
	if o.stallTimer == nil {
		o.stallTimer = time.AfterFunc(o.timeout, o.checkProgress)
	}
	r.element = o.pending.PushBack(r)
	o.next = cmp.Or(o.next, r.element)
	o.wakeSender()
	return r, nil
}

// refuse makes add fail with err from now on.
func (o *outbox) refuse(err error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.refusal = cmp.Or(o.refusal, err)
}

func (o *outbox) wakeSender() {
	select {
	case o.wake <- struct{}{}:
	default:
	}
}

// awaitMessage waits until a message is pending. It returns false if ctx ends first.
func (o *outbox) awaitMessage(ctx context.Context) bool {
	for len(o.snapshot()) == 0 {
		select {
		case <-o.wake:
		case <-ctx.Done():
			return false
		}
	}
	return true
}

// beginSend waits for the next message to send on l. It returns nil when l has ended. The caller must then call endSend.
func (o *outbox) beginSend(l *link) (*Receipt, *goamqp.Message) {
	for l.isOpen() {
		if r, m := o.take(l); r != nil {
			return r, m
		}
		select {
		case <-o.wake:
		case <-l.ctx.Done():
		}
	}
	return nil, nil
}

func (o *outbox) take(l *link) (*Receipt, *goamqp.Message) {
	o.mu.Lock()
	defer o.mu.Unlock()
	for o.next != nil {
		r := o.next.Value.(*Receipt)
		o.next = o.next.Next()
		if !r.inFlight {
			r.inFlight = true
			o.sending = r
			o.link = l
			return r, &r.message.Message
		}
	}
	return nil, nil
}

// endSend records whether the message from beginSend may have been sent in full.
func (o *outbox) endSend(r *Receipt, maybeSent bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.sending = nil
	r.inFlight = maybeSent
	if r.abandoned != nil {
		o.finishLocked(r, r.abandoned)
	}
}

// linkEnded prepares all pending messages to be sent on the next link.
func (o *outbox) linkEnded(cause error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, r := range o.snapshotLocked() {
		r.inDoubt = r.inDoubt || r.inFlight
		r.inFlight = false
		if r.inDoubt && o.sendsOnce {
			o.finishLocked(r, cause)
		}
	}
	o.next = o.pending.Front()
	o.stallReason = cause
}

// countInDoubt returns the number of pending messages that were sent on an earlier link and got no outcome.
func (o *outbox) countInDoubt() int {
	o.mu.Lock()
	defer o.mu.Unlock()
	n := 0
	for _, r := range o.snapshotLocked() {
		if r.inDoubt {
			n++
		}
	}
	return n
}

// resendLater has a message sent again, on the next link or after a pause, because the node has rejected it for lack of a quorum.
func (o *outbox) resendLater(r *Receipt, rejection *Error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	r.inFlight = false
	o.stallReason = rejection
	if o.resendTimer != nil {
		return
	}
	o.resendTimer = time.AfterFunc(min(max(rejection.RetryAfter, minPause), maxPause), func() {
		o.mu.Lock()
		defer o.mu.Unlock()
		o.resendTimer = nil
		o.next = o.pending.Front()
		o.wakeSender()
	})
}

// setStallReason records why no link can be attached, for the error of a message that times out.
func (o *outbox) setStallReason(err error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.stallReason = err
}

// settle completes a message with its outcome. err is nil if it was accepted.
func (o *outbox) settle(r *Receipt, err error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.progress = time.Now()
	o.stallReason = nil
	r.inFlight = false
	o.finishLocked(r, err)
}

// finish completes a message with an error of the client's own.
func (o *outbox) finish(r *Receipt, err error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.finishLocked(r, err)
}

// finishLocked gives a message its result, unless it has one.
func (o *outbox) finishLocked(r *Receipt, err error) {
	if r.element == nil {
		return
	}
	if o.next == r.element {
		o.next = o.next.Next()
	}
	o.pending.Remove(r.element)
	r.element = nil
	if r != o.sending {
		// go-amqp may still be reading the message that is being sent, so that one is left to the garbage collector.
		r.message.recycle()
	}
	r.message = nil
	// Even a rejection answers only the latest attempt.
	if err != nil && (r.inFlight || r.inDoubt) && !errors.Is(err, ErrOutcomeUnknown) {
		err = fmt.Errorf("%w; %w", err, ErrOutcomeUnknown)
	}
	if err != nil && r.isAsync {
		o.failures++
		o.firstFailure = cmp.Or(o.firstFailure, err)
	}
	r.err = err
	close(r.done)
	o.window.Release(r.weight)
}

// failAll completes all pending messages with err. There must be no link.
func (o *outbox) failAll(err error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, r := range o.snapshotLocked() {
		o.finishLocked(r, err)
	}
}

// abandon stops trying to publish a message, because its time is over. The message has its result within twice sendGrace.
func (o *outbox) abandon(r *Receipt, cause error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.abandonLocked(r, cause)
}

func (o *outbox) abandonLocked(r *Receipt, cause error) {
	stallReason := cmp.Or(o.outage(), o.stallReason)
	if stallReason == nil && o.sending != nil {
		stallReason = errNoCredit
	}
	err := cause
	if stallReason != nil && IsTemporary(cause) {
		err = temporary(fmt.Errorf("%w: %w", cause, stallReason))
	}
	if o.sending != r {
		o.finishLocked(r, err)
		return
	}
	// go-amqp is sending the message, or waits for credit and would send it at any later time. Only the end of the link
	// stops that. It makes all other messages in flight be sent again, so a send that is about to end gets time to do so.
	// endSend then knows whether the message has left.
	r.abandoned = err
	time.AfterFunc(sendGrace, func() {
		o.mu.Lock()
		defer o.mu.Unlock()
		if o.sending == r {
			o.link.end(errNoCredit)
			// A write that the node does not read is not interrupted even by that.
			time.AfterFunc(sendGrace, func() { o.finish(r, err) })
		}
	})
}

var errNoCredit = temporary(errors.New("the node takes no messages: the address has no consumer, or the node lacks disk, memory or a quorum"))

// checkProgress abandons the asynchronous messages if there has been no outcome for o.timeout. A bound for each message
// would fail a full window that drains slowly but steadily.
func (o *outbox) checkProgress() {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.pending.Len() == 0 {
		o.stallTimer = nil
		return
	}
	if time.Since(o.progress) >= o.timeout {
		for _, r := range o.snapshotLocked() {
			if r.isAsync {
				o.abandonLocked(r, timeoutError(o.timeout))
				o.asyncTimeoutErr = fmt.Errorf("not sent, because earlier messages have failed: %w", timeoutError(o.timeout))
			}
		}
		o.progress = time.Now()
	}
	o.stallTimer.Reset(o.timeout - time.Since(o.progress))
}

// flush waits for the results of the pending messages, and reports the failures of asynchronous ones since the last flush.
func (o *outbox) flush(ctx context.Context) error {
	for _, r := range o.snapshot() {
		select {
		case <-r.done:
		case <-ctx.Done():
			return waitError(ctx, ErrOutcomeUnknown)
		}
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	err := o.firstFailure
	if o.failures > 1 {
		err = fmt.Errorf("%d messages have failed; the first: %w", o.failures, err)
	}
	o.failures = 0
	o.firstFailure = nil
	o.asyncTimeoutErr = nil
	return err
}

// snapshot returns the pending messages, oldest first.
func (o *outbox) snapshot() []*Receipt {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.snapshotLocked()
}

func (o *outbox) snapshotLocked() []*Receipt {
	receipts := make([]*Receipt, 0, o.pending.Len())
	for e := o.pending.Front(); e != nil; e = e.Next() {
		receipts = append(receipts, e.Value.(*Receipt))
	}
	return receipts
}
