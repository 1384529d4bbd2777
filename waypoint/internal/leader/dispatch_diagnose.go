package leader

import (
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// This file has the queries with which the inspector looks at dispatch.

// unacked returns the number of unacknowledged deliveries of all subscriptions.
func (d *dispatcher) unacked() (n int) {
	for _, c := range d.cursors {
		n += c.deliveries.unacked()
	}
	return n
}

// addStats fills in the statistics that only dispatch knows. c may be nil.
func (c *cursor) addStats(s *pb.CursorStats) {
	if c == nil {
		return
	}
	s.InFlight = uint64(c.deliveries.unacked())
	s.Parked = uint64(c.deliveries.count(stageParked))
	if c.group != nil {
		s.Links = uint64(c.group.links)
		if c.limits.MaxActiveConsumers > 0 {
			c.group.addRoles(s)
		}
	}
	if l := c.link; l != nil && !l.implicit {
		s.Router, s.Links = l.session.router, 1
	}
}

// hasSubscriber reports whether a client has a link to the subscription. c may be nil.
func (c *cursor) hasSubscriber() bool {
	switch {
	case c == nil:
		return false
	case c.group != nil:
		return c.group.links > 0
	}
	return c.link != nil && !c.link.implicit
}

// diagnosable yields the subscriptions whose stalls do not follow from the state machine alone.
func (d *dispatcher) diagnosable(yield func(sub uint64) bool) {
	for sub, c := range d.cursors {
		if (c.hasSubscriber() || len(c.oversized) > 0) && !yield(sub) {
			return
		}
	}
}

// hasStalledLink reports whether a link waits for its session's window.
func (c *cursor) hasStalledLink() bool {
	if c.group == nil {
		return c.link.stalled
	}
	for _, m := range c.group.members {
		if m.link != nil && m.link.stalled {
			return true
		}
	}
	return false
}

// stall explains why a cursor that has a subscriber and a backlog sends nothing. The result has no Reason if the cursor
// is sending or is blocked only briefly. awaitingRouter is holderTracker.isAwaiting.
func (d *dispatcher) stall(c *cursor, awaitingRouter bool) *pb.Stall {
	if c.group != nil {
		c.group.unskipAll() // a skipped link has credit
	}
	l := c.nextLink()
	switch {
	case l != nil && l.state != linkAttached:
		return &pb.Stall{}
	case (l == nil || l.stalled) && c.hasStalledLink():
		return &pb.Stall{Reason: rpc.StallSlowReader}
	case awaitingRouter && (c.group.groups != nil || c.hasSingleActive()) && (!c.reconciled || l == nil):
		return &pb.Stall{Reason: rpc.StallAwaitingRouter}
	}
	s := &pb.Stall{Count: uint64(c.deliveries.unacked())}
	if dl := c.deliveries.firstUnacked(); dl != nil {
		s.Seq, s.Since = dl.seq, dl.sentAt
		if c.group != nil && dl.member != 0 {
			s.Router = c.group.members[dl.member].router
		}
	}
	_, _, reason := d.pick(c, l)
	if reason == blockedBackoff || reason == blockedOutOfOrder || reason == blockedEmpty || reason == blockedSuspended {
		if backoff := d.backoffStall(c); backoff != nil {
			return backoff
		}
	}
	delayed := d.delays.stall(c)
	switch reason {
	case blockedDelayed:
		if delayed == nil {
			return &pb.Stall{}
		}
		delayed.Limit = delayed.Count
		return delayed
	case blockedOrder:
		s.Reason, s.Detail = rpc.StallUnacked, rpc.DetailHandover
	case blockedCredit:
		s.Reason = rpc.StallNoCredit
	case blockedInFlight:
		s.Reason, s.Limit = rpc.StallUnacked, uint64(c.maxInFlight())
	case blockedOutOfOrder:
		if c.deliveries.len() == 0 && delayed != nil {
			delayed.Limit = delayed.Count
			return delayed
		}
		if c.deliveries.len() == 0 {
			return &pb.Stall{Reason: rpc.StallAwaitingRouter}
		}
		switch first, reserved := c.deliveries.first(), c.reservedStall(); {
		case first.stage == stageMoving:
			return &pb.Stall{} // deadLetters reports a move that keeps failing
		case first.stage == stageParked:
			s.Seq, s.Since = first.seq, 0 // it holds back the floor, although no link has it
		case reserved != nil && (first.stage == stageWaiting || c.deliveries.len() >= c.maxTracked()):
			reserved.Limit = uint64(c.maxTracked())
			return reserved
		}
		s.Reason = rpc.StallOutOfOrder
	case blockedEmpty, blockedSuspended:
		switch parked, reserved := c.deliveries.count(stageParked), c.reservedStall(); {
		case reserved != nil:
			return reserved
		case s.Count > 0:
			if s.Reason = rpc.StallUnacked; parked > 0 || delayed != nil {
				s.Detail = rpc.DetailPartial
			}
		case parked == 0 && awaitingRouter:
			return &pb.Stall{Reason: rpc.StallAwaitingRouter}
		case parked == 0 && delayed != nil:
			return delayed
		case parked == 0 && c.moving() > 0:
			return &pb.Stall{}
		default:
			return &pb.Stall{Reason: rpc.StallParked, Count: uint64(parked)}
		}
	default:
		return &pb.Stall{}
	}
	return s
}

// reservedStall describes the waiting messages of a shared cursor, given that its next link cannot take them. It returns
// nil if there are none.
func (c *cursor) reservedStall() *pb.Stall {
	g, first := c.group, c.deliveries.firstWaiting()
	if g == nil || first == nil {
		return nil
	}
	s := &pb.Stall{Reason: rpc.StallReserved, Count: uint64(c.deliveries.count(stageWaiting)), Seq: first.seq, Detail: rpc.DetailSelector}
	active := false // some active member may take the message
	for _, m := range g.members {
		active = active || m.isPresent() && !m.standby && !g.excludes(first.seq, m)
	}
	switch {
	case !active && g.hasStandby:
		s.Detail = rpc.DetailStandby
	case first.bucket != 0:
		s.Detail = rpc.DetailGroup
	}
	return s
}

// oversizedStall describes the messages that wait for a receiver with a higher limit, if there are any. c may be nil.
func (d *dispatcher) oversizedStall(c *cursor) (*pb.Stall, bool) {
	if c == nil {
		return nil, false
	}
	d.pruneOversized(c)
	s := &pb.Stall{Reason: rpc.StallTooLarge, Count: uint64(len(c.oversized))}
	for seq, o := range c.oversized {
		if s.Seq == 0 || seq < s.Seq {
			s.Seq, s.Size, s.Limit = seq, o.size, o.limit
		}
	}
	return s, s.Count > 0
}
