package storeclient

import (
	"cmp"
	"maps"
	"slices"
	"sync"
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
	// These never change.
	client   *Client
	req      store.SubscribeRequest
	consumer store.Consumer
	memory   *deliveryAccount

	// Set while opening, before the link joins its shard.
	options linkOptions
	shard   *shard
	link    linkID
	info    store.SubscriptionInfo
	expires bool // the terminus can expire, so meta must also learn when the session and connection end

	marks shardMarks // guarded by shard.mu

	// mu guards all that follows. A part does not lock, and does not refer to the other parts.
	mu     sync.Mutex
	phase  phase
	attach attachState
	ending detachState
	timer  *time.Timer // bounds the wait for the shard: first for the attach, then for the detach

	credit         consumerCredit
	leader         leaderSession
	usage          linkUsage
	creditThrottle creditThrottle // at the last send; only the shard's goroutine writes it, and may read it without mu

	deliveries linkDeliveries
	ackTimeout ackTimeout
	gaps       linkGaps

	state   subscriptionState // as reported by the shard
	pending notifications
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

// handleDeliver queues a delivery from the leader for the consumer.
func (s *subscription) handleDeliver(session *rpc.Session, m *rpc.Deliver) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.leader.session != session || s.phase == finished {
		// The link has ended, or has attached in a newer session without listing this delivery.
		return
	}
	s.leader.used++
	// If the link holds this message already, the attempts tell a duplicate from a new delivery that replaces the old.
	if d := s.deliveries.unacked[m.Seq]; d != nil && d.attempts >= m.Attempts {
		s.shard.markDirty(s) // the duplicate used the leader's credit but not the consumer's, so replace it
		return
	} else if d != nil {
		s.supersede(d)
		d.releaseOutcome()
	}
	d := &delivery{sub: s, seq: m.Seq, attempts: m.Attempts, bucket: m.Bucket, msg: m, arrivedAt: time.Now()}
	if m.Gap != nil {
		d.gap = &carriedGap{span: store.GapSpan{After: m.Gap.After, Through: m.Gap.Version}}
	}
	s.deliveries.add(d)
	s.countRecords()
	s.deliveries.parked.remove(m.Seq)
	// On probation, which follows an ack-timeout, the link may hold only one delivery.
	// A further one was in transit when the credit was withdrawn.
	exceedsProbation := s.ackTimeout.probation && len(s.deliveries.unacked) > len(s.ackTimeout.heldCopies)+1
	if s.phase >= deleting || exceedsProbation || s.ackTimeout.isPaused() {
		// The consumer must not get the message, but the leader needs an outcome to take it back.
		s.releaseUndelivered(d)
		s.shard.markDirty(s)
		return
	}
	if s.ackTimeout.isProbing() && slices.Contains(s.ackTimeout.ignoredSeqs, d.seq) {
		// If the link returned it, the leader would send it again instead of the next message.
		d.msg = nil
		s.ackTimeout.heldCopies = append(s.ackTimeout.heldCopies, d)
		s.shard.markDirty(s)
		return
	}
	if m.TailSize > 0 {
		d.tail = &deliveryTail{delivery: d, size: m.TailSize}
		s.deliveries.tails = append(s.deliveries.tails, d.tail)
	}
	size := int64(len(m.Payload) + len(m.Annotations))
	d.size.Store(size)
	s.usage.add(size)
	s.memory.acquire(size)
	s.credit.received++
	s.deliveries.waiting = append(s.deliveries.waiting, d)
	s.shard.markReady(s)
	if s.credit.drain && s.credit.isUsedUp() {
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
	s.usage.free(n)
	s.refill()
}

// handleAttached processes the leader's attach response. The first one answers the consumer's attach.
func (s *subscription) handleAttached(st *pb.SubscriptionStatus) {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch s.phase {
	case joining:
		s.phase = attached
		s.state = stateOf(st)
		s.ackTimeout.setLimit(s.state.Limits.AckTimeout(), s.deliveries.unacked)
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
	s.ackTimeout.setLimit(s.state.Limits.AckTimeout(), s.deliveries.unacked)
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
		d := s.deliveries.unacked[i.Seq]
		if d == nil || d.outcome == nil || d.attempts != i.Attempts {
			// The acknowledgment is a repeat, or belongs to a delivery that has been superseded.
			continue
		}
		delete(s.deliveries.unacked, i.Seq)
		d.releaseOutcome()
		if undeliverable(d) && s.phase < deleting {
			// The record ends here, but a new leader must still learn not to send the message to this link.
			s.deliveries.parked.add(d.seq)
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
