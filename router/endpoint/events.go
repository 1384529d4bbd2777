package endpoint

import "github.com/posthouse/posthouse/router/amqp"

// An event is a Handler call that is queued under Conn.mu and made by the reader after unlocking.
type event struct {
	kind    eventKind
	final   bool // depending on kind: Delivery.Settled, Outcome.Final, or a Stream has ended
	sent    bool
	lost    bool
	partial bool
	aborted bool
	revoked bool
	second  bool
	more    bool // another delivery of the same link follows at once (Delivery.More)
	format  uint32
	session *Session
	link    *link
	gen     uint32
	id      uint32 // Outcome.ID
	in      *inDelivery
	out     *outDelivery
	message *Message
	tag     []byte
	state   amqp.DeliveryState
	cookie  any
	extra   *eventExtra
}

// eventExtra holds the fields of infrequent events, which keeps event small.
type eventExtra struct {
	open       *amqp.Open
	err        *amqp.Error
	detached   Detached
	properties map[amqp.Symbol]any
	stream     *Stream
	dropped    int
	posted     func()
}

type eventKind uint8

const (
	evOpened eventKind = iota
	evBegun
	evAttached
	evDelivered
	evSenderState
	evOutcome
	evDropped
	evCredit
	evSenderFlow
	evDrained
	evDetached
	evEnded
	evStream
	evPosted
	evPendingWork
)

// takeEventsLocked moves the queued events to the reader, by swapping two slices. A second slice is needed because other
// goroutines may queue events (Receiver.evictPartial, Sender.abortTapDeliveryLocked) while the reader works through the first
// without the lock.
func (c *Conn) takeEventsLocked() {
	c.rd.handling, c.events = c.events, c.rd.handling
}

// handleEvents calls the Handler for the events moved by takeEventsLocked. The reader calls it without the lock.
func (c *Conn) handleEvents() {
	c.markMore()
	for i := range c.rd.handling {
		e := &c.rd.handling[i]
		switch e.kind {
		case evDelivered:
			d := &c.rd.delivery
			*d = Delivery{Ref: DeliveryRef{e.in, e.gen}, Message: e.message, Tag: e.tag,
				Format: e.format, Settled: e.final, SettleSecond: e.second, State: e.state, Read: c.rd.reads, More: e.more}
			if e.extra != nil {
				d.Stream = e.extra.stream
			}
			c.h.Delivered(e.link.rcv, d)
			e.message.Release()
			if d.Stream != nil {
				d.Stream.markDelivered()
			}
		case evOutcome:
			if e.cookie == (forgotten{}) {
				break
			}
			o := &c.rd.outcome
			*o = Outcome{Ref: SendRef{e.out, e.gen}, Cookie: e.cookie, State: e.state, Final: e.final, Lost: e.lost, Sent: e.sent,
				ID: e.id, Partial: e.partial, Aborted: e.aborted, Revoked: e.revoked}
			c.h.Outcome(e.link.snd, o)
		default:
			c.handleInfrequentEvent(e)
		}
	}
	c.rd.maxEvents = max(c.rd.maxEvents, len(c.rd.handling))
	clear(c.rd.handling)
	c.rd.handling = c.rd.handling[:0]
	if cap(c.rd.handling) > 4096 {
		c.rd.handling = nil
	}
}

// markMore sets event.more, which lets the Handler batch its work (Delivery.More). A delivery is marked if another delivery of
// the same link follows in the same stretch. A stretch is a run of consecutive events that are all pre-settled, complete
// deliveries without a state. For example, in a stretch of deliveries on links A, B and A, only the first is marked.
//
// markMore scans the events backward, numbers the stretches, and records the current number on the link of each delivery. If the
// link already has that number, a later delivery of the link is in the same stretch.
func (c *Conn) markMore() {
	c.rd.stretch++
	for i := len(c.rd.handling) - 1; i >= 0; i-- {
		e := &c.rd.handling[i]
		if isPlain := e.kind == evDelivered && e.final && e.state == nil && e.extra == nil; !isPlain {
			c.rd.stretch++
			continue
		}
		e.more = e.link.rcv.stretch == c.rd.stretch
		e.link.rcv.stretch = c.rd.stretch
	}
}

// handleInfrequentEvent dispatches the events that are not on the per-message path.
func (c *Conn) handleInfrequentEvent(e *event) {
	switch e.kind {
	case evDropped:
		c.h.Dropped(e.link.snd, e.extra.dropped)
	case evOpened:
		c.h.Opened(c, e.extra.open)
		c.mu.Lock()
		c.opening.deferred = false
		c.signalWriterLocked(&c.batch)
		c.mu.Unlock()
	case evBegun:
		c.h.Begun(e.session)
	case evAttached:
		c.h.Attached(e.link.self)
	case evSenderState:
		c.h.SenderState(e.link.rcv, DeliveryRef{e.in, e.gen}, e.state, e.final)
	case evCredit:
		e.link.snd.creditEventQueued.Store(false)
		c.h.Credit(e.link.snd)
		e.link.snd.receivedProperties = nil
	case evSenderFlow:
		c.h.SenderFlow(e.link.rcv, e.extra.properties)
	case evDrained:
		c.h.Drained(e.link.rcv)
	case evDetached:
		c.h.Detached(e.link.self, e.extra.detached)
		c.mu.Lock()
		e.link.respondToDetachLocked()
		c.signalWriterLocked(&c.batch)
		c.mu.Unlock()
	case evEnded:
		c.h.Ended(e.session, e.extra.err)
		c.mu.Lock()
		e.session.endHandled = true
		e.session.respondToEndLocked()
		c.signalWriterLocked(&c.batch)
		c.mu.Unlock()
	case evPosted:
		c.mu.Lock()
		usable := e.link.usableLocked()
		c.mu.Unlock()
		if usable {
			e.extra.posted()
		}
	case evPendingWork:
		c.h.PendingWork(c, e.state.(amqp.TransactionalState).TxnID)
	case evStream:
		c.handleStream(e)
	}
}
