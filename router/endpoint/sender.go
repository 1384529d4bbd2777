package endpoint

import (
	"encoding/binary"
	"sync/atomic"

	"github.com/posthouse/posthouse/router/amqp"
)

// Sender is a link that takes deliveries from us to the peer.
type Sender struct {
	link

	count      uint32 // delivery-count (2.6.7): counts deliveries that are written to their end
	credit     uint32 // what the peer allows beyond count
	draining   bool   // the peer asked to drain
	drained    bool   // Drained was called: answer when the queue is empty
	drainReply bool   // the next flow is that answer
	available  uint32
	properties map[amqp.Symbol]any // go out with the next flow

	queue       fifo[*outDelivery] // not written to their end, in order; the first may be begun
	queuedBytes int64
	unsettled   list[outDelivery, *outDelivery]
	nextTag     uint32
	moved       uint64 // see Moved
	urgency     Priority
	ready       bool // on conn.ready
	blocked     bool // on session.blocked

	creditTold atomic.Bool // a Credit event waits
	room       room
}

// Accept answers the peer's attach: the link is there (see Link.Answer). False: there was nothing to answer any more. The peer may have given
// credit already, so look at Credit after it.
func (s *Sender) Accept(answer amqp.Attach) bool {
	c := s.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	return s.acceptLocked(answer)
}

// SetPriority has the sender go before others of its connection, or behind them; Usual is the default. To be called before Send.
func (s *Sender) SetPriority(u Priority) {
	c := s.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	s.urgency = min(max(u, PriorityLow), PriorityHigh)
}

// Credit is the number of deliveries that Send takes now, as far as it can be known: of large ones it may take fewer. Zero while the peer
// wants none, while too much waits to be written (Config.SendQueue), and when the link is gone.
func (s *Sender) Credit() uint32 {
	c := s.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	return s.creditLocked()
}

// mayLocked tells whether the attaches allow new deliveries at all. 2.6.13: not so when one of their unsettled maps is incomplete.
func (s *Sender) mayLocked() bool {
	return s.mayResumeLocked() && !s.remote.IncompleteUnsettled && !s.local.IncompleteUnsettled
}

func (s *Sender) mayResumeLocked() bool { return s.remote != nil && !s.pending }

// Draining tells that the peer wants its credit used at once or given back: send what there is, then call Drained.
func (s *Sender) Draining() bool {
	c := s.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	return s.draining
}

// Drained gives back the credit that is left when what was sent is written, if the peer asked to drain. To be called when
// there is nothing more to send; without it the peer's drain is never answered. While there may be more, since Credit or Send said that
// too much waits to be written, it does nothing: Handler.Credit follows, and Draining still tells.
func (s *Sender) Drained(b *Batch) {
	c := s.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	if !s.draining || !s.usableLocked() || s.room.usedUp() && s.allowedLocked() > 0 {
		return
	}
	s.drained = true
	s.dirtyLocked()
	c.owedLocked(b)
}

// SetAvailable tells the peer, with the next flow, how many deliveries wait for credit; if tell is set there will be a flow soon.
func (s *Sender) SetAvailable(n uint32, tell bool, b *Batch) {
	c := s.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	s.available = n
	if tell && s.usableLocked() {
		s.flowOwed = true
		s.dirtyLocked()
		c.owedLocked(b)
	}
}

// SetFlowProperties sends the peer a flow with properties (2.7.4). Several calls before it is written collapse into the last. The map must
// not be changed afterwards. What does not fit in a frame of the peer's is not sent.
func (s *Sender) SetFlowProperties(properties map[amqp.Symbol]any, b *Batch) {
	c := s.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	if !s.usableLocked() {
		return
	}
	s.properties = properties
	s.flowOwed = true
	s.dirtyLocked()
	c.owedLocked(b)
}

// Queued is the number of deliveries that wait to be written, and the bytes of their payload. They wait for the session window, for
// credit that the peer took back, or for the socket.
func (s *Sender) Queued() (deliveries int, bytes int64) {
	c := s.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	return s.queue.len(), s.queuedBytes
}

// Outstanding is the number of deliveries that wait to be written or to be settled.
func (s *Sender) Outstanding() int {
	c := s.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	n := s.queue.len() + s.unsettled.n
	if s.queue.len() > 0 && s.queue.front().started && !s.queue.front().settled {
		n-- // it is in both
	}
	return n
}

// MaxMessageSize is the largest message that the peer takes; 0 is no limit.
func (s *Sender) MaxMessageSize() uint64 {
	c := s.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	if s.remote == nil {
		return 0
	}
	return s.remote.MaxMessageSize
}

// settlesLocked tells whether a delivery goes out settled: as the caller wishes, where the link's mode leaves it to him.
func (s *Sender) settlesLocked(wish bool) bool {
	switch s.local.SndSettleMode {
	case amqp.SenderSettled:
		return true
	case amqp.SenderUnsettled:
		return false
	}
	return wish
}

// Send queues one delivery. The caller keeps o and may use it again; of its contents, Message is retained and all else copied. The
// error is ErrNoCredit, also if too much waits to be written (Config.SendQueue), ErrGone, ErrTooLarge, ErrAborted or ErrTag; then nothing was done and there will be no Outcome.
func (s *Sender) Send(o *Outgoing, b *Batch) (SendRef, error) {
	if len(o.Tag) > amqp.MaxTagSize || o.Resume && o.Tag == nil {
		return SendRef{}, ErrInvalidTag
	}
	c := s.session.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case !s.usableLocked():
		return SendRef{}, ErrClosed
	case uint32(s.queue.len()) >= s.credit || !s.mayLocked() && !(o.Resume && s.mayResumeLocked()):
		return SendRef{}, ErrNoCredit
	case s.fullLocked():
		s.room.refused = true
		return SendRef{}, ErrNoCredit
	}
	size := len(o.Prefix) + len(o.Tail)
	if most := s.remote.MaxMessageSize; most != 0 && (uint64(size) > most || o.Tap != nil && uint64(size)+uint64(o.Tap.size()) > most) {
		return SendRef{}, ErrTooLarge
	}
	d := c.newOutLocked()
	if o.Tap != nil {
		ok, relieved := o.Tap.bind(d)
		if !ok {
			c.releaseOutLocked(d)
			return SendRef{}, ErrAborted
		}
		if relieved {
			c.relieved = append(c.relieved, o.Tap.stream.source)
			c.owedLocked(b)
		}
		size = len(o.Prefix) // what it reads counts in the Stream
	}
	d.sender, d.format, d.state, d.cookie, d.hold = s, o.Format, o.State, o.Cookie, o.HoldSettle
	d.settled = s.settlesLocked(o.Settled)
	d.outright = d.settled
	if o.Resume {
		// 3.4.6: what both have an outcome of may be settled by the transfer, whatever the mode.
		d.resume, d.aborted, d.settled = true, o.Abort, o.Settled || o.Abort
	}
	d.tracked = o.Track && d.settled
	d.takePayloadLocked(o)
	if o.Tag != nil {
		d.tagLen = copy(d.tag[:], o.Tag)
	} else {
		binary.BigEndian.PutUint32(d.tag[:], s.nextTag)
		d.tagLen = 4
		s.nextTag++
	}
	s.room.taken()
	s.queue.push(d)
	s.queuedBytes += int64(size)
	c.queued++
	c.queuedBytes += int64(size)
	s.kickLocked()
	if s.ready {
		c.owedLocked(b)
	}
	return SendRef{d, d.gen}, nil
}

// Settle settles a delivery that was sent with HoldSettle, after an Outcome that was not Final. False: it is not there any more. No Outcome follows.
func (s *Sender) Settle(ref SendRef, state amqp.DeliveryState, b *Batch) bool {
	c := s.session.conn
	d := ref.d
	if d == nil || d.conn != c {
		return false
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if d.gen != ref.gen || d.sender != s || !d.started || d.settled || s.detachSent || s.session.overLocked() || c.closeSent {
		return false
	}
	s.confirmLocked(d, state)
	c.owedLocked(b)
	return true
}

// Cancel takes a delivery back that is not written to its end: if none of it is, the peer never hears of it; else it is aborted. True: taken back,
// no Outcome follows. False: too late.
func (s *Sender) Cancel(ref SendRef) bool {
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
	s.takeBackLocked(d)
	return true
}

// takeBackLocked ends a delivery that is not written to its end. No Outcome follows.
func (s *Sender) takeBackLocked(d *outDelivery) {
	c := s.session.conn
	d.tracked = false
	if d.started {
		// 2.6.14: and an aborted delivery is settled.
		s.endOutcomeLocked(d)
		d.aborted = true
		s.dropPayloadLocked(d)
		s.kickLocked()
		c.owedLocked(nil)
		return
	}
	for i, n := 0, s.queue.len(); i < n; i++ {
		if q := s.queue.pop(); q != d {
			s.queue.push(q)
		}
	}
	s.dropPayloadLocked(d)
	c.queued--
	s.freeLocked(d)
	s.tellRoomLocked()
	if s.drained {
		s.dirtyLocked()
	}
	s.kickLocked() // who stands in front now may have more to say
	c.owedLocked(nil)
}

// receiveFlowLocked takes in the receiver's flow.
func (s *Sender) receiveFlowLocked(f *amqp.Flow) {
	if f.LinkCredit.Set {
		// 2.6.7: credit counts from the delivery-count that the receiver knows of. One that has not seen our attach knows of
		// the initial one, which is 0. In 64 bits, because some peers grant all 32.
		underway, had := ahead(f.DeliveryCount.Or(0), s.count), s.credit
		s.credit = uint32(max(0, int64(f.LinkCredit.Value)-int64(underway)))
		s.dryLocked(had > 0 && s.credit == 0)
	}
	s.draining = f.Drain
	if !f.Drain {
		s.drained = false
	}
	s.kickLocked()
	if s.creditTold.CompareAndSwap(false, true) {
		c := s.session.conn
		c.events = append(c.events, event{kind: evCredit, link: &s.link})
	}
}
