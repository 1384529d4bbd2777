package endpoint

import "github.com/posthouse/posthouse/router/amqp"

// outDelivery is a delivery that is queued, or written and not settled.
type outDelivery struct {
	links[outDelivery]
	conn     *Conn
	sender   *Sender
	gen      uint32
	id       uint32 // valid once started
	started  bool   // its first frame is written
	finished bool   // its last frame is
	settled  bool   // no Outcome is due any more: sent settled, or the last one was told
	outright bool   // sent settled
	tracked  bool   // sent settled, and an Outcome is due all the same
	hold     bool
	answered bool // the peer has said an outcome, and waits for Settle
	revoked  bool // state is its outcome, whatever the peer says
	aborted  bool // end it with an aborted transfer
	resume   bool // it was begun on an earlier link
	format   uint32
	sent     int // bytes of payload written
	prefix   []byte
	head     *Message // what prefix lies in; nil if it is empty
	tail     []byte
	message  *Message // what tail lies in; likewise
	tap      *Tap     // what follows prefix in place of tail; nil if none
	state    amqp.DeliveryState
	cookie   any
	tag      [amqp.MaxTagSize]byte
	tagLen   int
}

// left is what is to be written of prefix and tail.
func (d *outDelivery) left() int { return len(d.prefix) + len(d.tail) - d.sent }

// prefixMost is the largest payload without a Message that is copied into a write rather than written from where it lies.
const prefixMost = 4 << 10

// takePayloadLocked keeps what Send was given, until it is written. What is copied lies in memory of the pool, and counts.
func (d *outDelivery) takePayloadLocked(o *Outgoing) {
	budget := d.conn.cfg.Budget
	n := len(o.Prefix)
	switch {
	case o.Tap != nil:
		d.tap = o.Tap
	case o.Message != nil:
		d.tail, d.message = o.Tail, o.Message.Retain()
	case n+len(o.Tail) <= prefixMost:
		n += len(o.Tail)
	default:
		d.message = copyMessage(o.Tail, budget)
		d.tail = d.message.data
	}
	if n == 0 {
		return
	}
	d.head = d.conn.newHeadLocked(n)
	d.prefix = append(d.head.data, o.Prefix...)
	if d.message == nil && d.tap == nil {
		d.prefix = append(d.prefix, o.Tail...)
	}
}

// newHeadLocked returns memory for a prefix, counted. Most are small and used for a moment: a connection keeps some of those.
func (c *Conn) newHeadLocked(size int) *Message {
	if size <= 1<<minClass {
		if m := c.freeHeads.get(); m != nil {
			c.cfg.Budget.Charge(m.charge)
			return m
		}
	}
	return allocMessage(size, c.cfg.Budget)
}

// headsMost bounds the memory for prefixes that a connection keeps for use again, 256 bytes each.
const headsMost = 256

// dropHeadLocked gives the prefix back.
func (d *outDelivery) dropHeadLocked() {
	m, c := d.head, d.conn
	if m == nil {
		return
	}
	d.head, d.prefix = nil, nil
	if cap(m.own) == 1<<minClass && c.freeHeads.put(m, headsMost) {
		c.cfg.Budget.Release(m.charge)
		return
	}
	m.Release()
}

// outcomeLocked takes in what the receiver says of a delivery.
func (s *Sender) outcomeLocked(d *outDelivery, state amqp.DeliveryState, settled bool) {
	c := s.session.conn
	confirm := !settled && (!d.hold || d.revoked) && amqp.IsOutcome(state)
	e := event{kind: evOutcome, link: &s.link, cookie: d.cookie, state: state, flag: settled || confirm, sent: true}
	switch {
	case settled:
		s.endOutcomeLocked(d)
	case confirm && d.revoked:
		s.confirmLocked(d, d.state)
	case confirm:
		s.confirmLocked(d, state)
	default:
		d.answered = d.answered || amqp.IsOutcome(state)
		e.out, e.gen = d, d.gen
	}
	c.events = append(c.events, e)
}

// confirmLocked settles a delivery and makes us owe the disposition that says so.
func (s *Sender) confirmLocked(d *outDelivery, state amqp.DeliveryState) {
	s.session.confirms.add(d.id, true, state)
	s.session.dirtyLocked()
	s.endOutcomeLocked(d)
}

// endOutcomeLocked is the end of a delivery that was begun and not settled. Frames of it may still have to go out.
func (s *Sender) endOutcomeLocked(d *outDelivery) {
	if !d.settled {
		s.session.outUnsettled.remove(d.id)
		s.unsettled.remove(d)
		d.settled = true
		d.gen++
	}
	if d.finished {
		s.freeLocked(d)
	}
}

// loseDeliveriesLocked tells the final Outcomes of all that is not settled, and how much was lost of what is.
func (s *Sender) loseDeliveriesLocked() {
	c := s.session.conn
	lost := func(d *outDelivery) {
		c.events = append(c.events, event{kind: evOutcome, link: &s.link, cookie: d.cookie, flag: true, lost: true,
			sent: d.started, partial: d.started && !d.finished})
	}
	for d := s.unsettled.first; d != nil; d = s.unsettled.first {
		lost(d)
		s.endOutcomeLocked(d)
	}
	dropped := 0
	for s.queue.len() > 0 {
		d := s.queue.pop()
		switch {
		case !d.settled && !d.started, d.tracked:
			lost(d)
		case d.outright && !d.aborted:
			dropped++
		}
		c.queued--
		s.freeLocked(d)
	}
	if dropped > 0 {
		c.events = append(c.events, event{kind: evDropped, link: &s.link, rare: &rareEvent{dropped: dropped}})
	}
}

// dropQueueLocked gives up what is not written; the deliveries stay in the queue until their loss is told.
func (s *Sender) dropQueueLocked() {
	for _, d := range s.queue.items[s.queue.head:] {
		s.dropPayloadLocked(d)
	}
}

// dropPayloadLocked releases what is not written of a delivery.
func (s *Sender) dropPayloadLocked(d *outDelivery) {
	n := int64(d.left())
	s.queuedBytes -= n
	s.session.conn.queuedBytes -= n
	if d.message != nil {
		d.message.Release()
	}
	if d.tap != nil {
		d.closeTapLocked()
	}
	d.dropHeadLocked()
	d.message, d.tail, d.sent = nil, nil, 0
}

// newOutLocked takes a delivery record.
func (c *Conn) newOutLocked() *outDelivery {
	c.records++
	c.countRecordLocked(1)
	if d := c.freeOut.get(); d != nil {
		return d
	}
	return &outDelivery{conn: c, gen: 1}
}

// releaseOutLocked gives a record back that was not used.
func (c *Conn) releaseOutLocked(d *outDelivery) {
	c.records--
	c.countRecordLocked(-1)
	c.freeOut.put(d, freeMost)
}

// freeLocked is the end of a delivery record: references to it are void from here on.
func (s *Sender) freeLocked(d *outDelivery) {
	c := s.session.conn
	c.records--
	c.countRecordLocked(-1)
	d.gen++
	d.sender, d.message, d.tap, d.tail, d.state, d.cookie = nil, nil, nil, nil, nil, nil
	d.outright, d.tracked = false, false
	d.started, d.finished, d.settled, d.hold, d.answered, d.revoked, d.aborted, d.resume = false, false, false, false, false, false, false, false
	d.sent = 0
	c.freeOut.put(d, freeMost)
}
