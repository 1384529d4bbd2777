package endpoint

import (
	"math"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/queue"
)

// A Sender is a [Link] on which this side sends and the peer receives.
type Sender struct {
	link

	count      uint32 // delivery-count (2.6.7); advances when a delivery is completely written
	credit     uint32 // link credit; includes the credit that the queued deliveries will use
	flows      uint32 // number of flows received; wraps
	draining   bool   // the peer requested a drain
	drained    bool   // Drained was called; send the drain response when the queue is empty
	drainReply bool   // the next flow is the drain response
	available  uint32
	properties map[amqp.Symbol]any // sent with the next flow

	// queue holds the deliveries that are not completely written, in order. Only the first can be partly written.
	queue         queue.FIFO[*outDelivery]
	queuedBytes   int64
	unsettled     list[outDelivery, *outDelivery]
	nextTag       uint32
	tagScratch    [4]byte // avoids a heap allocation for each delivery's tag
	framesWritten uint64
	priority      Priority
	ready         bool // in the writer's queue of senders that have a transfer (sendQueue.ready)
	blocked       bool // waiting for the peer's session window, in Session.blocked

	// oldestSince is when unsettled.first became the oldest unsettled delivery, as an offset from clockStart.
	oldestSince time.Duration

	receivedProperties map[amqp.Symbol]any // the latest properties in the peer's flows; owned by the reader

	creditEventQueued atomic.Bool // a call of Handler.Credit is queued
	capacity          queueCapacity
}

// Accept completes the peer's attach with response, usually derived from AttachResponse. It returns false if the link
// is not pending or is ending. The peer may already have granted credit, so check Credit afterwards.
func (s *Sender) Accept(response amqp.Attach) bool {
	c := s.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	return s.acceptLocked(response)
}

// SetPriority sets the sender's priority relative to the connection's other senders. The default is PriorityNormal.
// Call it before the first Send.
func (s *Sender) SetPriority(p Priority) {
	c := s.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	s.priority = min(max(p, PriorityLow), PriorityHigh)
}

// Credit returns the number of deliveries that Send would accept now, although large messages can fill the queue sooner. The
// result is 0 if the link has no credit, the send queue is full (see Config.SendQueue), or the link has ended.
func (s *Sender) Credit() uint32 {
	c := s.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	return s.creditLocked()
}

// Requested returns the link credit that the peer has granted. Unlike Credit, the result does not depend on whether the link can
// send.
func (s *Sender) Requested() uint32 {
	c := s.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	return s.credit
}

// canSendNewLocked reports whether the link may send new deliveries. Both sides must have attached, and the peer's attach must
// not have the flag incomplete-unsettled, which forbids new deliveries (2.7.3).
func (s *Sender) canSendNewLocked() bool {
	return s.remote != nil && !s.pending && !s.remote.IncompleteUnsettled
}

// Draining reports whether the peer has requested a drain (2.6.7). The application should then send the available messages and
// call Drained.
func (s *Sender) Draining() bool {
	c := s.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	return s.draining
}

// Drained completes a drain by returning the unused credit once the queued deliveries are written. The application must call
// Drained when there is nothing more to send.
//
// Drained does nothing if the peer is not draining. It also does nothing if the application stopped sending because the send
// queue was full while credit remained, since the application may then have more messages. In that case Handler.Credit is called
// when the queue has room, with Draining still true.
func (s *Sender) Drained(b *Batch) {
	c := s.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	s.drainedLocked(b)
}

// Flows returns the number of flows that the peer has sent for this link, for use with DrainedAt. The count wraps around.
func (s *Sender) Flows() uint32 {
	c := s.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	return s.flows
}

// DrainedAt is like Drained, for an application that answers a drain asynchronously. Call Flows before reading the credit, and
// pass that count here. If another flow has arrived since, DrainedAt does nothing, because that flow may begin a new drain.
// Handler.Credit reports the new flow.
func (s *Sender) DrainedAt(flows uint32, b *Batch) {
	c := s.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	if flows == s.flows {
		s.drainedLocked(b)
	}
}

func (s *Sender) drainedLocked(b *Batch) {
	if !s.draining || !s.usableLocked() || (s.capacity.exhausted() && s.peerCreditLocked() > 0) {
		return
	}
	s.drained = true
	s.markDirtyLocked()
	s.Conn().signalWriterLocked(b)
}

// SetAvailable sets the number of messages waiting for credit, which the next flow reports to the peer (2.6.7).
func (s *Sender) SetAvailable(n uint32) {
	c := s.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	s.available = n
}

// SetFlowProperties sends the peer a flow with the given properties (2.7.4), after any delivery that is partly written. If
// SetFlowProperties is called again before the flow is written, only the last properties are sent. Properties that exceed the
// peer's frame size are omitted. The caller must not modify the map afterwards.
func (s *Sender) SetFlowProperties(properties map[amqp.Symbol]any, b *Batch) {
	c := s.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	if !s.usableLocked() {
		return
	}
	s.properties = properties
	s.needFlow = true
	s.markDirtyLocked()
	c.signalWriterLocked(b)
}

// ReceivedFlowProperties returns the properties that the peer sent in the flows that caused the current call of Handler.Credit,
// or nil. If several flows had properties, the latest flow wins. Call ReceivedFlowProperties only within Handler.Credit.
func (s *Sender) ReceivedFlowProperties() map[amqp.Symbol]any { return s.receivedProperties }

// Queued returns the number of deliveries that are not completely written, and their unwritten payload bytes. These deliveries
// may be waiting for the socket, the session window, or credit that the peer revoked.
func (s *Sender) Queued() (deliveries int, bytes int64) {
	c := s.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	return s.queue.Len(), s.queuedBytes
}

// Outstanding returns the number of deliveries that are queued or unsettled.
func (s *Sender) Outstanding() int {
	c := s.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	n := s.queue.Len() + s.unsettled.n
	if s.withinDeliveryLocked() && !s.queue.Front().settled {
		n-- // a partly written delivery is both queued and unsettled
	}
	return n
}

// MaxMessageSize returns the peer's max-message-size in bytes. Zero means no limit, or that the peer's attach has not
// arrived.
func (s *Sender) MaxMessageSize() uint64 {
	c := s.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	if s.remote == nil {
		return 0
	}
	return s.remote.MaxMessageSize
}

// presettleLocked reports whether a delivery is sent settled. requested is the application's choice (Outgoing.Settled), which
// applies only if the link's snd-settle-mode is mixed.
func (s *Sender) presettleLocked(requested bool) bool {
	switch s.local.SndSettleMode {
	case amqp.SenderSettled:
		return true
	case amqp.SenderUnsettled:
		return false
	}
	return requested
}

// Send queues a delivery and returns a reference to the delivery. Send retains o.Message, takes ownership of o.Tap and copies the
// other byte slices, so the caller may reuse o. A small delivery may bypass the queue, and then counts as written immediately
// (sender_encode.go). If such a delivery is pre-settled, the reference is zero.
//
// The error is [ErrNoCredit], [ErrClosed], [ErrTooLarge], [ErrAborted] or [ErrInvalidTag]. After an error nothing is queued, the
// caller still owns o.Tap, and no Outcome follows.
func (s *Sender) Send(o *Outgoing, b *Batch) (SendRef, error) {
	if len(o.Tag) > amqp.MaxTagSize {
		return SendRef{}, ErrInvalidTag
	}
	c := s.session.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	return s.sendLocked(o, b)
}

// SendSettled is like Send for several pre-settled deliveries, whose payloads are slices of m. It stops at the first error, and
// returns the number of deliveries queued.
func (s *Sender) SendSettled(m *Message, payloads [][]byte, b *Batch) (sent int) {
	c := s.session.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	o := Outgoing{Message: m, Settled: true}
	for i, payload := range payloads {
		o.Tail = payload
		if _, err := s.sendLocked(&o, b); err != nil {
			return i
		}
	}
	return len(payloads)
}

func (s *Sender) sendLocked(o *Outgoing, b *Batch) (SendRef, error) {
	c := s.session.conn
	switch {
	case !s.usableLocked():
		return SendRef{}, ErrClosed
	case uint32(s.queue.Len()) >= s.credit || !s.canSendNewLocked():
		return SendRef{}, ErrNoCredit
	case s.fullLocked():
		s.capacity.refused = true
		return SendRef{}, ErrNoCredit
	}
	size := len(o.Prefix) + len(o.Tail)
	if maxSize := s.remote.MaxMessageSize; maxSize != 0 &&
		(uint64(size) > maxSize || (o.Tap != nil && uint64(size)+uint64(o.Tap.size()) > maxSize)) {
		return SendRef{}, ErrTooLarge
	}
	if s.canEncodeLocked(o, size) {
		ref := s.encodeLocked(o, size)
		c.signalWriterLocked(b)
		return ref, nil
	}
	d := c.newOutLocked()
	if o.Tap != nil {
		ok, unblocked := o.Tap.bind(d)
		if !ok {
			c.releaseOutLocked(d)
			return SendRef{}, ErrAborted
		}
		if unblocked {
			c.out.unblocked = append(c.out.unblocked, o.Tap.stream.source)
			c.signalWriterLocked(b)
		}
		// Count only the prefix as queued, because the rest of the payload stays in the Stream that o.Tap reads.
		size = len(o.Prefix)
	}
	s.adoptLocked(d, o)
	d.takePayloadLocked(o)
	if o.Tag != nil {
		d.tagLen = copy(d.tag[:], o.Tag)
	} else {
		d.tagLen = len(s.appendNextTagLocked(d.tag[:0]))
	}
	s.capacity.consume()
	s.queue.Push(d)
	s.queuedBytes += int64(size)
	c.out.queued++
	c.out.queuedBytes += int64(size)
	s.scheduleLocked()
	if s.ready {
		c.signalWriterLocked(b)
	}
	return SendRef{d, d.gen}, nil
}

// Settle settles a delivery that was sent with Outgoing.HoldSettle, after the peer has sent an outcome without settling. No
// further Outcome follows. Settle returns false if ref is stale (the delivery has ended) or the link has ended.
func (s *Sender) Settle(ref SendRef, state amqp.DeliveryState, b *Batch) bool {
	c := s.session.conn
	d := ref.d
	if d == nil || d.conn != c {
		return false
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if d.gen != ref.gen || d.sender != s || !d.started || d.settled || s.detachSent || s.session.endingLocked() || c.closing.sent {
		return false
	}
	s.settleLocked(d, state)
	c.signalWriterLocked(b)
	return true
}

// Abort withdraws a delivery that is not completely written. A partly written delivery is aborted (2.6.14), and the peer never
// sees a delivery that has not started. If the delivery is unsettled or was sent with Outgoing.Track, the Handler gets an Outcome
// with Lost and Aborted set. Abort returns false if the delivery is already written or aborted, ref is stale, or the link has
// ended.
func (s *Sender) Abort(ref SendRef) bool {
	c := s.session.conn
	d := ref.d
	if d == nil || d.conn != c {
		return false
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if d.gen != ref.gen || d.sender != s || d.finished || d.aborted || !s.usableLocked() {
		return false
	}
	s.abortTapDeliveryLocked(d, nil)
	return true
}

// cancelLocked withdraws a delivery that is not completely written, without an Outcome.
func (s *Sender) cancelLocked(d *outDelivery) {
	c := s.session.conn
	d.tracked = false
	if d.started {
		// 2.6.14: an aborted delivery is implicitly settled.
		s.markSettledLocked(d)
		d.aborted = true
		s.dropPayloadLocked(d)
		s.scheduleLocked()
		c.signalWriterLocked(nil)
		return
	}
	for i, n := 0, s.queue.Len(); i < n; i++ {
		if q := s.queue.Pop(); q != d {
			s.queue.Push(q)
		}
	}
	s.dropPayloadLocked(d)
	c.out.queued--
	s.freeLocked(d)
	s.notifyCapacityLocked()
	if s.drained {
		s.markDirtyLocked()
	}
	s.scheduleLocked() // the new head of the queue may be sendable
	c.signalWriterLocked(nil)
}

func (s *Sender) receiveFlowLocked(f *amqp.Flow) {
	if f.Properties["txn-id"] != nil { // 4.4.3
		s.failLocked(amqp.Errorf(amqp.ErrCondNotImplemented,
			"transactional acquisition (flow property txn-id) is not supported; put the outcomes into the transaction instead"))
		return
	}
	if f.LinkCredit.Set {
		// The peer computed link-credit from its own delivery-count, so subtract the deliveries that we have sent and that the
		// peer had not yet seen (2.6.7). A peer that has not seen our attach omits the delivery-count, which then means 0.
		// Compute in 64 bits because some peers grant the full 32-bit range.
		peerCount := f.DeliveryCount.Or(0)
		credit := int64(f.LinkCredit.Value) - int64(serialDistance(peerCount, s.count))
		if s.withinDeliveryLocked() && peerCount == s.count+1 {
			// The peer has counted the partly written delivery at its first frame, as the client library Proton does, and has
			// already deducted the credit. We will deduct that credit at the last frame, so add it back here.
			credit++
		}
		oldCredit := s.credit
		s.credit = uint32(min(max(credit, 0), math.MaxUint32))
		s.noteNoCreditLocked(oldCredit > 0 && s.credit == 0)
	}
	if f.Properties != nil {
		s.receivedProperties = f.Properties
	}
	s.flows++
	s.draining = f.Drain
	// Cancel any drain response that is not written yet, because the response would give up the credit of this new flow. If the
	// peer is still draining, the application calls Drained again after Handler.Credit.
	s.drained = false
	s.scheduleLocked()
	if s.creditEventQueued.CompareAndSwap(false, true) {
		c := s.session.conn
		c.events = append(c.events, event{kind: evCredit, link: &s.link})
	}
}
