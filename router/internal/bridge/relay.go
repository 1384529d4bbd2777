package bridge

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
)

const (
	// A relay pauses after a refusal (an outcome of the target other than accepted). The pause doubles from minPause to maxPause,
	// until the target accepts a message.
	minPause, maxPause = 100 * time.Millisecond, 3200 * time.Millisecond
	// maxUnsentBytes is how many bytes may wait for the target's credit before the source's session is throttled.
	maxUnsentBytes = 4 << 20
	// blockedAfter is how long the target may give neither credit nor outcomes before the state is Blocked.
	blockedAfter = 5 * time.Second
)

// relay moves messages from a source to a target, and passes the target's outcomes and credit back. One side is this router and
// the other is a broker, depending on the rule's direction. For a forwarding rule, that broker is another Posthouse cluster. A
// relay lives for as long as its links to both sides are attached.
//
// The source gets only as much credit as the target can take now. A window, at most the rule's prefetch, also bounds the
// unsettled messages. For example, the window is 100, 70 messages await the target's outcome, and the target gives a credit of
// 10. The source then gets min(100-70, 10) = 10.
//
// The reader goroutines of both connections call the relay's methods. relay.mu is taken before the locks of the connections and
// the router.
type relay struct {
	cfg   *Config
	spec  *model.Bridge
	stats *stats
	trace trace
	url   string

	forwarder *forwarder // nil except for a forwarding rule

	mu     sync.Mutex
	source *endpoint.Receiver // nil until attached, as is target
	target *endpoint.Sender
	// flowing means that the source may get credit. It is false while the relay is stopping, or while the rule's address has no
	// receiver.
	flowing bool
	credit  int // granted to the source and not yet used
	// A forwarding rule is draining the source's credit, in order to restart from a refused message (a rewind; see order.go).
	draining         bool
	window           int        // bounds credit plus unsettled; see adjustWindowLocked
	unsettled        int        // received, and not yet settled at the source
	queue            []*message // to be sent or sent again, in the order received
	lastSeq          uint64
	deferredOutcomes []deferredOutcome // Outcomes that wait to be sent to the source. Their messages still count in unsettled.
	// parked counts the messages that the target can never accept. They stay unsettled, and return to the source when the
	// connection closes.
	parked int

	notifier notifier

	// unsentBytes is the size of the queued messages that were never sent, not counting streamed messages. While it exceeds
	// maxUnsentBytes, the source's session is throttled.
	unsentBytes int
	throttled   bool

	pause        time.Duration // the length of the last pause; 0 if the target has accepted a message since
	paused       *time.Timer   // nil unless the relay pauses
	lastProgress time.Time     // When the relay was last idle and able to send, or when the target last accepted a message.
	lastRefusal  time.Time     // when the target last gave an outcome other than accepted
	stopped      chan struct{} // Nil until stop is called. Closed once no message waits for an outcome.
	done         bool          // The relay has finished: either relay.stopped is closed, or both connections have ended.
}

// message is a delivery from the source that has not been settled.
type message struct {
	ref endpoint.DeliveryRef
	seq uint64
	// What to send to the target. It holds the message's bytes until message.release.
	out    endpoint.Outgoing
	size   int64 // in bytes; for a streamed message, final only after streamEnded
	queued int   // the message's share of relay.unsentBytes

	// Only for a forwarding rule.
	address  string // at the target
	fullSize uint64 // An upper bound on the size that the target receives, even if the message is streamed.
	stamp    model.Stamp
}

// deferredOutcome is a released or modified outcome that the relay holds back until its next poll, or until it has revoked the
// source's credit. Such an outcome gives the message back to the broker, which redelivers it immediately if credit remains.
// Without the delay, a message whose consumer has just left would bounce until the credit is used up, and exceed the broker's
// delivery limit. A forwarding rule defers its releases too, to keep the order; see order.go.
type deferredOutcome struct {
	ref   endpoint.DeliveryRef
	state amqp.DeliveryState
}

// release frees the message's bytes. The message cannot be resent afterwards.
func (m *message) release() {
	if m.out.Message != nil {
		m.out.Message.Release()
	}
	if m.out.Tap != nil {
		m.out.Tap.Close()
	}
	m.out = endpoint.Outgoing{}
}

func newRelay(b *bridge, url string) *relay {
	r := &relay{cfg: b.cfg, spec: &b.spec, stats: b.stats, url: url, window: 1, lastProgress: time.Now()}
	r.trace = trace{router: b.cfg.Router, spec: &b.spec}
	if b.spec.Rule.Forward {
		r.forwarder = newForwarder(&b.spec, b.cfg.Router.Formation(), b.alias)
		r.window = int(b.spec.Rule.Prefetch)
	}
	return r
}

// hasForeignSource reports whether the source is a broker of an unknown kind. Unlike a Posthouse cluster, such a broker may
// exceed its credit, and may count a released message against a delivery limit.
func (r *relay) hasForeignSource() bool {
	return r.spec.Direction == model.BrokerIn && r.forwarder == nil
}

// adjustWindowLocked grows the window by up to n if the relay is using most of the window. With a foreign source, it grows the
// window only if no message waits at the router for a consumer with credit, and shrinks the window if several messages wait.
//
// Except for a forwarding rule, the window starts at one message, for two reasons:
//   - Giving a message back to a broker may count against the broker's delivery limit, so a relay should prefetch little more
//     than the consumers take.
//   - When a queue is full, RabbitMQ 3 drops the connection without sending outcomes for the messages that it has just stored. If
//     the window started at its maximum, every reconnect would store those messages again.
func (r *relay) adjustWindowLocked(n int) {
	waiting := 0
	if r.hasForeignSource() {
		waiting = r.cfg.Router.Waiting(r.spec)
	}
	// The window is in use if the unsettled messages outnumber the unused credit. A forwarding rule's window always counts as in
	// use, because over a long round trip r.credit still includes the credit for messages that the source has sent, but that have
	// not arrived yet.
	isInUse := r.credit < r.unsettled || r.forwarder != nil
	switch {
	case waiting > 1:
		r.window = max(r.window-1, 1)
	case waiting == 0 && isInUse:
		// The consumers keep up, and the window is in use, so a larger window may raise the throughput.
		r.window = min(r.window+n, int(r.spec.Rule.Prefetch))
	}
}

func (r *relay) attached(l endpoint.Link) {
	r.mu.Lock()
	defer r.mu.Unlock()
	switch l := l.(type) {
	case *endpoint.Receiver:
		r.source = l
	case *endpoint.Sender:
		r.target = l
	}
}

// poll lets messages flow once the address has a receiver, and updates the bridge's State. Both links must be attached. poll
// returns false if the relay must stop, which happens in two cases:
//   - The last receiver has left while the relay has credit or messages.
//   - The source of a forwarding rule reuses message numbers that the target has already seen (forwarder.hasDiverged).
func (r *relay) poll() bool {
	wanted := !r.hasForeignSource() || r.cfg.Router.HasReceiver(r.spec)
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.forwarder.hasDiverged() {
		return false
	}
	r.flowing = wanted
	if !wanted {
		r.lastProgress = time.Now()
		r.stats.setState(NoConsumers, r.url)
		// A relay without credit or messages can stay attached and wait. Any other relay must disconnect, to revoke the credit
		// and return the messages.
		return r.credit+r.unsettled == 0
	}
	if r.forwarder == nil {
		r.sendDeferredOutcomesLocked()
		if r.unsettled >= r.window && r.paused == nil {
			// The window is full, so let it double. A target that accepts only in batches may be waiting for more messages.
			r.adjustWindowLocked(r.window)
		}
	}
	r.advanceLocked(nil)
	// Decide whether the relay is waiting for the target, in which case r.lastProgress ages toward the state Blocked. Unsettled
	// messages normally mean that it is waiting. With a foreign source, they may only be with slow consumers, so they count only
	// once the source has run out of credit too.
	waiting := r.unsettled > 0 && (!r.hasForeignSource() || r.credit == 0)
	if !waiting && r.paused == nil && r.target.Credit() > 0 {
		r.lastProgress = time.Now()
	}
	stalled := time.Since(r.lastProgress) > blockedAfter
	// An inbound message that waits for room in a full backlog gets no outcome, so nothing would tell the operator why the rule
	// has stalled. Record an error here, unless a recent refusal or a parked message already explains the stall.
	unexplained := r.parked == 0 && time.Since(r.lastRefusal) > blockedAfter
	if stalled && unexplained && r.spec.Rule.Mode == model.BrokerIn {
		r.stats.recordError(causeRefused, fmt.Sprintf("the rule waits, because the queues and subscriptions of %q are full, "+
			"or its receivers accept nothing; see `posthouse subscription ls`", r.spec.Rule.Address))
	}
	// A forwarding rule counts as retrying for blockedAfter after each refusal, even when no pause is running. Otherwise its
	// state would switch from Blocked to Active each time that it tries the refused message again.
	isRetrying := r.paused != nil || (r.forwarder != nil && !unexplained)
	refusedRepeatedly := isRetrying && r.pause > minPause
	if r.parked > 0 || refusedRepeatedly || stalled {
		r.stats.setState(Blocked, r.url)
	} else {
		r.stats.setState(Active, r.url)
	}
	return true
}

// stop stops taking messages from the source. The returned channel is closed when no received message still waits for an outcome.
func (r *relay) stop() <-chan struct{} {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.flowing = false
	r.stopped = make(chan struct{})
	if r.spec.Direction == model.BrokerOut {
		// Drain, so that the relay knows when the last message has arrived. A publisher's message must not be in flight when the
		// connection closes.
		r.source.Drain(nil)
	} else {
		r.credit = 0
		r.source.SetCredit(0, nil) // Revoke the credit without a drain, because a drain can crash the channel of RabbitMQ 3.
	}
	r.advanceLocked(nil)
	return r.stopped
}

func (r *relay) sendDeferredOutcomes() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.sendDeferredOutcomesLocked()
}

func (r *relay) sendDeferredOutcomesLocked() {
	source := r.source.Remote().Source
	for _, o := range r.deferredOutcomes {
		// Send released instead of modified if the source has not listed modified among its outcomes (3.5.3). RabbitMQ 3.10 would
		// otherwise close the connection.
		if source != nil && len(source.Outcomes) > 0 && !slices.Contains(source.Outcomes, amqp.OutcomeModified) {
			o.state = amqp.Released{}
		}
		r.source.Settle(o.ref, o.state, nil)
	}
	r.unsettled -= len(r.deferredOutcomes)
	r.deferredOutcomes = nil
}

func (r *relay) drained() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.credit = 0
	r.draining = false
	r.advanceLocked(nil)
}

// close frees the messages that are left when both connections have ended.
func (r *relay) close() {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, m := range r.queue {
		m.release()
	}
	r.queue = nil
	r.done = true
	r.stats.update(func(s *Status) { s.Unsettled = 0 })
}

func (r *relay) received(d *endpoint.Delivery, b *endpoint.Batch) {
	r.mu.Lock()
	defer r.mu.Unlock()
	payload := d.Message.Bytes()
	head, tail, looped := []byte(nil), payload, notLooped
	m := &message{ref: d.Ref, size: int64(len(payload))}
	var invalid *amqp.Error
	if r.forwarder != nil {
		head, tail, looped, invalid = r.forwarder.edit(m, payload, d.Format)
	} else if d.Format == 0 {
		// Only a message in the standard format has annotations, so only such a message can carry the trace that detects loops.
		head, tail, looped = r.trace.forward(payload)
	}
	r.credit = max(r.credit-1, 0) // Stop at 0, because a message may arrive after relay.stop has revoked the credit.
	r.unsettled++
	r.lastSeq++
	m.seq = r.lastSeq
	r.forwarder.observe(&m.stamp)
	if invalid != nil {
		r.refusedLocked(m, amqp.Rejected{Error: invalid}, b)
		r.advanceLocked(b)
		return
	}
	if looped != notLooped {
		r.loopedLocked(m, looped, b)
		r.advanceLocked(b)
		return
	}
	m.out = endpoint.Outgoing{Prefix: head, Format: d.Format, Cookie: m}
	// The relay retains a complete message. A large message is still arriving, so a Tap streams the bytes after the head.
	if d.Stream == nil {
		m.out.Message = d.Message.Retain()
		m.out.Tail = tail
		m.queued = len(payload)
	} else if m.out.Tap = d.Stream.Tap(int64(len(payload)-len(tail)), maxUnsentBytes); m.out.Tap == nil {
		r.settleLocked(m, amqp.Released{}, b) // The source has already aborted the large message.
		r.advanceLocked(b)
		return
	} else {
		d.Stream.SetData(m)
	}
	r.unsentBytes += m.queued
	r.queue = append(r.queue, m)
	r.advanceLocked(b)
}

// streamEnded records the size of a large message. If the source has aborted the message, the send to the target fails or is
// aborted too.
func (r *relay) streamEnded(st *endpoint.Stream) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if m, ok := st.Data().(*message); ok {
		m.size = st.Size()
	}
}

// wake resumes sending after the target has granted credit.
func (r *relay) wake(b *endpoint.Batch) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.advanceLocked(b)
}

// advanceLocked sends the queued messages that the target can take, and passes the target's remaining credit on to the source.
func (r *relay) advanceLocked(b *endpoint.Batch) {
	if r.source == nil || r.target == nil || r.done {
		return
	}
	r.notifier.send(r.target, r.spec, b)
	for len(r.queue) > 0 && r.sendFirstLocked(b) {
	}
	r.finishRewindLocked()
	// Credit limits the number of queued messages, but not their size. To bound the bytes, throttle the source's session while
	// too many bytes wait for the target.
	if full := r.unsentBytes > maxUnsentBytes; full != r.throttled {
		r.throttled = full
		r.source.Session().Throttle(full)
	}
	capacity := int(r.target.Credit())
	// RabbitMQ 3 exceeds its credit if more is granted while deliveries are in flight, so a foreign broker gets new credit only
	// when r.credit is 0.
	mayGrant := r.flowing && r.paused == nil && !r.isRewinding() && (r.credit == 0 || !r.hasForeignSource())
	// An inbound message may wait indefinitely for room in a backlog, holding memory that other users need (G15). So when memory
	// is low, take one message at a time. A rule with the mode waypoint, which passes an address's messages through the broker
	// and back, is exempt, because its messages wait only for consumers.
	if r.spec.Rule.Mode == model.BrokerIn && r.isShortOfMemory() {
		// Allow one unsettled message in addition to the parked messages.
		capacity = min(capacity, 1+r.parked-r.unsettled)
	}
	// Grant no more than the window has room for, and no more than the target can take after the queued messages.
	if n := min(r.window-r.unsettled, capacity-len(r.queue)) - r.credit; n > 0 && mayGrant {
		r.credit += n
		r.source.Grant(uint32(n), b)
	}
	r.stats.update(func(s *Status) { s.Unsettled = r.unsettled })
	// Deferred outcomes and parked messages need no answer from the target, so they do not delay a stop.
	awaitsOutcomes := r.unsettled != len(r.deferredOutcomes)+r.parked
	if r.stopped != nil && r.credit == 0 && !awaitsOutcomes {
		r.done = true
		close(r.stopped)
	}
}

func (r *relay) isShortOfMemory() bool {
	budget := r.cfg.Limits.Budget
	return budget.Used() >= budget.Limit()/2
}

// sendFirstLocked sends or settles the first message of the queue. It returns false if the message must wait.
func (r *relay) sendFirstLocked(b *endpoint.Batch) bool {
	m := r.queue[0]
	err := endpoint.ErrNoCredit // a pause counts as a lack of credit
	if limit := r.target.MaxMessageSize(); limit != 0 && m.fullSize > limit {
		// Check the size here, because Send does not know the size of a streamed message.
		err = endpoint.ErrTooLarge
	} else if r.paused == nil && !r.isRewinding() {
		_, err = r.target.Send(&m.out, b)
	}
	// A relay that is stopping or rewinding does not wait for the target, and releases the message below.
	cannotSendNow := errors.Is(err, endpoint.ErrNoCredit) || errors.Is(err, endpoint.ErrClosed)
	if r.stopped == nil && !r.isRewinding() && cannotSendNow {
		return false
	}
	r.queue[0] = nil
	r.queue = r.queue[1:]
	r.unsentBytes -= m.queued
	m.queued = 0
	switch {
	case errors.Is(err, endpoint.ErrTooLarge):
		// The target can never accept the message, so treat the message as rejected.
		r.refusedLocked(m, amqp.Rejected{Error: amqp.Errorf(amqp.ErrCondMessageSizeExceeded,
			"the message exceeds the max-message-size of %d bytes", r.target.MaxMessageSize())}, b)
	case err != nil:
		r.settleLocked(m, amqp.Released{}, b)
	case !r.hasForeignSource() || m.out.Tap != nil || r.isShortOfMemory():
		// The message is sent, so free its bytes. The relay keeps the bytes only for a foreign source, so that it can retry a
		// refused message itself, without using up the broker's delivery limit. Even then it does not keep a streamed message, or
		// any message while memory is low.
		m.release()
	}
	return true
}

func (r *relay) completed(o *endpoint.Outcome, b *endpoint.Batch) {
	r.mu.Lock()
	defer r.mu.Unlock()
	m, isMessage := o.Cookie.(*message)
	if !isMessage {
		r.notifier.completed(o.State)
		return
	}
	_, accepted := o.State.(amqp.Accepted)
	discarded := r.forwarder != nil && wire.IsDiscarded(o.State)
	switch {
	case accepted || discarded:
		r.pause = 0
		r.lastProgress = time.Now()
		r.adjustWindowLocked(1)
		r.stats.update(func(s *Status) {
			s.Accepted++
			s.Bytes += uint64(m.size)
		})
		if discarded {
			r.stats.recordDiscard(m.address)
		}
		r.settleLocked(m, amqp.Accepted{}, b)
	case o.Lost && o.State == nil && !o.Sent:
		// The message was never sent to the target, so release it, which does not count as a delivery.
		r.settleLocked(m, amqp.Released{}, b)
	case o.Lost && o.State == nil:
		// The link was lost after sending, so the target may have the message. Leave the message unsettled. When the source's
		// connection closes, the source redelivers the message with a higher delivery-count.
		m.release()
		if o.Aborted {
			r.unsettled-- // the source has aborted the delivery, which implies settlement
		}
	default:
		r.refusedLocked(m, o.State, b)
	}
	r.advanceLocked(b)
}

func (r *relay) refusedLocked(m *message, state amqp.DeliveryState, b *endpoint.Batch) {
	var d decision
	if r.forwarder != nil {
		d = r.forwarder.decide(m, state)
		r.flowing = r.flowing && !r.forwarder.diverged
	} else {
		d = decide(r.spec, state)
	}
	r.lastRefusal = time.Now()
	r.stats.update(func(s *Status) { s.Refused++ })
	if d.problem != "" {
		r.stats.recordError(causeRefused, d.problem)
	}
	if d.pause && r.spec.Direction == model.BrokerOut && r.spec.Rule.Direct() {
		// This rule takes messages straight from publishers, and competes for them with the other consumers of the address.
		// Shrink the window, so that the messages go to other brokers while this broker refuses them.
		r.window = 1
	}
	// Refusals during a pause do not extend the pause, because those messages were already in flight.
	if d.pause && r.paused == nil {
		r.pause = min(max(2*r.pause, minPause), maxPause)
		r.paused = time.AfterFunc(r.pause, func() {
			r.mu.Lock()
			defer r.mu.Unlock()
			r.paused = nil
			r.advanceLocked(nil)
		})
	}
	if d.park {
		m.release()
		r.parked++
		return
	}
	if d.resend && m.out.Message != nil {
		// Requeue the message at its original position, ahead of the messages that were received later.
		i, _ := slices.BinarySearchFunc(r.queue, m.seq, func(x *message, seq uint64) int { return cmp.Compare(x.seq, seq) })
		r.queue = slices.Insert(r.queue, i, m)
		return
	}
	if d.resend && r.trace.isRabbitMQ && r.spec.Direction == model.BrokerIn {
		// The relay has not kept the message's bytes, because the message was streamed or memory was low. Only the broker can
		// resend the message.
		r.stats.warn("a message that cannot be stored now goes back to RabbitMQ, where a quorum queue discards it after 20 " +
			"attempts by default; give that queue a policy with delivery-limit -1")
	}
	r.settleLocked(m, d.outcome, b)
}

func (r *relay) settleLocked(m *message, state amqp.DeliveryState, b *endpoint.Batch) {
	m.release()
	switch state.(type) {
	case amqp.Released, amqp.Modified:
		if r.forwarder != nil {
			r.rewindLocked(m, b)
			return
		}
		if r.hasForeignSource() {
			// The broker would redeliver the message immediately; see deferredOutcome.
			r.deferredOutcomes = append(r.deferredOutcomes, deferredOutcome{m.ref, state})
			return
		}
	}
	if r.forwarder != nil {
		r.forwarder.chains.remove(m)
	}
	r.unsettled--
	r.source.Settle(m.ref, state, b)
}

// loopedLocked handles a message that has come around in a loop, and must not be forwarded again.
func (r *relay) loopedLocked(m *message, kind loop, b *endpoint.Batch) {
	r.stats.update(func(s *Status) { s.Looped++ })
	if kind == echo {
		// The target has already had the message, so the source may discard this copy.
		r.settleLocked(m, amqp.Accepted{}, b)
		return
	}
	err := amqp.Errorf(amqp.ErrCondNotAllowed, "a message of %q has returned to the rule %q, which has forwarded it before; "+
		"remove the rule or the broker's binding that brings it back", r.spec.Rule.Address, r.spec.Rule.Name)
	err.Info = map[amqp.Symbol]any{"reason": reasonLoop}
	r.stats.recordError(causeLoop, err.Description)
	switch {
	case r.spec.Direction == model.BrokerIn:
		// The broker holds the only copy of the message, so park the message by leaving it unsettled. The broker might discard a
		// rejected message, and would resend a released message.
		r.parked++
	case r.spec.Rule.Queue:
		r.settleLocked(m, amqp.Modified{UndeliverableHere: true}, b) // The queue's other consumers can still get it.
	default:
		r.settleLocked(m, amqp.Rejected{Error: err}, b)
	}
}
