package endpoint

import "github.com/posthouse/posthouse/router/amqp"

// outDelivery is the record of an outgoing delivery that is queued, or written and unsettled. The payload has two parts: a prefix
// that is typically specific to this receiver, and a tail that receivers can share.
//
// Records are reused. The application refers to a record by a SendRef, so gen is incremented when the delivery ends. That makes
// the existing SendRefs stale, and keeps them from affecting the record's next delivery.
type outDelivery struct {
	listNode[outDelivery]
	conn          *Conn
	sender        *Sender
	gen           uint32
	id            uint32 // valid once started
	started       bool   // the first frame is written
	finished      bool   // the last frame is written
	settled       bool   // sent settled, or settled later
	presettled    bool   // sent settled
	tracked       bool   // sent settled, but Outgoing.Track requires an Outcome
	holdSettle    bool
	hasState      bool   // the peer has sent a disposition for the delivery
	hasOutcome    bool   // the peer sent an outcome and waits for Sender.Settle
	revoked       bool   // Sender.Revoke took the delivery back, and settling awaits the peer's outcome
	aborted       bool   // the next frame is an aborted transfer
	cookieRecords uint16 // the memory charged for cookie (Outgoing.CookieSize), in units of recordSize
	messages      uint8  // how many messages the delivery counts as in Handler.Dropped
	format        uint32
	sent          int // bytes of prefix and tail written
	prefix        []byte
	prefixMessage *Message // backs prefix; nil if prefix is empty or not copied (Outgoing.SharePrefix)
	tail          []byte
	message       *Message           // backs tail; nil if there is none
	tap           *Tap               // if not nil, the tail is read from a Stream through this Tap
	state         amqp.DeliveryState // Outgoing.State, or the outcome once revoked
	cookie        any
	tag           [amqp.MaxTagSize]byte
	tagLen        int
}

func (s *Sender) adoptLocked(d *outDelivery, o *Outgoing) {
	d.sender = s
	d.format = o.Format
	d.messages = max(o.Messages, 1)
	d.cookie = o.Cookie
	d.holdSettle = o.HoldSettle
	d.state = o.State
	d.cookieRecords = uint16(o.CookieSize / recordSize)
	d.conn.chargeRecordsLocked(int(d.cookieRecords))
	d.settled = s.presettleLocked(o.Settled)
	d.presettled = d.settled
	d.tracked = o.Track && d.settled
}

// startLocked assigns the delivery-id, before the delivery's first frame is encoded.
func (s *Sender) startLocked(d *outDelivery) {
	d.started = true
	d.id = s.session.nextID
	s.session.nextID++
	if !d.settled {
		s.session.outUnsettled.put(d.id, d)
		s.unsettled.pushBack(d)
		s.noteOldestLocked(d)
	}
}

func (d *outDelivery) remaining() int { return len(d.prefix) + len(d.tail) - d.sent }

// maxInlinePayload is the size up to which a payload is copied whole into the prefix buffer, which saves a second buffer for the
// tail. This applies only if the caller passes no Outgoing.Message to share.
const maxInlinePayload = 4 << 10

// takePayloadLocked retains or copies o's payload, which must stay valid until the delivery is written. Copies use pooled memory
// that is charged to the Budget.
func (d *outDelivery) takePayloadLocked(o *Outgoing) {
	budget := d.conn.cfg.Budget
	n := len(o.Prefix)
	switch {
	case o.Tap != nil:
		d.tap = o.Tap
	case o.Message != nil:
		d.tail, d.message = o.Tail, o.Message.Retain()
		budget.Hold(d.message)
	case n+len(o.Tail) <= maxInlinePayload:
		n += len(o.Tail)
	default:
		d.message = CopyMessage(o.Tail, budget)
		d.tail = d.message.data
	}
	if o.SharePrefix && o.Message != nil {
		d.prefix = o.Prefix
		return
	}
	if n == 0 {
		return
	}
	d.prefixMessage = d.conn.newPrefixLocked(n)
	d.prefix = append(d.prefixMessage.data, o.Prefix...)
	if d.message == nil && d.tap == nil {
		d.prefix = append(d.prefix, o.Tail...)
	}
}

// newPrefixLocked returns a buffer for a prefix, charged to the Budget. Most prefixes are small and short-lived, so the
// connection caches the buffers.
func (c *Conn) newPrefixLocked(size int) *Message {
	if size <= 1<<minClass {
		if m := c.records.freePrefixes.get(); m != nil {
			c.cfg.Budget.Charge(m.charge)
			return m
		}
	}
	return allocMessage(size, c.cfg.Budget)
}

// maxFreePrefixes limits the 256-byte prefix buffers that a connection caches.
const maxFreePrefixes = 256

// releasePrefixLocked puts the prefix buffer back into the connection's cache, or releases the buffer if it cannot be cached.
func (d *outDelivery) releasePrefixLocked() {
	m, c := d.prefixMessage, d.conn
	d.prefixMessage = nil
	d.prefix = nil
	if m == nil {
		return
	}
	if cap(m.buf) == 1<<minClass && c.records.freePrefixes.put(m, maxFreePrefixes) {
		c.cfg.Budget.Release(m.charge)
		return
	}
	m.Release()
}

// receiveStateLocked applies the receiver's disposition to d and queues the Outcome.
func (s *Sender) receiveStateLocked(d *outDelivery, state amqp.DeliveryState, settled bool) {
	c := s.session.conn
	autoSettle := !settled && (!d.holdSettle || d.revoked) && amqp.IsOutcome(state)
	e := event{kind: evOutcome, link: &s.link, id: d.id, cookie: d.cookie, state: state, final: settled || autoSettle, sent: true,
		revoked: d.revoked}
	switch {
	case settled:
		s.markSettledLocked(d)
	case autoSettle && d.revoked:
		s.settleLocked(d, d.state)
	case autoSettle:
		s.settleLocked(d, amqp.ShortenState(state, maxEchoFootprint))
	default:
		d.hasOutcome = d.hasOutcome || amqp.IsOutcome(state)
		e.out = d
		e.gen = d.gen
	}
	c.events = append(c.events, e)
}

func (s *Sender) settleLocked(d *outDelivery, state amqp.DeliveryState) {
	s.session.outDispositions.add(d.id, true, state)
	s.session.markDirtyLocked()
	s.markSettledLocked(d)
}

// markSettledLocked removes a started delivery from the session's and the link's unsettled deliveries, and frees the record. If
// the last frame is not written yet, the writer frees the record later instead.
func (s *Sender) markSettledLocked(d *outDelivery) {
	if !d.settled {
		s.session.outUnsettled.remove(d.id)
		s.noteOldestLocked(d)
		s.unsettled.remove(d)
		d.settled = true
		d.gen++
	}
	if d.finished {
		s.freeLocked(d)
	}
}

// loseDeliveriesLocked discards the link's deliveries when the link ends. Each unsettled or tracked delivery gets an Outcome with
// Lost set. The remaining deliveries, which are pre-settled and not completely written, are counted in one call of
// Handler.Dropped.
func (s *Sender) loseDeliveriesLocked() {
	c := s.session.conn
	lost := func(d *outDelivery) {
		c.events = append(c.events, event{kind: evOutcome, link: &s.link, id: d.id, cookie: d.cookie, final: true, lost: true,
			sent: d.started, partial: d.started && !d.finished})
	}
	for d := s.unsettled.first; d != nil; d = s.unsettled.first {
		lost(d)
		s.markSettledLocked(d)
	}
	dropped := 0
	for s.queue.Len() > 0 {
		d := s.queue.Pop()
		switch {
		case !d.settled && !d.started, d.tracked:
			lost(d)
		case d.presettled && !d.aborted:
			dropped += int(d.messages)
		}
		c.out.queued--
		s.freeLocked(d)
	}
	if dropped > 0 {
		c.events = append(c.events, event{kind: evDropped, link: &s.link, extra: &eventExtra{dropped: dropped}})
	}
}

// dropQueueLocked releases the payloads of all queued deliveries. The records stay queued until loseDeliveriesLocked reports the
// loss.
func (s *Sender) dropQueueLocked() {
	for _, d := range s.queue.All() {
		s.dropPayloadLocked(d)
	}
}

func (s *Sender) dropPayloadLocked(d *outDelivery) {
	n := int64(d.remaining())
	s.queuedBytes -= n
	s.session.conn.out.queuedBytes -= n
	if d.message != nil {
		d.conn.cfg.Budget.Unhold(d.message)
		d.message.Release()
	}
	if d.tap != nil {
		d.closeTapLocked()
	}
	d.releasePrefixLocked()
	d.message = nil
	d.tail = nil
	d.sent = 0
}

// newOutLocked allocates a delivery record and charges the Budget.
func (c *Conn) newOutLocked() *outDelivery {
	c.records.outInUse++
	c.chargeRecordsLocked(1)
	if d := c.records.freeOut.get(); d != nil {
		return d
	}
	return &outDelivery{conn: c, gen: 1}
}

// releaseOutLocked undoes newOutLocked for a record whose fields are clear.
func (c *Conn) releaseOutLocked(d *outDelivery) {
	c.records.outInUse--
	c.chargeRecordsLocked(-1 - int(d.cookieRecords))
	d.cookieRecords = 0
	c.records.freeOut.put(d, maxFreeRecords)
}

// freeLocked recycles a delivery record, which makes the delivery's SendRefs stale.
func (s *Sender) freeLocked(d *outDelivery) {
	d.gen++
	d.sender = nil
	d.message = nil
	d.tap = nil
	d.tail = nil
	d.state = nil
	d.cookie = nil
	d.presettled = false
	d.tracked = false
	d.hasState = false
	d.started, d.finished, d.settled, d.holdSettle, d.hasOutcome, d.revoked, d.aborted = false,
		false, false, false, false, false, false
	d.sent = 0
	s.session.conn.releaseOutLocked(d)
}
