package endpoint

import (
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// A Receiver is a [Link] on which the peer sends and this side receives. A large message reaches the [Handler] as a [Stream],
// which can be read while the message is still arriving. Numbers such as 2.6.7 are sections of the AMQP 1.0 specification.
type Receiver struct {
	link

	// stretch lets Conn.markMore set Delivery.More, which tells the Handler that another delivery of this link follows. markMore
	// numbers the runs of consecutive pre-settled deliveries, and stores here the number of the run in which it last saw this
	// link. Only the connection's reader goroutine uses the field.
	stretch uint64

	count           uint32 // delivery-count (2.6.7)
	limit           uint32 // count plus credit, called the delivery-limit; the next flow announces it
	announced       uint32 // delivery-limit in the last flow sent
	maxAnnounced    uint32 // highest delivery-limit ever sent; deliveries up to it are accepted even if limit has shrunk
	withheld        uint32 // credit to deduct from future grants
	meter           creditMeter
	paused          bool // the peer is limited to one unsettled delivery (PauseCredit)
	draining        bool
	available       uint32
	properties      map[amqp.Symbol]any // sent with the next flow
	streamThreshold uint64              // a larger message, in bytes, becomes a Stream; 0 disables Streams
	streamHead      uint64              // bytes that the Handler needs in one piece (SetStreamHead); 0 if not set
	checkStreams    bool                // check that each Stream is a well-formed message
	joinStreams     bool                // deliver a Stream in one piece if it ends within Config.StreamReadAhead
	errantAfter     uint64              // transfers beyond this Session.transfers were sent after the peer saw our detach

	unsettled list[inDelivery, *inDelivery]
	cur       partial

	partialSize atomic.Int64 // memory used by cur; partialSet.evict reads it when memory runs out
	backlogged  atomic.Int32
	heldBack    atomic.Int32 // positive while the link's messages wait for a consumer (HoldBack)
	// refusing is set once the reader has waited too long for memory while heldBack is positive. The reader then refuses the
	// link's messages instead of pausing again. Guarded by Conn.mu.
	refusing             bool
	closeWhenOutOfMemory atomic.Bool // when out of memory, close the connection instead of rejecting a delivery
}

// partial is the delivery that a Receiver is currently receiving.
type partial struct {
	open       bool
	discard    bool // discard the remaining frames
	refused    bool // refused for lack of memory
	counted    bool // a flow from the sender has already added the delivery to Receiver.count
	settled    bool
	disposed   bool // settled by a disposition rather than a transfer
	registered bool // listed in the Budget's set of unfinished messages (partialSet)
	id         uint32
	format     uint32
	in         *inDelivery // the record of the unsettled delivery; nil if settled
	message    *Message
	ahead      *Stream // holds the payload of a large message that the Handler has not seen yet
	stream     *Stream // the Stream moves here from ahead when the Handler gets it
	state      amqp.DeliveryState
	tag        [amqp.MaxTagSize]byte
	tagLen     int

	checkedSize uint64        // size() when expirePartial last checked the sender's progress
	behind      time.Duration // how far the sender has fallen behind the minimum rate (minUnfinishedRate)
}

func (p *partial) size() uint64 {
	switch {
	case p.stream != nil:
		return uint64(p.stream.size)
	case p.ahead != nil:
		return uint64(p.ahead.size)
	case p.message != nil:
		return uint64(len(p.message.data))
	}
	return 0
}

// charge returns the memory that the payload uses, in bytes.
func (p *partial) charge() int64 {
	switch {
	case p.stream != nil:
		return p.stream.bufferedBytes()
	case p.ahead != nil:
		return p.ahead.bufferedBytes()
	}
	return p.message.charge
}

// inDelivery is the record of an unsettled incoming delivery. Records are reused. Freeing a record increments gen, which makes
// the DeliveryRefs of its delivery stale, so that they have no effect.
type inDelivery struct {
	listNode[inDelivery]
	conn       *Conn
	receiver   *Receiver
	gen        uint32
	id         uint32
	second     bool // rcv-settle-mode second applies
	hasOutcome bool // the outcome has been sent, and the sender has not settled yet
	refused    bool // refused for lack of memory, so the Handler never saw the delivery
}

// Accept completes the peer's attach with response, usually derived from AttachResponse, and grants the initial credit.
// A zero response.MaxMessageSize is replaced by Config.MaxMessageSize. Accept returns false if the link is not pending
// or is ending.
func (r *Receiver) Accept(response amqp.Attach, credit uint32) bool {
	c := r.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	if !r.acceptLocked(response) {
		return false
	}
	r.grantLocked(credit)
	// The peer may send transfers right behind its attach, so allow the initial credit before our flow announces it.
	r.maxAnnounced = r.limit
	r.announceCreditLocked(true)
	// Properties that were set before Accept need a flow even if there is no credit to announce.
	if r.properties != nil && !r.needFlow {
		r.needFlow = true
		r.markDirtyLocked()
	}
	return true
}

// Grant adds n to the link credit (2.6.7). To save frames, a flow is sent only when the flow would at least double the credit
// that the peer knows of.
func (r *Receiver) Grant(n uint32, b *Batch) {
	c := r.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	if serialLess(r.limit, r.count) {
		r.limit = r.count
	}
	r.grantLocked(n)
	r.setPausedLocked(false)
	r.announceCreditLocked(false)
	c.signalWriterLocked(b)
}

// PauseCredit limits the peer to one unsettled delivery, until the next call of Grant. Calling PauseCredit before Accept is safe
// with any peer. A later call revokes announced credit, which some peers mishandle; see Withhold.
func (r *Receiver) PauseCredit() {
	c := r.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	r.setPausedLocked(true)
	c.signalWriterLocked(nil)
}

func (r *Receiver) setPausedLocked(paused bool) {
	if paused != r.paused && !r.pending && r.usableLocked() {
		r.needFlow = true
		r.markDirtyLocked()
	}
	r.paused = paused
}

// Withhold deducts n from future grants, so that the peer's credit shrinks as the peer sends. Withhold never revokes announced
// credit, because the peer may already have used that credit. Some peers (go-amqp) would then compute a negative credit, which
// underflows to about four billion.
func (r *Receiver) Withhold(n uint32) {
	c := r.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	r.withheld += n
}

func (r *Receiver) deductWithheldLocked(n uint32) uint32 {
	deducted := min(n, r.withheld)
	r.withheld -= deducted
	return n - deducted
}

// SetFlowProperties sends the peer a flow with the given properties (2.7.4). If SetFlowProperties is called again before the flow
// is written, only the last properties are sent. The caller must not modify the map afterwards.
func (r *Receiver) SetFlowProperties(properties map[amqp.Symbol]any, b *Batch) {
	c := r.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	r.properties = properties
	if r.pending || !r.usableLocked() {
		return // if the link is pending, Accept sends the properties
	}
	r.needFlow = true
	r.markDirtyLocked()
	c.signalWriterLocked(b)
}

// SetCredit sets the link credit to n and announces the credit to the peer. After a reduction, deliveries that were already in
// flight are still accepted.
func (r *Receiver) SetCredit(n uint32, b *Batch) {
	c := r.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	r.limit = r.count + n
	r.announceCreditLocked(true)
	c.signalWriterLocked(b)
}

// Credit returns the number of deliveries that the peer may still start, or 0 if the link has ended.
func (r *Receiver) Credit() uint32 {
	c := r.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	if !r.usableLocked() {
		return 0
	}
	return serialDistance(r.count, r.limit)
}

// Drain asks the peer to use or return the link credit (2.6.7). Handler.Drained reports completion. Drain returns false if the
// link has no credit or has ended.
func (r *Receiver) Drain(b *Batch) bool {
	c := r.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	if !r.usableLocked() || serialDistance(r.count, r.limit) == 0 {
		return false
	}
	r.draining = true
	r.needFlow = true
	r.markDirtyLocked()
	c.signalWriterLocked(b)
	return true
}

// Available returns the number of waiting messages that the sender last reported.
func (r *Receiver) Available() uint32 {
	c := r.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	return r.available
}

// Settle sends a disposition for a delivery (2.6.12). The effect depends on state:
//
//   - An outcome, also within a transactional state, settles the delivery. In rcv-settle-mode second the sender settles
//     instead, which Handler.SenderState reports.
//   - Nil settles the delivery without an outcome.
//   - Any other state is sent as an update and leaves the delivery unsettled.
//
// Settle returns false if ref is stale, the delivery already has an outcome, or the link has ended.
func (r *Receiver) Settle(ref DeliveryRef, state amqp.DeliveryState, b *Batch) bool {
	c := r.Conn()
	d := ref.d
	if d == nil || d.conn != c {
		return false
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	s := r.session
	if d.gen != ref.gen || d.receiver != r || d.hasOutcome || r.detachSent || s.endingLocked() || c.closing.sent {
		return false
	}
	outcome := state
	if t, ok := state.(amqp.TransactionalState); ok {
		outcome = t.Outcome
	}
	switch {
	case state != nil && !amqp.IsOutcome(outcome):
		s.inDispositions.add(d.id, false, state)
	case state != nil && d.second:
		d.hasOutcome = true
		s.inDispositions.add(d.id, false, state)
	default:
		s.inDispositions.add(d.id, true, state)
		if r.cur.in == d { // d is a Stream that is still arriving
			r.cur.in = nil
		}
		r.untrackLocked(d)
	}
	s.chargeDispositionsLocked()
	s.markDirtyLocked()
	c.signalWriterLocked(b)
	return true
}

func (r *Receiver) initCountLocked(count uint32) {
	credit := r.limit // the count was 0 until now, so the limit equals the credit granted so far
	r.count, r.announced, r.maxAnnounced = count, count, count
	r.limit = count + credit
	r.announceCreditLocked(true)
}

// announceCreditLocked schedules a flow if the link's credit is less than, or at least twice, the credit that the peer has left
// from the last flow. If force is set, any change causes a flow.
func (r *Receiver) announceCreditLocked(force bool) {
	if r.remote == nil || r.pending || r.limit == r.announced {
		return
	}
	if force || serialLess(r.limit, r.announced) || r.limit-r.announced >= serialDistance(r.count, r.announced) {
		r.needFlow = true
		r.markDirtyLocked()
	}
}

func (r *Receiver) receiveFlowLocked(f *amqp.Flow) {
	notify := f.Properties != nil || (f.Available.Set && f.Available.Value != r.available)
	r.available = f.Available.Or(r.available)
	if f.DeliveryCount.Set && serialLess(r.count, f.DeliveryCount.Value) {
		// We count a delivery at its last frame, but some senders count it at the first frame. If a delivery is unfinished, the
		// sender's count already includes it, so do not count it again at the last frame.
		r.cur.counted = r.cur.counted || r.cur.open
		r.count = f.DeliveryCount.Value
		if serialLess(r.limit, r.count) {
			r.limit = r.count
			r.announced = r.count
		}
		if serialLess(r.maxAnnounced, r.count) {
			// The sender may transfer while maxAnnounced is ahead of count, and these 32-bit numbers wrap around. If maxAnnounced
			// stayed behind, a sender could advance its count so far that maxAnnounced looked ahead again, and so gain credit
			// that was never granted.
			r.maxAnnounced = r.count
		}
		r.meterLocked()
		r.announceCreditLocked(false)
	}
	c := r.session.conn
	if notify {
		c.events = append(c.events, event{kind: evSenderFlow, link: &r.link, extra: &eventExtra{properties: f.Properties}})
	}
	r.checkDrainedLocked()
}

// checkDrainedLocked queues the Drained event once a drain has consumed all credit.
func (r *Receiver) checkDrainedLocked() {
	if r.draining && serialDistance(r.count, r.limit) == 0 {
		r.draining = false
		c := r.session.conn
		c.events = append(c.events, event{kind: evDrained, link: &r.link})
	}
}

func (r *Receiver) senderStateLocked(d *inDelivery, state amqp.DeliveryState, settled bool) {
	c := r.session.conn
	if r.cur.in == d && r.cur.stream == nil {
		// The delivery is incomplete, so the Handler has not seen it yet.
		if state != nil {
			r.cur.state = boundedState(state)
		}
		if settled {
			r.cur.settled = true
			r.cur.disposed = true
			r.cur.in = nil
			r.untrackLocked(d)
		}
		return
	}
	if !d.refused {
		c.events = append(c.events, event{kind: evSenderState, link: &r.link, in: d, gen: d.gen, state: state, final: settled})
	}
	if settled {
		if r.cur.in == d {
			r.cur.settled = true
			r.cur.disposed = true
			r.cur.in = nil
		}
		r.untrackLocked(d)
	}
}

func (r *Receiver) trackLocked(id uint32) *inDelivery {
	c := r.session.conn
	c.chargeRecordsLocked(1)
	d := c.records.freeIn.get()
	if d == nil {
		d = &inDelivery{conn: c, gen: 1}
	}
	d.receiver = r
	d.id = id
	r.session.inUnsettled.put(id, d)
	r.unsettled.pushBack(d)
	return d
}

// untrackLocked recycles the record of a delivery, which makes the delivery's DeliveryRefs stale.
func (r *Receiver) untrackLocked(d *inDelivery) {
	c := r.session.conn
	c.chargeRecordsLocked(-1)
	r.session.inUnsettled.remove(d.id)
	r.unsettled.remove(d)
	d.gen++
	d.receiver = nil
	d.second = false
	d.hasOutcome = false
	d.refused = false
	c.records.freeIn.put(d, maxFreeRecords)
}

// maxFreeRecords limits the unused delivery records that a connection caches for each direction.
const maxFreeRecords = 4096

func (r *Receiver) loseDeliveriesLocked() {
	for r.unsettled.first != nil {
		r.untrackLocked(r.unsettled.first)
	}
}
