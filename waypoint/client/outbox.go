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

// Receipt is a future for the outcome of a message that was passed to [Publisher.PublishAsync]. It is safe for concurrent use.
type Receipt struct {
	outbox *outbox
	done   chan struct{}
	err    error // set before done is closed

	// The fields below are the message's state in the outbox. outbox.mu guards them.
	message  *outgoing
	repeat   repeat
	element  *list.Element // in outbox.pending; nil once the message has its result
	weight   int64         // the message's share of outbox.window
	isAsync  bool
	inFlight bool // sent on the current link, with no outcome yet
	inDoubt  bool // sent on an earlier link that ended before the outcome arrived
	// abandoned is set if the client stops trying, for example after a timeout, while go-amqp is still sending the message.
	// endSend then fails the message with this error.
	abandoned error
}

// Done returns a channel that is closed when the message has its outcome, or has failed.
func (r *Receipt) Done() <-chan struct{} { return r.done }

// Wait waits for the outcome, and returns what [Publisher.Publish] would return. If ctx ends first, Wait returns ctx's error, but
// the publish is not canceled.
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
	// sendGrace is how long go-amqp may continue to send a message that has timed out or was canceled. After that time, the link
	// is ended to interrupt the send.
	sendGrace = 100 * time.Millisecond
)

// outbox holds a publisher's messages, so that they can be resent on a new link. A message stays until it has a result: either
// the node's outcome, or the error with which the client has stopped trying.
//
// Invariants:
//   - Each message gets exactly one result, and then leaves pending and the window.
//   - A failure matches ErrOutcomeUnknown if any attempt to send the message may have reached the node and got no outcome.
//   - On each link, messages are sent in the order of pending.
type outbox struct {
	address string
	timeout time.Duration
	outage  func() error // returns why the client has no connection, or nil
	// sendsOnce makes a message fail instead of being resent, if it may have reached the node. Client.Request needs this: direct
	// messages are not deduplicated, so a responder could process a resent request twice.
	sendsOnce bool
	repeats   *repeats // nil unless messages with a repeated ID need numbers

	// window limits both the number and the bytes of the pending messages. A message weighs its size, but at least minWeight. By
	// default, minWeight is 64 MiB / 1,000 = 67,108 bytes, so the window holds 1,000 small messages, or 63 messages of 1 MiB.
	window    *semaphore.Weighted
	minWeight int64
	maxWeight int64
	wake      chan struct{} // wakes the sending goroutine when there may be a message to send

	mu      sync.Mutex
	pending list.List     // of *Receipt, oldest first
	next    *list.Element // next is where outbox.take resumes its search for a message to send on the current link.
	sending *Receipt      // the message that go-amqp is sending on outbox.link, or nil
	link    *link
	refusal error // if set, outbox.add fails with this error

	resendTimer *time.Timer // set while messages rejected for lack of a quorum wait to be resent
	stallTimer  *time.Timer // runs checkProgress; set while there may be pending messages
	progress    time.Time   // the time of the last outcome, or when pending last became non-empty
	stallReason error       // the latest reason for a lack of progress, or nil

	failures     int // the number of asynchronous messages that have failed since the last flush
	firstFailure error
	// asyncTimeoutErr makes the next PublishAsync fail after earlier asynchronous messages have timed out. Otherwise a loop that
	// publishes in order would continue without noticing that those messages are missing. The field is cleared once outbox.add or
	// outbox.flush has reported the timeout.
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

// capacity returns the largest number of messages that the window can hold.
func (o *outbox) capacity() int { return int(o.maxWeight / o.minWeight) }

// add takes ownership of m and appends it, blocking while the window is full. A synchronous caller that stops waiting for the
// result must call abandon.
func (o *outbox) add(ctx context.Context, m *outgoing, isAsync bool) (*Receipt, error) {
	size := len(m.verbatim)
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
	r.repeat = o.repeats.assign(m, o.address)
	r.element = o.pending.PushBack(r)
	o.next = cmp.Or(o.next, r.element)
	o.wakeSender()
	return r, nil
}

// refuse makes all later calls of add fail with err.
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

// beginSend waits for the next message to send on l, or returns nil when l has ended. After sending the message, the caller must
// call endSend.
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

// endSend ends the send that beginSend has started. maybeSent says whether the whole message may have reached the node.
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

// resendLater schedules the resend of a message that the node has rejected for lack of a quorum. The message is resent on the
// next link, or after a backoff.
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

// settle completes a message with the node's outcome. err is nil if the message was accepted.
func (o *outbox) settle(r *Receipt, err error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.progress = time.Now()
	o.stallReason = nil
	r.inFlight = false
	o.finishLocked(r, err)
}

// finish completes a message with an error that arose in the client.
func (o *outbox) finish(r *Receipt, err error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.finishLocked(r, err)
}

// finishLocked gives a message its result, unless the message already has a result.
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
		// Recycle the buffer only if go-amqp is no longer reading it. Otherwise leave it to the garbage collector.
		r.message.recycle()
	}
	r.message = nil
	// Add ErrOutcomeUnknown if any attempt to send the message got no outcome. This applies even if the node has rejected the
	// latest attempt, because an earlier attempt may have been stored.
	if err != nil && (r.inFlight || r.inDoubt) && !errors.Is(err, ErrOutcomeUnknown) {
		err = fmt.Errorf("%w; %w", err, ErrOutcomeUnknown)
	}
	o.repeats.finish(r.repeat, err)
	if err != nil && r.isAsync {
		o.failures++
		o.firstFailure = cmp.Or(o.firstFailure, err)
	}
	r.err = err
	close(r.done)
	o.window.Release(r.weight)
}

// failAll completes all pending messages with err. No link may be sending at the time.
func (o *outbox) failAll(err error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, r := range o.snapshotLocked() {
		o.finishLocked(r, err)
	}
	// A running timer would keep a closed publisher in memory, and with it a buffer as large as the largest message.
	if o.stallTimer != nil {
		o.stallTimer.Stop()
		o.stallTimer = nil
	}
}

// abandon stops trying to publish a message, for example after a timeout. The message has its result within twice sendGrace.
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
	// go-amqp has the message, and may be waiting for credit to send it. Only ending the link can stop the send, but that forces
	// a resend of all other messages in flight. So first give the send sendGrace to complete. Either way, leave it to endSend to
	// fail the message, because only endSend knows whether the message may have been sent.
	r.abandoned = err
	time.AfterFunc(sendGrace, func() {
		o.mu.Lock()
		defer o.mu.Unlock()
		if o.sending == r {
			o.link.end(errNoCredit)
			// If the node is not reading from the connection, even ending the link does not interrupt go-amqp's write, and
			// endSend is not called. So fail the message after another sendGrace in any case.
			time.AfterFunc(sendGrace, func() { o.finish(r, err) })
		}
	})
}

var errNoCredit = temporary(errors.New("the node takes no messages: the address has no consumer, or the node lacks disk, memory or a quorum"))

// checkProgress abandons all asynchronous messages if no outcome at all has arrived for o.timeout. There is no timeout per
// message, because a message at the end of a full window could exceed such a timeout even while the node is making slow but
// steady progress.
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

// flush waits for the results of the pending messages, and reports the asynchronous messages that have failed since the last
// flush.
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
