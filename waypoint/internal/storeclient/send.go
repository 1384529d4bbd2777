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

// leaderSession records what a consumer's link has exchanged with the shard's leader in one rpc.Session (a session between nodes,
// not an AMQP session). In each new session, for example after a leader change, the link must attach again. It is guarded by
// subscription.mu.
type leaderSession struct {
	session *rpc.Session // the session with the shard's leader in which the link has attached, or nil

	used       uint64 // the credit that the leader has used since the link attached in this session
	allowed    uint64 // the last credit limit sent to the leader; cumulative, like used
	announced  uint64 // the credit withheld for lack of memory (consumerCredit.deferred), as last reported to the leader
	draining   bool   // the last drain flag sent to the leader
	detachSent bool

	acksMayWait bool // the last pb.Credit.AcksMayWait sent to the leader
	wantsCommit bool // the next send must ask the leader to commit the outcomes that it holds

	unsent     []*delivery       // deliveries whose outcome has not been sent in this session
	unsentLate []rpc.OutcomeItem // outcomes that arrived after the ack-timeout; see rpc.FlagLate

	omittedGaps []rpc.OutcomeItem // deliveries that went to the consumer without their gap report; see rpc.FlagsGapOmitted
}

// restart resets the counters for a new session.
func (l *leaderSession) restart(session *rpc.Session) {
	l.session = session
	l.used = 0
	l.announced = 0
	l.acksMayWait = false
	l.detachSent = false
}

// unusedCredit returns how many more deliveries the leader may send. l.allowed may have been lowered below l.used.
func (l *leaderSession) unusedCredit() uint64 { return l.allowed - min(l.used, l.allowed) }

// updateCredit records the values for the next pb.Credit message. It reports whether they differ from the values that were last
// sent to the leader, in which case the caller must send the message.
func (l *leaderSession) updateCredit(limit, deferred uint64, drain, acksMayWait bool) (hasChanged bool) {
	hasChanged = limit != l.allowed || deferred != l.announced || drain != l.draining || acksMayWait != l.acksMayWait
	l.acksMayWait = acksMayWait
	l.allowed = limit
	l.announced = deferred
	l.draining = drain
	return hasChanged
}

// send sends the link's pending messages to the leader: attach, outcomes, detach, requests for the rest (tail) of large messages,
// and credit. recovery is the ID of the shard's last disaster recovery. If that ID has changed since the link first attached,
// send ends the link instead (see attachState.checkRecovery). Only the shard's goroutine calls send.
func (s *subscription) send(session *rpc.Session, recovery uint64) {
	s.mu.Lock()
	if s.phase == opening || s.phase == finished {
		// Since this call was scheduled, the link has ended or is asking the meta leader to open the subscription again
		// (reopenLocked), so there is nothing to send.
		s.mu.Unlock()
		return
	}
	if !s.attach.checkRecovery(recovery) {
		s.mu.Unlock()
		s.handleEnded(string(amqp.ErrCondDetachForced), "the cluster was recovered or restored from an earlier state; attach again")
		return
	}
	defer s.mu.Unlock()
	// Take a snapshot of the memory shortages that reduce this link's credit. All credit decisions until the next send use the
	// snapshot, and markThrottleChanges schedules another send when the snapshot is outdated.
	s.creditThrottle = s.currentCreditThrottle()
	if s.leader.session != session {
		s.attachTo(session)
	}
	if !s.ackTimeout.isProbing() {
		s.returnHeldCopies()
	}
	if s.ackTimeout.probation && s.isThrottled() && s.leader.unusedCredit() > 0 {
		// After an ack-timeout the link is on probation, and may hold only one delivery at a time. The link can take no delivery
		// now, so withdraw the leader's unused credit. The withdrawal must precede the outcomes, or the leader would use the
		// credit to immediately redeliver the messages that the outcomes give back.
		s.leader.allowed = s.leader.used
		s.leader.draining = false
		s.leader.acksMayWait = false
		session.Send(&pb.Credit{Sub: s.link.sub, Gen: s.link.gen, Limit: s.leader.allowed, Deferred: s.leader.announced})
	}
	s.sendOutcomes(session)
	// The detach follows the outcomes, so the leader's response confirms that the outcomes are committed.
	if s.phase == detaching && !s.leader.detachSent {
		s.leader.detachSent = true
		session.Send(&pb.Detach{Sub: s.link.sub, Gen: s.link.gen})
	}
	if s.phase == detaching {
		return
	}
	s.fetchTails(session)
	if s.isThrottled() {
		// A throttled link gets no deliveries, so end any drain now. Waiting could deadlock, because the consumer may wait for
		// the end of the drain before it reads or settles the deliveries that throttle the link.
		s.abandonDrainLocked()
	}
	credit := s.creditForLeader()
	limit := s.leader.used + credit // the limit is cumulative, counted from the attach in this session
	drain := s.credit.drain && credit > 0
	// A link that is limited to one delivery at a time gets the next only after the commit of the previous outcome.
	acksMayWait := s.req.SettlesFirst && !s.isLimitedToOneDelivery() && !s.leader.wantsCommit
	s.leader.wantsCommit = false
	if s.leader.updateCredit(limit, s.credit.deferred, drain, acksMayWait) {
		session.Send(&pb.Credit{
			Sub: s.link.sub, Gen: s.link.gen, Limit: limit, Deferred: s.credit.deferred, Drain: drain, AcksMayWait: acksMayWait,
		})
	}
}

// attachTo attaches the link in a new session, and reports the link's unacknowledged deliveries and credit to the leader. It
// also puts the uncommitted outcomes back into s.leader.unsent, because they may have been lost with the previous session.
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
	// The leader must not resend the messages that the consumer declared undeliverable-here.
	parked := s.parkedPositions()
	// If the two lists are too long for one Attach message, send the excess first, in AttachPrefix messages.
	for len(unacked) > rpc.MaxUnackedPerMessage || len(parked) > rpc.MaxUnackedPerMessage {
		h, p := min(len(unacked), rpc.MaxUnackedPerMessage), min(len(parked), rpc.MaxUnackedPerMessage)
		session.Send(&pb.AttachPrefix{Sub: s.link.sub, Gen: s.link.gen, Unacked: unacked[:h], Parked: parked[:p]})
		unacked, parked = unacked[h:], parked[p:]
	}
	// Report which message groups this link has been receiving, so that a new leader keeps sending those groups to this link. A
	// group is identified by its bucket, a hash of the group-id.
	buckets := s.deliveries.bucketClaims()
	var expression string
	// For a queue, the selector belongs to the link. Otherwise the selector is part of the subscription, and the shard already
	// knows it.
	if s.req.Queue {
		expression, _, _ = selector.FromFilters(s.req.Source.Filter) // ignore the error: the router has validated the filter
	}
	session.Send(&pb.Attach{
		Sub: s.link.sub, Gen: s.link.gen, Name: s.info.Name, Selector: expression, Credit: credit, Drain: s.leader.draining,
		Unacked: unacked, Parked: parked, Active: s.phase != joining && !s.state.Standby, Buckets: buckets, Forwarder: s.options.forwarder,
	})
}

func (s *subscription) sendOutcomes(session *rpc.Session) {
	// The notices of omitted gap reports go first. Otherwise, accepting a delivery would acknowledge a report that was never sent.
	for items := range slices.Chunk(s.leader.omittedGaps, maxOutcomeItems) {
		session.Send(&rpc.Outcome{Sub: s.link.sub, Gen: s.link.gen, Items: items})
	}
	s.leader.omittedGaps = nil
	for unsent := s.leader.unsent; len(unsent) > 0; {
		n := min(len(unsent), maxOutcomeItems)
		// To save allocations, all links of the shard reuse one Outcome message. That is safe because only the shard's goroutine
		// sends outcomes.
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
	for items := range slices.Chunk(s.leader.unsentLate, 1) { // one per message, because late outcomes are rare and can be large
		session.Send(&rpc.Outcome{Sub: s.link.sub, Gen: s.link.gen, Items: items})
	}
	s.leader.unsentLate = nil
}
