package leader

import (
	"cmp"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// With max-active-consumers, the members of a shared cursor beyond that number stand by and get nothing. An active member
// stays active until its link ends, its router is found dead, or it exceeds the ack-timeout. The oldest standby then takes
// its place. Members on probation come last.
//
// The choice is not replicated. A router reports which of its links are active when it reattaches them, and a new leader
// promotes no other link until every holder has reported.

// isPresent reports whether the member's client may still be attached.
func (m *member) isPresent() bool { return m.link != nil || m.away }

// hasSingleActive reports whether one member of a shared cursor gets all messages, in order.
func (c *cursor) hasSingleActive() bool { return c.group != nil && c.limits.MaxActiveConsumers == 1 }

// completeDrainOnStandby answers the drain of a link that stands by, which dispatch never visits.
func (l *link) completeDrainOnStandby() {
	if l.member != nil && l.member.standby && l.state == linkAttached {
		l.completeDrain()
	}
}

// initRole sets the role of a new member. wasActive is its router's report, which is outdated if the router was taken for
// dead.
func (c *cursor) initRole(m *member, wasActive bool) {
	wasActive = wasActive && m.holder.inherited && !c.reconciled
	m.standby, m.newcomer = c.limits.MaxActiveConsumers > 0 && !wasActive, !wasActive
	m.reattached = wasActive
}

// elect promotes and demotes members until max-active-consumers is met. It must be called when the limit changes, a
// member comes, goes or is put on probation, or the cursor is reconciled.
func (d *dispatcher) elect(c *cursor) {
	g, limit := c.group, c.limits.MaxActiveConsumers
	if g == nil || limit == 0 && !g.hasStandby {
		return
	}
	var present []*member
	for _, m := range g.members {
		if m.isPresent() {
			present = append(present, m)
		}
	}
	rank := func(m *member) uint64 {
		if m.standby {
			return 1<<32 + uint64(m.id)
		}
		return uint64(m.id)
	}
	slices.SortFunc(present, func(a, b *member) int {
		return cmp.Or(cmp.Compare(a.probationEnd, b.probationEnd), cmp.Compare(rank(a), rank(b)))
	})
	g.hasStandby = false
	for i, m := range present {
		standby := limit > 0 && (uint64(i) >= limit || m.standby && !c.reconciled)
		if g.hasStandby = g.hasStandby || standby; standby != m.standby {
			d.setStandby(c, m, standby)
		}
	}
}

// setStandby changes a member's role and notifies its client.
func (d *dispatcher) setStandby(c *cursor, m *member, standby bool) {
	m.standby, m.newcomer = standby, !standby
	l := m.link
	if l == nil || l.state != linkAttached {
		return // its attach response will have the role
	}
	l.session.send(&pb.StatusUpdate{Sub: l.sub, Gen: l.gen, Status: m.withRole(d.notifier.record(c, &l.status, oldest{}))})
	c.group.status.last = nil // the next update has the age of the backlog
	l.rerank()
	l.completeDrainOnStandby()
	d.changed(c)
}

// withRole returns the status for the member's link. m is nil for an exclusive link.
func (m *member) withRole(s *pb.SubscriptionStatus) *pb.SubscriptionStatus {
	if m != nil && m.standby {
		s = proto.CloneOf(s)
		s.Standby = true
	}
	return s
}

// addRoles lists the routers of the active links, and counts the others.
func (g *consumerGroup) addRoles(s *pb.CursorStats) {
	for _, m := range g.members {
		switch {
		case m.link == nil:
		case m.standby:
			s.Standby++
		case !slices.Contains(s.ActiveRouters, m.router):
			s.ActiveRouters = append(s.ActiveRouters, m.router)
		}
	}
	slices.Sort(s.ActiveRouters)
}
