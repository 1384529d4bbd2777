package endpoint

import "github.com/posthouse/posthouse/router/amqp"

// event is a call to the Handler that waits for the lock to be dropped.
type event struct {
	kind    eventKind
	flag    bool // settled, final
	sent    bool
	lost    bool
	partial bool
	aborted bool
	batch   bool
	second  bool
	format  uint32
	session *Session
	link    *link
	gen     uint32
	in      *inDelivery
	out     *outDelivery
	message *Message
	tag     []byte
	state   amqp.DeliveryState
	cookie  any
	rare    *rareEvent
}

// rareEvent keeps what hardly any event has out of all others.
type rareEvent struct {
	open       *amqp.Open
	err        *amqp.Error
	detached   Detached
	properties map[amqp.Symbol]any
	stream     *Stream
	aborted    bool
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
	evFlowed
	evDrained
	evDetached
	evEnded
	evStreamed
	evResumed
	evPosted
)

// takeEventsLocked gives the reader the events that were gathered. They are kept in two slices in turn, because another
// goroutine may add one (Receiver.giveUpPartial, Sender.loseLocked) while the handler is busy with the others.
func (c *Conn) takeEventsLocked() {
	c.rd.handling, c.events = c.events, c.rd.handling
}

// handleEvents calls the Handler for all events taken. Called by the reader without the lock.
func (c *Conn) handleEvents() {
	for i := range c.rd.handling {
		e := &c.rd.handling[i]
		switch e.kind {
		case evDelivered:
			d := &c.rd.delivery
			*d = Delivery{Ref: DeliveryRef{e.in, e.gen}, Message: e.message, Tag: e.tag, Format: e.format, Settled: e.flag, SettleSecond: e.second, State: e.state, Batchable: e.batch}
			if e.rare != nil {
				d.Stream = e.rare.stream
			}
			c.h.Delivered(e.link.rcv, d)
			e.message.Release()
			if d.Stream != nil {
				d.Stream.shownToAll()
			}
		case evOutcome:
			if e.cookie == (forgotten{}) {
				break
			}
			o := &c.rd.outcome
			*o = Outcome{Ref: SendRef{e.out, e.gen}, Cookie: e.cookie, State: e.state, Final: e.flag, Lost: e.lost, Sent: e.sent,
				Partial: e.partial, Aborted: e.aborted}
			c.h.Outcome(e.link.snd, o)
		default:
			c.handleRare(e)
		}
	}
	c.rd.mostEvents = max(c.rd.mostEvents, len(c.rd.handling))
	clear(c.rd.handling)
	c.rd.handling = c.rd.handling[:0]
	if cap(c.rd.handling) > 4096 {
		c.rd.handling = nil
	}
}

func (c *Conn) handleRare(e *event) {
	switch e.kind {
	case evDropped:
		c.h.Dropped(e.link.snd, e.rare.dropped)
	case evOpened:
		c.h.Opened(c, e.rare.open)
		c.mu.Lock()
		c.openHeld = false
		c.owedLocked(&c.batch)
		c.mu.Unlock()
	case evBegun:
		c.h.Begun(e.session)
	case evAttached:
		c.h.Attached(e.link.self)
		if e.link.initiated {
			c.mu.Lock()
			e.link.letGoNamedLocked()
			c.mu.Unlock()
		}
	case evSenderState:
		c.h.SenderState(e.link.rcv, DeliveryRef{e.in, e.gen}, e.state, e.flag)
	case evCredit:
		e.link.snd.creditTold.Store(false)
		c.h.Credit(e.link.snd)
	case evFlowed:
		c.h.SenderFlow(e.link.rcv, e.rare.properties)
	case evDrained:
		c.h.Drained(e.link.rcv)
	case evDetached:
		c.h.Detached(e.link.self, e.rare.detached)
		c.mu.Lock()
		if r := e.link.rcv; r != nil {
			r.remains, r.over = nil, true
		}
		e.link.answerDetachLocked()
		c.owedLocked(&c.batch)
		c.mu.Unlock()
	case evEnded:
		c.h.Ended(e.session, e.rare.err)
		c.mu.Lock()
		e.session.endTold = true
		e.session.answerEndLocked()
		c.owedLocked(&c.batch)
		c.mu.Unlock()
	case evPosted:
		c.mu.Lock()
		usable := e.link.usableLocked()
		c.mu.Unlock()
		if usable {
			e.rare.posted()
		}
	case evStreamed:
		c.handleStream(e)
	case evResumed:
		c.h.Resumed(e.link.rcv, &Delivery{Ref: DeliveryRef{e.in, e.gen}, Tag: e.tag, Settled: e.flag, SettleSecond: e.second, State: e.state, Aborted: e.rare.aborted})
	}
}
