package subscriber

import (
	"math"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/buffer"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
)

// This file decides whether a subscriber's copy of a message is sent, buffered or dropped. That depends on three things:
//   - A message is either accepted on enqueue (Delivery.OnEnqueue) or end to end. In the first case, the default for topics, the
//     publisher gets "accepted" as soon as a copy is queued. In the second, the publisher's outcome comes from the receivers.
//   - A subscriber is active for about a second after its client has taken or settled a message, and is otherwise idle.
//   - Pacing slows a publisher to the speed of the fastest active subscriber. A buffered copy is paced while it holds a unit of
//     its publisher's credit. Any other buffered copy counts against the buffer's limits, which are called the window.

// Options describes a client's receiver.
type Options struct {
	// Source is the link's effective source terminus.
	Source *amqp.Source
	// Selector may be nil. The client does not count as a receiver of a message that the selector does not match.
	Selector *selector.Selector
	// NoLocal, unless 0, is the number of a connection (delivery.Envelope.Conn). Messages published on that connection are
	// filtered out as if by Selector.
	NoLocal uint64
	// UnsettledBound limits the unsettled deliveries that one user has on the links of one edge. It may be nil.
	UnsettledBound *store.UnsettledBound
	// Calls counts the requests and replies of the client's connection. It may be nil.
	Calls *delivery.CallCounter
}

// Subscriber is the link to one non-durable receiver, and the copies that wait for that link. Its methods are safe for concurrent
// use.
type Subscriber struct {
	Link *endpoint.Sender

	set      *Set
	opts     Options
	mode     amqp.SenderSettleMode
	wildcard bool // the client has subscribed to a pattern, so each copy names its address
	// exemptFromPacing is set if the client's pattern begins with a wildcard. A copy that waits for this client then does not
	// hold the publisher's credit, and sending the client a copy does not mark the message as taken.
	exemptFromPacing bool
	takesBundles     bool
	activity         Activity

	mu           sync.Mutex
	membership   // set by Group.Add
	buffer       buffer.Buffer
	writer       delivery.Writer
	slow         slowStreams
	gap          gap
	dropped      uint64 // all copies dropped so far, whether or not reported to the client
	unsettled    int    // copies sent and without an outcome
	sinceOutcome int    // unsettled copies sent since the client's last outcome; compared with maxPrefetch
	redelivers   bool   // copies that the client gives back are sent again (EnableRedelivery)
	readsLarge   bool   // the link may still be writing a large message
	watched      bool   // the subscriber is in Set.watched
	closed       bool
}

// New returns the subscriber of a link. The caller must call Flush when the link gets credit, Outcome for each outcome, and Close
// when the link is gone.
func (set *Set) New(link *endpoint.Sender, opts Options) *Subscriber {
	s := &Subscriber{
		Link: link, set: set, opts: opts, mode: link.Remote().SndSettleMode,
		wildcard: model.IsPattern(opts.Source.Address), exemptFromPacing: model.BeginsWithWildcard(opts.Source.Address),
		writer: delivery.Writer{Link: link, Metrics: set.Metrics},
	}
	s.takesBundles = takesBundles(s)
	s.buffer.Config = buffer.Config{Window: set.Window, Memory: set.Memory.Of(link.Conn().Budget()), Dropped: s.drop}
	return s
}

// offer sends, buffers or drops a copy of a topic's message. The caller holds a reference to d's bytes (Delivery.Retain), and has
// already checked Options.Selector and Options.NoLocal.
func (s *Subscriber) offer(d *delivery.Delivery, b *endpoint.Batch) {
	if s.wildcard {
		d.Content.AddAddress(d.Address)
	}
	if !d.OnEnqueue {
		d.AddPart()
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	c := s.buffer.NewCopy(d)
	switch {
	case s.closed:
		finish(d, delivery.Released, nil, b)
	case d.IsStream() && s.writer.IsStalled():
		s.drop(d, 1, delivery.DropTime, b)
	case s.buffer.Len() == 0 && s.buffer.Memory.MayHold(d.Content.Buffer()) && s.sendOwnLocked(&c, b):
		// Sent at once, because no earlier copy was waiting and the client's user has memory for the copy.
		s.buffer.EndStall()
	default:
		s.enqueueLocked(c, b)
	}
}

func (s *Subscriber) enqueueLocked(c buffer.Copy, b *endpoint.Batch) {
	if s.buffer.NeedsSweep() {
		s.sweepLocked(time.Now(), b)
	}
	d := c.Delivery
	active := s.set.IsActive(&s.activity)
	// The rules for idle subscribers below apply only to messages that are accepted on enqueue. Taking an end-to-end message does
	// not make a subscriber active, so a client that consumes such messages can look inactive while it is busy.
	idle := !active && d.OnEnqueue
	switch {
	case idle && s.buffer.Memory.UnderPressure():
		// An idle subscriber stops buffering early, which leaves the memory to active subscribers.
		s.drop(d, int(c.Messages), delivery.DropMemory, b)
	case idle && d.IsStream() && !s.buffer.IsMoving(time.Now()):
		// The client has taken nothing for Window.Timeout, so drop the stream (a message that is still arriving) at once. In the
		// buffer, the stream would block its publisher until the timeout had passed again.
		s.drop(d, 1, delivery.DropTime, b)
	default:
		c.Paced = active && !s.exemptFromPacing
		c.Expires = !d.OnEnqueue || d.IsStream()
		s.buffer.Add(c, idle, b)
		s.watchLocked()
	}
}

// Flush sends buffered copies while the link has credit.
func (s *Subscriber) Flush(b *endpoint.Batch) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.flushLocked(b)
}

// unpaceWindowDivisor lets publishers run ahead of a subscriber by at most half of the buffer's window.
//
// As the client consumes, the oldest paced copies are unpaced: the publisher gets their credit back, and they count against the
// window instead. Only half of the window is filled in this way. The other half is reserved for copies that stop being paced
// because another subscriber has taken the message first, and that are dropped if the window has no room. Even the fastest
// subscriber needs that reserve: a slower subscriber whose selector skips most messages can reach a message first.
const unpaceWindowDivisor = 2

func (s *Subscriber) flushLocked(b *endpoint.Batch) {
	for s.buffer.Len() > 0 {
		c := s.buffer.Copies()[0]
		before := c.Messages
		if !s.sendOwnLocked(&c, b) {
			if c.Messages < before {
				s.buffer.ReplaceFirst(c)
			}
			return
		}
		s.buffer.Remove(0, b)
		// Sending the copy has freed room in the window, so a paced copy can be unpaced. Normally Subscriber.Outcome does that,
		// but a copy that is sent settled gets no outcome.
		if !c.Paced && s.presettles(c.Delivery) {
			s.buffer.UnpaceOldest(unpaceWindowDivisor, b)
		}
	}
}

func (s *Subscriber) sweepLocked(now time.Time, b *endpoint.Batch) {
	var rules buffer.Rules
	if !s.set.IsActive(&s.activity) {
		rules = buffer.Rules{Idle: true, UnpaceUpTo: math.MaxUint64}
	}
	s.buffer.Sweep(now, rules, b)
}

func (s *Subscriber) watchLocked() {
	if !s.watched {
		s.watched = true
		s.set.watched.Add(s)
	}
}

// tick drops the copies that have waited too long, and retries the others. The subscriber leaves Set.watched once it has no
// buffered copy and is not writing a large message.
func (s *Subscriber) tick(now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.readsLarge {
		s.checkLargeLocked(now)
	}
	s.sweepLocked(now, nil)
	s.flushLocked(nil) // Retry the copies that waited for memory, because nothing signals when memory becomes free.
	s.buffer.Shrink()
	if s.buffer.Len() == 0 && !s.readsLarge {
		s.watched = false
		s.set.watched.Remove(s)
	}
}

// Close releases the buffered copies because the link is gone. Outcomes may still follow.
func (s *Subscriber) Close(b *endpoint.Batch) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.closed = true
	for s.buffer.Len() > 0 {
		finish(s.buffer.Copies()[0].Delivery, delivery.Released, nil, b)
		s.buffer.Remove(0, b)
	}
	s.buffer.Shrink()
}

// finish reports a copy's result to d, whose outcome depends on the results of its copies. It does nothing if d is accepted on
// enqueue, because the outcome then does not wait for the copies.
func finish(d *delivery.Delivery, kind delivery.Kind, err *amqp.Error, b *endpoint.Batch) {
	if !d.OnEnqueue {
		d.Finish(kind, err, b)
	}
}

func (s *Subscriber) drop(d *delivery.Delivery, messages int, cause delivery.Cause, b *endpoint.Batch) {
	s.countUnsent(d, messages, cause)
	finish(d, delivery.Released, nil, b)
}

// countUnsent counts dropped messages of d, for the metrics and the client's gap report. The messages count as certainly lost
// only if d is accepted on enqueue. Otherwise the publisher may still get an outcome that makes it resend d.
func (s *Subscriber) countUnsent(d *delivery.Delivery, messages int, cause delivery.Cause) {
	if d.Balancer() != nil {
		// An anycast message goes to another consumer or back to the publisher, so there is no gap.
		s.set.Metrics.Dropped(cause, 1)
		return
	}
	s.countDropped(cause, messages)
	if d.OnEnqueue {
		s.gap.knownLost += uint64(messages)
	}
}

func (s *Subscriber) countDropped(cause delivery.Cause, copies int) {
	s.addToGapLocked(cause, uint64(copies))
	s.set.Metrics.Dropped(cause, copies)
}

// touchLocked records that the client has taken or settled a message.
func (s *Subscriber) touchLocked() {
	s.set.Touch(&s.activity)
	if s.group != nil {
		s.set.Touch(&s.group.activity)
	}
}

// IsActive reports whether the client has recently taken, read or settled a message.
func (s *Subscriber) IsActive() bool { return s.set.IsActive(&s.activity) }

// Status is a snapshot of a subscriber.
type Status struct {
	Waiting int    // copies that wait for credit
	Dropped uint64 // copies dropped so far
	// StalledSince is the time since which copies have been waiting and none has been sent, or zero.
	StalledSince time.Time
	// TooManyUnsettled reports that nothing is sent until the client settles a delivery.
	TooManyUnsettled bool
}

// Status returns a snapshot of the subscriber.
func (s *Subscriber) Status() Status {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.countGroupDropsLocked()
	return Status{
		Waiting: s.buffer.Messages(), Dropped: s.dropped, StalledSince: s.buffer.StalledSince(), TooManyUnsettled: s.tooManyUnsettledLocked(),
	}
}
