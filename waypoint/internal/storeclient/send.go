package storeclient

import (
	"cmp"
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// maxOutcomeItems bounds the items in one Outcome message.
const maxOutcomeItems = 1000

// leaderSession is what a link has exchanged with the leader in one session. It is guarded by subscription.mu.
type leaderSession struct {
	session *rpc.Session // in which the link has attached, or nil

	used       uint64 // the credit that the leader has used
	allowed    uint64 // the credit limit that was sent
	announced  uint64 // the deferred credit that was sent
	draining   bool   // the drain flag that was sent
	detachSent bool

	unsent     []*delivery       // deliveries whose outcome has not been sent in this session
	unsentLate []rpc.OutcomeItem // see rpc.FlagLate
}

// restart begins to count for a new session.
func (l *leaderSession) restart(session *rpc.Session) {
	l.session = session
	l.used = 0
	l.announced = 0
	l.detachSent = false
}

// unusedCredit returns how many more deliveries the leader may send. The limit may have been lowered below what it has used.
func (l *leaderSession) unusedCredit() uint64 { return l.allowed - min(l.used, l.allowed) }

// updateCredit records the credit that the leader is to have, and reports whether it must be sent.
func (l *leaderSession) updateCredit(limit, deferred uint64, drain bool) (hasChanged bool) {
	hasChanged = limit != l.allowed || deferred != l.announced || drain != l.draining
	l.allowed = limit
	l.announced = deferred
	l.draining = drain
	return hasChanged
}

// send sends the link's pending attach, outcomes, detach, fetches and credit. Only the shard's goroutine calls it.
// recovery is from the session's Welcome.
func (s *subscription) send(session *rpc.Session, recovery uint64) {
	s.mu.Lock()
	if s.phase == opening || s.phase == finished {
		// The link was marked before it was reopened or ended.
		s.mu.Unlock()
		return
	}
	if !s.attach.checkRecovery(recovery) {
		s.mu.Unlock()
		s.handleEnded(string(amqp.ErrCondDetachForced), "the cluster was recovered or restored from an earlier state; attach again")
		return
	}
	defer s.mu.Unlock()
	// All credit decisions until the next send use this snapshot. markThrottleChanges notices when it is outdated.
	s.creditThrottle = s.currentCreditThrottle()
	if s.leader.session != session {
		s.attachTo(session)
	}
	if !s.ackTimeout.isProbing() {
		s.returnHeldCopies()
	}
	if s.ackTimeout.probation && s.isThrottled() && s.leader.unusedCredit() > 0 {
		// After an ack-timeout the link may hold one delivery at a time, so withdraw the leader's unused credit.
		// This must precede the outcomes, or the leader would send the same messages straight back.
		s.leader.allowed = s.leader.used
		s.leader.draining = false
		session.Send(&pb.Credit{Sub: s.link.sub, Gen: s.link.gen, Limit: s.leader.allowed, Deferred: s.leader.announced})
	}
	s.sendOutcomes(session)
	// The detach follows the outcomes, so the leader's response confirms that they are committed.
	if s.phase == detaching && !s.leader.detachSent {
		s.leader.detachSent = true
		session.Send(&pb.Detach{Sub: s.link.sub, Gen: s.link.gen})
	}
	if s.phase == detaching {
		return
	}
	s.fetchTails(session)
	if s.isThrottled() {
		// The consumer may wait for the end of its drain before it reads or settles what holds the link back.
		s.abandonDrainLocked()
	}
	credit := s.creditForLeader()
	limit := s.leader.used + credit // the leader counts deliveries since the attach in this session
	drain := s.credit.drain && credit > 0
	if s.leader.updateCredit(limit, s.credit.deferred, drain) {
		session.Send(&pb.Credit{Sub: s.link.sub, Gen: s.link.gen, Limit: limit, Deferred: s.credit.deferred, Drain: drain})
	}
}

// attachTo attaches the link in a new session, listing its unacknowledged deliveries and its credit. It requeues the
// uncommitted outcomes, which may have been lost with the previous session.
func (s *subscription) attachTo(session *rpc.Session) {
	s.leader.restart(session)
	s.attach.sent = true
	s.deliveries.cancelFetches()
	credit := s.creditForLeader()
	s.leader.allowed = credit
	s.leader.draining = s.credit.drain && credit > 0
	unacked := make([]*pb.UnackedDelivery, 0, len(s.deliveries.unacked))
	s.leader.unsent = s.leader.unsent[:0]
	for _, d := range s.deliveries.unacked {
		u := &pb.UnackedDelivery{Seq: d.seq, Attempts: d.attempts, Bucket: uint32(d.bucket)}
		if d.gap != nil {
			u.GapAfter = d.gap.span.After
			u.GapVersion = d.gap.span.Through
		}
		unacked = append(unacked, u)
		if d.outcome != nil {
			s.leader.unsent = append(s.leader.unsent, d)
		}
	}
	slices.SortFunc(unacked, func(a, b *pb.UnackedDelivery) int { return cmp.Compare(a.Seq, b.Seq) })
	slices.SortFunc(s.leader.unsent, func(a, b *delivery) int { return cmp.Compare(a.seq, b.seq) })
	// These are the messages that the consumer declared undeliverable here. The leader must not send them again.
	parked := s.parkedPositions()
	// Entries that do not fit into the Attach are sent ahead of it.
	for len(unacked) > rpc.MaxUnackedPerMessage || len(parked) > rpc.MaxUnackedPerMessage {
		h, p := min(len(unacked), rpc.MaxUnackedPerMessage), min(len(parked), rpc.MaxUnackedPerMessage)
		session.Send(&pb.AttachPrefix{Sub: s.link.sub, Gen: s.link.gen, Unacked: unacked[:h], Parked: parked[:p]})
		unacked, parked = unacked[h:], parked[p:]
	}
	// A bucket is a hash of a group-id. The claims keep each message group with this link under a new leader.
	buckets := s.deliveries.bucketClaims()
	var expression string
	// A queue's selector belongs to the link. Any other is part of the subscription, which the shard knows.
	if s.req.Queue {
		expression, _, _ = selector.FromFilters(s.req.Source.Filter) // the router has validated it
	}
	session.Send(&pb.Attach{
		Sub: s.link.sub, Gen: s.link.gen, Name: s.info.Name, Selector: expression, Credit: credit, Drain: s.leader.draining,
		Unacked: unacked, Parked: parked, Active: s.phase != joining && !s.state.Standby, Buckets: buckets, Forwarder: s.options.forwarder,
	})
}

func (s *subscription) sendOutcomes(session *rpc.Session) {
	for unsent := s.leader.unsent; len(unsent) > 0; {
		n := min(len(unsent), maxOutcomeItems)
		// All links of the shard reuse this message, since only the shard's goroutine sends.
		m := &s.shard.outcome
		m.Sub = s.link.sub
		m.Gen = s.link.gen
		m.Items = m.Items[:0]
		for _, d := range unsent[:n] {
			m.Items = append(m.Items, *d.outcome)
		}
		session.Send(m)
		clear(m.Items)
		s.shard.progress.outcomesSent.Store(true)
		unsent = unsent[n:]
	}
	clear(s.leader.unsent)
	s.leader.unsent = s.leader.unsent[:0]
	for items := range slices.Chunk(s.leader.unsentLate, 1) { // they are rare, and a rejection can be large
		session.Send(&rpc.Outcome{Sub: s.link.sub, Gen: s.link.gen, Items: items})
	}
	s.leader.unsentLate = nil
}
