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

// subscription is the router's end of one link to a durable subscription or queue. It implements store.Subscription. The methods
// never block and never call the consumer, so the consumer may call them from a callback.
//
// A delivery goes through these steps:
//  1. It arrives from the leader, and enters deliveries.unacked and deliveries.waiting.
//  2. The consumer gets the delivery, which leaves waiting.
//  3. The consumer gives an outcome, which is sent to the leader.
//  4. The leader reports the outcome as committed, and the delivery leaves unacked.
//
// "The leader" is the leader of the shard that stores the subscription, and "the consumer" is the router's code that serves the
// AMQP client (store.Consumer). A session is the exchange with one leader (rpc.Session), not an AMQP session. The link reports
// all of unacked to each new leader, which makes a leader change invisible to the consumer.
type subscription struct {
	// This group of fields never changes.
	client   *Client
	req      store.SubscribeRequest
	consumer store.Consumer
	memory   *deliveryAccount

	// Set while opening, before the link joins its shard.
	options linkOptions
	shard   *shard
	link    linkID
	info    store.SubscriptionInfo
	// expires is set if the subscription's expiry policy is not "never". The end of the link's AMQP session or connection may
	// then start the expiry timeout, so ParentEnded reports these events to meta.
	expires bool

	marks shardMarks // guarded by shard.mu

	// mu guards all fields below. The types of these fields have no locks of their own, and do not refer to each other.
	mu     sync.Mutex
	phase  phase
	attach attachState
	ending detachState
	timer  *time.Timer // bounds the wait for the shard: first for the attach, then for the detach

	credit consumerCredit
	leader leaderSession
	usage  linkUsage
	// creditThrottle records the memory shortages that reduce this link's credit, as of the last subscription.send. Only the
	// shard's goroutine writes the field, so that goroutine may read it without mu.
	creditThrottle creditThrottle

	deliveries linkDeliveries
	ackTimeout ackTimeout
	gaps       linkGaps

	state   subscriptionState // as reported by the shard
	pending notifications
}

// phase is the lifecycle stage of a link. It only advances, except that reopenLocked takes a link from joining back to opening.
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
	// rebound is set, together with state, if the subscription's address has changed. Deliveries then wait for the State
	// callback, because the consumer must authorize the new address first.
	rebound  bool
	drained  bool
	readable []func() // OnReadable callbacks of large deliveries that have more bytes to read
	ended    *amqp.Error
}

// handleDeliver queues a delivery from the leader for the consumer.
func (s *subscription) handleDeliver(session *rpc.Session, m *rpc.Deliver) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.leader.session != session || s.phase == finished {
		// Ignore the delivery if the link has ended, or if the delivery comes from an old session. In the second case the link
		// has already attached again without listing this delivery, so the leader does not expect an outcome.
		return
	}
	s.leader.used++
	// The link may already hold a delivery of this message. If m has a higher attempt count, m is a new delivery that supersedes
	// the old one. Otherwise m is a duplicate, and is ignored.
	if d := s.deliveries.unacked[m.Seq]; d != nil && d.attempts >= m.Attempts {
		s.shard.markDirty(s) // The duplicate used the leader's credit but not the consumer's, so replenish the leader's credit.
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
	// After the consumer has exceeded the ack-timeout, the link is on probation (see ack_timeout.go): it may hold only one
	// delivery, not counting heldCopies, which the consumer never sees. A second delivery can still arrive if the leader sent it
	// before the link withdrew the leader's credit.
	exceedsProbation := s.ackTimeout.probation && len(s.deliveries.unacked) > len(s.ackTimeout.heldCopies)+1
	if s.phase >= deleting || exceedsProbation || s.ackTimeout.isPaused() {
		// The link is ending, or an ack-timeout restricts its deliveries, so the consumer must not get the message. Release the
		// delivery, because the leader needs an outcome to take the message back.
		s.releaseUndelivered(d)
		s.shard.markDirty(s)
		return
	}
	if s.ackTimeout.isProbing() && slices.Contains(s.ackTimeout.ignoredSeqs, d.seq) {
		// The consumer has already let this message time out, and the link is now testing (probing) whether the consumer settles
		// a different message. So keep this new copy in heldCopies without delivering it. If the link released the copy, the
		// leader would resend the same message instead of the next.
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
		// The deliveries have used up the credit, which completes the drain. The leader has no reason to send Drained, so end the
		// drain here.
		s.endDrain()
	}
	if s.capacity() == 0 {
		s.shard.markDirty(s) // The link is full, so withdraw the leader's remaining credit.
	}
	s.refill()
}

// Release stops counting the payload against the delivery memory. The consumer calls it through store.Delivery.Buffer.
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

// handleAttached processes the leader's attach response. The link's first response also answers the consumer's attach.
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
		// Prefer the address that the shard reports to the address from meta. When an operator edits the subscription, the shard
		// learns of the edit before meta finishes it, so the shard's address is newer.
		s.info.Address = cmp.Or(s.state.Address, s.info.Address)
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
		s.shard.markDirty(s) // The update may have removed the ack-timeout, which ends the probation, so recompute the leader's credit.
	}
	s.ackTimeout.setLimit(s.state.Limits.AckTimeout(), s.deliveries.unacked)
}

// handleOutcomeAck forgets the deliveries whose outcomes the leader has committed or ignored.
func (s *subscription) handleOutcomeAck(ack *rpc.OutcomeAck) {
	s.mu.Lock()
	defer s.mu.Unlock()
	report := &s.pending.settled
	if ack.Ignored {
		// The leader ignored these outcomes, because the deliveries were no longer assigned to this link. The messages may be
		// delivered again, so report the outcomes as unconfirmed.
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
			// The consumer has declared the message undeliverable-here. The delivery is now forgotten, so keep its seq in parked,
			// because a new leader must also learn not to send the message to this link.
			s.deliveries.parked.add(d.seq)
		}
		// d may have carried a report of partition loss: messages that a router without a lease did not store for this
		// subscription. If the consumer accepted that report, tell meta.
		s.ackLoss(d)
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
