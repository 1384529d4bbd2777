package storeclient

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// subscription is the router's end of one link to a durable subscription or queue. It implements store.Subscription.
// Its methods never block and never call the consumer, so the consumer may call them from its callbacks.
//
// A delivery enters unacked and waiting when it arrives, leaves waiting when the consumer gets it, gets an outcome, and
// leaves unacked when the leader reports that outcome as committed. Each new leader is sent all of unacked, which makes
// a leader change invisible to the consumer.
type subscription struct {
	client       *Client
	req          store.SubscribeRequest
	options      linkOptions
	consumer     store.Consumer
	memory       *deliveryAccount
	withdrawOpen func() bool // see userWorkers.add; set by Subscribe
	cancelOpen   func()      // ends the request to meta; nil until that begins, and guarded by mu

	// Set while opening, before the link joins its shard.
	shard   *shard
	link    linkID
	info    store.SubscriptionInfo
	expires bool // the terminus can expire, so meta must also learn when the session and connection end

	// Guarded by shard.mu.
	isDirty, isReady bool

	restraint restraint // at the last send; written by the shard's goroutine, under mu

	mu             sync.Mutex
	phase          phase
	attachAnswered bool // Consumer.Attached has been called

	// The consumer's credit, in deliveries since the link began. The leader may send limit - received more.
	limit     uint64
	received  uint64 // deliveries received from the leader
	delivered uint64 // deliveries given to the consumer
	drain     bool
	requested uint64 // the limit that the consumer gave; a drain lowers only limit

	waiting    []*delivery     // received, and not yet given to the consumer
	tails      []*deliveryTail // tails that are not fully fetched
	unacked    map[uint64]*delivery
	superseded map[store.Handle]struct{} // deliveries that the consumer has not settled; see supersede
	records    int                       // see countRecords
	bytes      int64                     // unreleased payload bytes
	avgSize    int64                     // moving average of the payload size
	deferred   uint64                    // the part of the consumer's credit that memory did not allow
	freed      uint64                    // number of releases, which shows progress
	lastSample memorySample

	// State of the session with the leader. The counts restart with each session.
	session    *rpc.Session
	used       uint64
	allowed    uint64 // the credit limit that was sent
	announced  uint64 // the deferred credit that was sent
	draining   bool   // the drain flag that was sent
	detachSent bool
	unsent     []*delivery       // deliveries whose outcome has not been sent in this session
	unsentLate []rpc.OutcomeItem // see rpc.FlagLate

	parked parkedSet

	// buckets holds, by rpc.Deliver.Bucket, the position of the latest delivery, so that a new leader keeps the link's groups.
	buckets map[uint16]uint64

	ackTimeout ackTimeout

	pending notifications
	state   subscriptionState // as reported by the shard

	gaps linkGaps

	recovery   uint64 // the ID of the shard's last recovery when the link first attached
	attachSent bool   // an attach has been sent to some leader
	reopens    uint8  // see reopenLocked

	// Detaching.
	detached    bool // the consumer must not be called again
	detachInfo  store.DetachInfo
	keepOnClose bool              // see unsubscribes
	done        func(*amqp.Error) // nil once it has been called
	timer       *time.Timer       // bounds the wait for the shard: first for the attach, then for the detach
}

// phase is the lifecycle stage of a link. It only advances, except in reopenLocked.
type phase uint8

const (
	opening   phase = iota // waiting for meta
	joining                // waiting for the shard
	attached               // the consumer may be called
	deleting               // waiting for meta to delete the subscription; outcomes are still sent
	detaching              // waiting for the leader to commit the outcomes
	finished
)

// notifications holds the pending consumer callbacks other than deliveries.
type notifications struct {
	attached    bool
	settled     []store.Handle
	unconfirmed []store.Handle
	overdue     []store.Handle
	state       bool
	rebound     bool // with state: the address has changed, and the consumer must authorize it before the next delivery
	drained     bool
	readable    []func() // OnReadable callbacks of tails
	ended       *amqp.Error
}

// delivery is a message that the leader has sent and whose outcome is not committed yet.
type delivery struct {
	sub *subscription
	seq uint64
	gap *carriedGap  // may be nil
	msg *rpc.Deliver // nil once the consumer has got it, or never will
	// arrivedAt is store.Delivery.ArrivedAt.
	arrivedAt time.Time
	size      atomic.Int64  // payload bytes; 0 once released
	tail      *deliveryTail // nil unless the message is large

	// Guarded by sub.mu.
	attempts    uint32 // as in the Deliver
	bucket      uint16 // as in the Deliver
	delivered   bool   // the consumer has got it
	ordinal     uint64 // how many deliveries the consumer had got before
	overdue     bool   // it is being taken back because of the ack-timeout
	probation   bool   // with overdue: the timeout has started or continued a probation
	blameless   bool   // with overdue: it counts no failure
	outcome     *rpc.OutcomeItem
	outcomeSize int32           // what is charged for the details of outcome
	outcomeBuf  rpc.OutcomeItem // backs outcome
}

// handleDeliver queues a delivery from the leader for the consumer.
func (s *subscription) handleDeliver(session *rpc.Session, m *rpc.Deliver) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.session != session || s.phase == finished {
		// The link has ended, or has attached in a newer session without listing this delivery.
		return
	}
	s.used++
	// If the link holds this message already, the attempts tell a duplicate from a new delivery that replaces the old.
	if d := s.unacked[m.Seq]; d != nil && d.attempts >= m.Attempts {
		s.client.counters.duplicates.Add(1)
		s.shard.markDirty(s) // the duplicate used the leader's credit but not the consumer's, so replace it
		return
	} else if d != nil {
		s.supersede(d)
		d.releaseOutcome()
	}
	d := &delivery{sub: s, seq: m.Seq, attempts: m.Attempts, msg: m, arrivedAt: time.Now()}
	if d.bucket = m.Bucket; d.bucket != 0 {
		if s.buckets == nil {
			s.buckets = map[uint16]uint64{}
		}
		s.buckets[d.bucket] = m.Seq
	}
	if m.Gap != nil {
		d.gap = &carriedGap{span: store.GapSpan{After: m.Gap.After, Through: m.Gap.Version}}
	}
	s.unacked[m.Seq] = d
	s.countRecords()
	s.parked.remove(m.Seq)
	// On probation, which follows an ack-timeout, the link may hold only one delivery.
	// A further one was in transit when the credit was withdrawn.
	exceedsProbation := s.ackTimeout.probation && len(s.unacked) > len(s.ackTimeout.held)+1
	if s.phase >= deleting || exceedsProbation || s.ackTimeout.isPaused() {
		// The consumer must not get the message, but the leader needs an outcome to take it back.
		s.releaseUndelivered(d)
		s.shard.markDirty(s)
		return
	}
	if s.ackTimeout.isProbing() && slices.Contains(s.ackTimeout.ignored, d.seq) {
		// If the link returned it, the leader would send it again instead of the next message.
		d.msg = nil
		s.ackTimeout.held = append(s.ackTimeout.held, d)
		s.shard.markDirty(s)
		return
	}
	if m.TailSize > 0 {
		d.tail = &deliveryTail{delivery: d, size: m.TailSize}
		s.tails = append(s.tails, d.tail)
	}
	size := int64(len(m.Payload) + len(m.Annotations))
	d.size.Store(size)
	s.bytes += size
	s.memory.acquire(size)
	s.avgSize += (size - s.avgSize) / 8
	s.received++
	s.waiting = append(s.waiting, d)
	s.shard.markReady(s)
	if s.drain && s.limit <= s.received {
		// The deliveries have used up the credit, so the leader has no reason to send Drained.
		s.endDrain()
	}
	if s.capacity() == 0 {
		s.shard.markDirty(s) // withdraw the leader's remaining credit
	}
	s.refill()
}

// Release stops counting the payload against the memory budget. It is the store.Delivery.Buffer of the delivery.
func (d *delivery) Release() {
	s := d.sub
	n := d.size.Swap(0)
	if n == 0 {
		// The payload is empty, or the link has released it already.
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.free(n)
}

func (s *subscription) free(n int64) {
	s.memory.release(n)
	s.bytes -= n
	s.freed++
	s.refill()
}

// refill passes on withheld credit once the leader has used half of what memory allows, which avoids a message per
// delivery.
func (s *subscription) refill() {
	// The leader's unused credit is allowed - used. The min guards against credit that was lowered below used.
	if s.deferred > 0 && s.phase < deleting && s.capacity() >= 2*(s.allowed-min(s.used, s.allowed)) {
		s.shard.markDirty(s)
	}
}

// capacity returns how many more deliveries fit in the link's memory. It is at least 1 while the link holds and owes
// nothing, unless its user is withheld.
func (s *subscription) capacity() uint64 {
	cfg := &s.client.cfg
	switch {
	case s.bytes >= cfg.LinkDeliveryBytes, s.isRestrained():
		return 0
	case s.restraint.shortOfRecords, s.ackTimeout.probation:
		// The link is not restrained, so it has nothing unsettled and may have one delivery.
		return 1
	case !s.memory.scarce():
		// Credit counts messages, so estimate how many fit. At least one does, or large messages would stall the link.
		return uint64(max((cfg.LinkDeliveryBytes-s.bytes)/max(s.avgSize, minAvgSize), 1))
	case s.bytes > 0:
		// Memory is scarce, so the link gets its next message only after it has released the previous one.
		return 0
	}
	return 1
}

// isRestrained reports whether the link's deliveries are paused because of what it or all of its user's links hold.
func (s *subscription) isRestrained() bool {
	if s.ackTimeout.probation && len(s.unacked) > len(s.ackTimeout.held) {
		// Waiting for the commit of the outcomes also lets the deliveries that were in transit arrive first.
		return true
	}
	return s.ackTimeout.isPaused() || s.restraint.withheld || (s.restraint.shortOfRecords && s.records > 0)
}

// initialAvgSize is the assumed payload size before the first delivery, and minAvgSize the lowest that is ever assumed.
const (
	initialAvgSize = 16 << 10
	minAvgSize     = 64
)

// credit returns how many more deliveries the leader may send.
func (s *subscription) credit() uint64 {
	s.deferred = 0
	if s.phase >= deleting || s.limit <= s.received {
		return 0
	}
	n, capacity := s.limit-s.received, s.capacity()
	// If memory holds back some of the credit, refill passes it on later.
	s.deferred = n - min(n, capacity)
	return min(n, capacity)
}

// Credit implements store.Subscription.
func (s *subscription) Credit(seen uint64, n uint32, drain bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.phase >= deleting {
		return
	}
	limit := seen + uint64(n)
	s.limit = limit
	s.requested = limit
	s.drain = drain
	s.pending.drained = false
	if drain && s.limit <= s.received {
		// The received deliveries already use up the credit.
		s.drain = false
		s.pending.drained = true
	}
	if s.shard != nil && s.phase >= joining {
		s.shard.markReady(s)
		s.shard.markDirty(s)
	} else if drain && s.req.Lookup && s.phase == attached {
		s.client.spawn(func() { s.consumer.Drained(limit) }) // a lookup has no shard and never delivers
	}
}

// abandonDrain answers a drain while the shard has no leader: no message is available, so the credit is used up.
func (s *subscription) abandonDrain() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.abandonDrainLocked()
}

func (s *subscription) abandonDrainLocked() {
	if s.drain && s.phase == attached {
		s.limit = s.received
		s.endDrain()
	}
}

// handleAttached processes the leader's attach response. The first one answers the consumer's attach.
func (s *subscription) handleAttached(st *pb.SubscriptionStatus) {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch s.phase {
	case joining:
		s.phase = attached
		s.state = stateOf(st)
		s.ackTimeout.setLimit(s.state.Limits.AckTimeout(), s.unacked)
		properties := attachProperties(s.info.Name, s.currentState())
		maps.Copy(properties, s.info.Properties)
		adjustStart(properties, s.state)
		s.info.Properties = properties
		s.info.Address = cmp.Or(s.state.Address, s.info.Address) // the shard learns of an edit before meta finishes it
		s.info.StoredAddresses = s.state.StoredAddresses
		s.pending.attached = true
	case attached:
		// The link has attached again in a new session. The consumer sees only a state update.
		s.setState(st)
	default:
		return
	}
	s.shard.markReady(s)
}

func (s *subscription) handleStatus(st *pb.SubscriptionStatus) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.phase != attached {
		return
	}
	s.setState(st)
	s.shard.markReady(s)
}

func (s *subscription) setState(st *pb.SubscriptionStatus) {
	addressesDiffer := st.GetAddress() != s.state.Address || st.GetStoredAddresses() != s.state.StoredAddresses
	s.pending.rebound = s.pending.rebound || addressesDiffer
	s.state = stateOf(st)
	s.pending.state = true
	if s.ackTimeout.probation {
		s.shard.markDirty(s) // removing the ack-timeout ends the probation
	}
	s.ackTimeout.setLimit(s.state.Limits.AckTimeout(), s.unacked)
}

// handleDrained processes the leader's report that it has nothing more to send, which uses up the credit through limit.
func (s *subscription) handleDrained(session *rpc.Session, limit uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.session != session || s.phase >= deleting {
		return
	}
	// If the leader has used all of its credit, it may have more messages, for which it lacked credit.
	idle := s.used < limit
	s.used = max(s.used, limit)
	answersCurrentDrain := s.drain && s.draining && limit == s.allowed
	if answersCurrentDrain && idle {
		s.limit = s.received
		s.endDrain()
		return
	}
	// The report is for an earlier limit, or for only part of the consumer's credit.
	s.shard.markDirty(s)
}

// endDrain schedules Consumer.Drained.
func (s *subscription) endDrain() {
	s.drain = false
	s.draining = false
	s.pending.drained = true
	s.shard.markReady(s)
	if s.announced > 0 {
		s.shard.markDirty(s) // the drain has used up the deferred credit too
	}
}

// handleOutcomeAck forgets the deliveries whose outcomes the leader has committed or ignored.
func (s *subscription) handleOutcomeAck(ack *rpc.OutcomeAck) {
	s.mu.Lock()
	defer s.mu.Unlock()
	report := &s.pending.settled
	if ack.Ignored {
		// The leader no longer had these deliveries for this link, so the messages may be delivered again.
		report = &s.pending.unconfirmed
	}
	*report = slices.Grow(*report, len(ack.Items))
	for _, i := range ack.Items {
		d := s.unacked[i.Seq]
		if d == nil || d.outcome == nil || d.attempts != i.Attempts {
			// The acknowledgment is a repeat, or belongs to a delivery that has been superseded.
			continue
		}
		delete(s.unacked, i.Seq)
		d.releaseOutcome()
		if undeliverable(d) && s.phase < deleting {
			// The record ends here, but a new leader must still learn not to send the message to this link.
			s.parked.add(d.seq)
		}
		// If d carried partition loss and was accepted, this acknowledges the loss to meta.
		s.ackLoss(d)
		// The consumer learns only of the deliveries that it has got.
		if s.phase == attached && d.delivered {
			*report = append(*report, s.handle(d))
		}
	}
	s.recordsFreed()
	if len(*report) > 0 || s.pending.state {
		s.shard.markReady(s)
	}
}

func (s *subscription) handle(d *delivery) store.Handle {
	return store.Handle{Shard: s.shard.id, Seq: d.seq, Count: d.attempts}
}
