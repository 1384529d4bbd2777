package endpoint

import (
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// A Receiver is a [Link] on which the peer sends and this side receives.
type Receiver struct {
	link

	stretch uint64 // the last stretch of events in which Conn.markMore saw a delivery of this link; owned by the reader

	count           uint32 // delivery-count (2.6.7)
	limit           uint32 // desired delivery-limit: count plus credit
	announced       uint32 // delivery-limit in the last flow sent
	maxAnnounced    uint32 // highest delivery-limit ever sent
	withheld        uint32 // credit to deduct from future grants
	meter           creditMeter
	paused          bool // see PauseCredit
	draining        bool
	available       uint32
	properties      map[amqp.Symbol]any // sent with the next flow
	streamThreshold uint64              // see Config.StreamThreshold
	streamHead      uint64              // see SetStreamHead; 0 if it is not set
	checkStreams    bool                // see CheckStreams
	joinStreams     bool                // see JoinStreams
	errantAfter     uint64              // highest Session.transfers that the peer can reach without having read the local detach

	unsettled list[inDelivery, *inDelivery]
	cur       partial

	partialSize atomic.Int64 // memory used by cur; read by partialSet.evict
	backlogged  atomic.Int32 // see SetBacklogged
	heldBack    atomic.Int32 // see HoldBack
	// refusing makes the reader refuse the link's messages during HoldBack, instead of pausing for memory. Guarded by Conn.mu.
	refusing             bool
	closeWhenOutOfMemory atomic.Bool // see SetCloseWhenOutOfMemory
}

// partial is the delivery that a Receiver is currently receiving.
type partial struct {
	open       bool
	discard    bool // discard the remaining frames
	refused    bool // refused for lack of memory
	counted    bool // a flow from the sender has already added the delivery to Receiver.count
	settled    bool
	disposed   bool // settled by a disposition rather than a transfer
	registered bool // in the Budget's partialSet
	id         uint32
	format     uint32
	in         *inDelivery // nil if settled
	message    *Message
	ahead      *Stream // replaces message above the stream threshold, while reading ahead
	stream     *Stream // replaces ahead once the Handler has seen the delivery
	state      amqp.DeliveryState
	tag        [amqp.MaxTagSize]byte
	tagLen     int

	checkedSize uint64        // size() at the last call of expirePartial
	behind      time.Duration // how far the sender is behind minUnfinishedRate; see unfinishedTimeout
}

// size returns the number of payload bytes received.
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

// inDelivery is an unsettled incoming delivery. Records are reused; gen invalidates old DeliveryRefs.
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
	r.maxAnnounced = r.limit // pipelined transfers may use the initial credit before the flow is written
	r.announceCreditLocked(true)
	if r.properties != nil && !r.needFlow { // properties set while pending need a flow even if there is no credit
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
// credit, because the peer may already be using that credit, and some peers (go-amqp) underflow to about four billion when the
// credit drops below the amount used.
func (r *Receiver) Withhold(n uint32) {
	c := r.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	r.withheld += n
}

// deductWithheldLocked returns the part of a grant of n that remains after withheld credit is deducted.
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

// initCountLocked adopts the sender's initial delivery-count.
func (r *Receiver) initCountLocked(count uint32) {
	credit := r.limit // granted before the count was known
	r.count, r.announced, r.maxAnnounced = count, count, count
	r.limit = count + credit
	r.announceCreditLocked(true)
}

// announceCreditLocked schedules a flow if the credit has shrunk, or has at least doubled, compared with the credit that the peer
// knows of. If force is set, any change causes a flow.
func (r *Receiver) announceCreditLocked(force bool) {
	if r.remote == nil || r.pending || r.limit == r.announced {
		return
	}
	if force || serialLess(r.limit, r.announced) || r.limit-r.announced >= serialDistance(r.count, r.announced) {
		r.needFlow = true
		r.markDirtyLocked()
	}
}

// receiveFlowLocked processes the link state in the sender's flow.
func (r *Receiver) receiveFlowLocked(f *amqp.Flow) {
	notify := f.Properties != nil || (f.Available.Set && f.Available.Value != r.available)
	r.available = f.Available.Or(r.available)
	if f.DeliveryCount.Set && serialLess(r.count, f.DeliveryCount.Value) {
		// Some senders count a delivery at its first frame. The current delivery must then not be counted again at the last
		// frame.
		r.cur.counted = r.cur.counted || r.cur.open
		r.count = f.DeliveryCount.Value
		if serialLess(r.limit, r.count) {
			r.limit = r.count
			r.announced = r.count
		}
		if serialLess(r.maxAnnounced, r.count) {
			r.maxAnnounced = r.count // Otherwise the sender could gain credit by advancing the count until the count wraps.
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

// senderStateLocked applies the sender's disposition to d.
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

// trackLocked creates the record of an unsettled delivery.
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

// loseDeliveriesLocked discards all unsettled deliveries.
func (r *Receiver) loseDeliveriesLocked() {
	for r.unsettled.first != nil {
		r.untrackLocked(r.unsettled.first)
	}
}
