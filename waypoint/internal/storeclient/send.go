package storeclient

import (
	"cmp"
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Credit is counted twice. The consumer's side (limit, received, delivered) counts from the start of the link, and
// survives leader changes. The leader's side (allowed, used) restarts with each session. send derives the second from
// the first, capped by the link's memory, so the leader cannot use credit that the router has no room for.

// maxOutcomeItems bounds the items in one Outcome message.
const maxOutcomeItems = 1000

// send sends the link's pending attach, outcomes, detach, fetches and credit. Only the shard's goroutine calls it.
// recovery is from the session's Welcome.
func (s *subscription) send(session *rpc.Session, recovery uint64) {
	s.mu.Lock()
	if s.phase == opening || s.phase == finished {
		// The link was marked before it was reopened or ended.
		s.mu.Unlock()
		return
	}
	if !s.checkRecovery(recovery) {
		s.mu.Unlock()
		s.handleEnded(string(amqp.ErrCondDetachForced), "the cluster was recovered or restored from an earlier state; attach again")
		return
	}
	defer s.mu.Unlock()
	// All credit decisions until the next send use this snapshot. markRestrained notices when it is outdated.
	s.restraint = s.currentRestraint()
	if s.session != session {
		s.attachTo(session)
	}
	if !s.ackTimeout.isProbing() {
		s.returnHeld()
	}
	if s.ackTimeout.probation && s.isRestrained() && s.allowed > s.used {
		// After an ack-timeout the link may hold one delivery at a time, so withdraw the leader's unused credit.
		// This must precede the outcomes, or the leader would send the same messages straight back.
		s.allowed = s.used
		s.draining = false
		session.Send(&pb.Credit{Sub: s.link.sub, Gen: s.link.gen, Limit: s.allowed, Deferred: s.announced})
	}
	s.sendOutcomes(session)
	// The detach follows the outcomes, so the leader's response confirms that they are committed.
	if s.phase == detaching && !s.detachSent {
		s.detachSent = true
		session.Send(&pb.Detach{Sub: s.link.sub, Gen: s.link.gen})
	}
	if s.phase == detaching {
		return
	}
	s.fetchTails(session)
	if s.isRestrained() {
		// The consumer may wait for the end of its drain before it reads or settles what holds the link back.
		s.abandonDrainLocked()
	}
	credit := s.credit()
	limit := s.used + credit // the leader counts deliveries since the attach in this session
	drain := s.drain && credit > 0
	hasChanged := limit != s.allowed || s.deferred != s.announced || drain != s.draining
	if hasChanged {
		s.allowed = limit
		s.announced = s.deferred
		s.draining = drain
		session.Send(&pb.Credit{Sub: s.link.sub, Gen: s.link.gen, Limit: limit, Deferred: s.deferred, Drain: drain})
	}
}

// checkRecovery reports whether the link may attach to a shard whose last recovery has the given ID. A delivery from before
// a recovery may share its seq with another message, so its outcome must never reach the shard. A link that was attached
// before must therefore end.
func (s *subscription) checkRecovery(id uint64) bool {
	if !s.attachSent {
		s.recovery = id
	}
	return s.recovery == id
}

// attachTo attaches the link in a new session, listing its unacknowledged deliveries and its credit. It requeues the
// uncommitted outcomes, which may have been lost with the previous session.
func (s *subscription) attachTo(session *rpc.Session) {
	s.session = session
	s.attachSent = true
	s.used = 0
	s.announced = 0
	s.detachSent = false
	s.cancelFetches()
	credit := s.credit()
	s.allowed = credit
	s.draining = s.drain && credit > 0
	unacked := make([]*pb.UnackedDelivery, 0, len(s.unacked))
	s.unsent = s.unsent[:0]
	for _, d := range s.unacked {
		u := &pb.UnackedDelivery{Seq: d.seq, Attempts: d.attempts, Bucket: uint32(d.bucket)}
		if d.gap != nil {
			u.GapAfter = d.gap.span.After
			u.GapVersion = d.gap.span.Through
		}
		unacked = append(unacked, u)
		if d.outcome != nil {
			s.unsent = append(s.unsent, d)
		}
	}
	slices.SortFunc(unacked, func(a, b *pb.UnackedDelivery) int { return cmp.Compare(a.Seq, b.Seq) })
	slices.SortFunc(s.unsent, func(a, b *delivery) int { return cmp.Compare(a.seq, b.seq) })
	// These are the messages that the consumer declared undeliverable here. The leader must not send them again.
	parked := s.parkedPositions()
	// Entries that do not fit into the Attach are sent ahead of it.
	for len(unacked) > rpc.MaxUnackedPerMessage || len(parked) > rpc.MaxUnackedPerMessage {
		h, p := min(len(unacked), rpc.MaxUnackedPerMessage), min(len(parked), rpc.MaxUnackedPerMessage)
		session.Send(&pb.AttachPrefix{Sub: s.link.sub, Gen: s.link.gen, Unacked: unacked[:h], Parked: parked[:p]})
		unacked, parked = unacked[h:], parked[p:]
	}
	// A bucket is a hash of a group-id. The claims keep each message group with this link under a new leader.
	var buckets []*pb.BucketClaim
	for bucket, seq := range s.buckets {
		buckets = append(buckets, &pb.BucketClaim{Bucket: uint32(bucket), Seq: seq})
	}
	var expression string
	// A queue's selector belongs to the link. Any other is part of the subscription, which the shard knows.
	if s.req.Queue {
		expression, _, _ = selector.FromFilters(s.req.Source.Filter) // the router has validated it
	}
	session.Send(&pb.Attach{Sub: s.link.sub, Gen: s.link.gen, Name: s.info.Name, Selector: expression, Credit: credit, Drain: s.draining,
		Unacked: unacked, Parked: parked, Active: s.phase != joining && !s.state.Standby, Buckets: buckets, Forwarder: s.options.forwarder})
}

func (s *subscription) sendOutcomes(session *rpc.Session) {
	for unsent := s.unsent; len(unsent) > 0; {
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
	clear(s.unsent)
	s.unsent = s.unsent[:0]
	for items := range slices.Chunk(s.unsentLate, 1) { // they are rare, and a rejection can be large
		session.Send(&rpc.Outcome{Sub: s.link.sub, Gen: s.link.gen, Items: items})
	}
	s.unsentLate = nil
}
