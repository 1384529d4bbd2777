package leader

import (
	"container/heap"
	"slices"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// consumerGroup is the set of links that compete for the messages of a shared cursor.
//
// Each unacknowledged delivery belongs to one member. The member with the fewest unsettled deliveries gets the next
// message, and no member gets so many that nothing is left for a link that attaches later. Returned messages go to the
// next member before any new message.
type consumerGroup struct {
	members map[uint32]*member // by ID
	byKey   map[memberKey]*member
	links   int        // members that have a link
	lastID  uint32     // the last member ID that was assigned
	served  uint64     // counts deliveries, for member.lastServed
	ready   memberHeap // members that can take a message now
	skipped []*member
	holders map[routerID]*holder
	acking  []*member    // members with committed outcomes to acknowledge
	status  statusReport // all links get the same updates

	excluded   map[uint64][]uint32 // by seq, the members that returned it as undeliverable-here
	unselected map[uint64]struct{} // the seqs that a member's selector has passed over, until they are sent
	version    uint64              // incremented when a message is returned, a member joins or dispatch rewinds; see member.scanned

	groups     *messageGroups // nil until a message has a group-id
	hasStandby bool           // a member may be standing by
}

// routerID identifies one process of a router.
type routerID struct {
	router      string
	incarnation uint64
}

// memberKey identifies a link across sessions. Each router numbers its own links, so routers need no agreement on
// generations.
type memberKey struct {
	routerID
	gen uint64
}

// member is a link of a consumerGroup. It outlives the link for as long as it owns deliveries or is away.
type member struct {
	memberKey
	id         uint32
	holder     *holder
	link       *link // nil after the link has ended or lost its session
	away       bool  // the link has lost its session, and its router has neither reattached nor been found dead
	owned      int   // deliveries that belong to the member
	unsettled  int   // owned deliveries that have no outcome yet
	lastServed uint64
	heapIndex  int // its index in consumerGroup.ready plus 1; 0 if it is not there
	acks       []rpc.DeliveryID

	probationEnd int64 // on the Raft group's clock; 0 unless it is on probation, see dispatch_probation.go

	standby  bool // see dispatch_standby.go
	newcomer bool // it has yet to get its share of the message groups

	reattached  bool // it was active under an earlier leader, and its share has not been checked
	groupless   bool // its share was empty, and it has had no grouped message since
	bucketsSeen int  // messageGroups.used when it got that share

	skipped bool // every waiting message is undeliverable to it, and there is no new one
	// As long as consumerGroup.version is scanned, no waiting message up to scannedThrough may be sent to it.
	scanned, scannedThrough uint64
}

func newConsumerGroup() *consumerGroup {
	return &consumerGroup{
		members: map[uint32]*member{}, byKey: map[memberKey]*member{},
		holders: map[routerID]*holder{}, excluded: map[uint64][]uint32{}, unselected: map[uint64]struct{}{},
	}
}

// memberHeap orders members for dispatch. A member that drains comes first, because its client waits for the response;
// then the one with the fewest unsettled deliveries; then the one that was served least recently.
type memberHeap []*member

func (q memberHeap) Len() int { return len(q) }
func (q memberHeap) Less(i, j int) bool {
	a, b := q[i], q[j]
	switch {
	case a.link.drain != b.link.drain:
		return a.link.drain
	case a.unsettled != b.unsettled:
		return a.unsettled < b.unsettled
	}
	return a.lastServed < b.lastServed
}
func (q memberHeap) Swap(i, j int) {
	q[i], q[j] = q[j], q[i]
	q[i].heapIndex, q[j].heapIndex = i+1, j+1
}
func (q *memberHeap) Push(x any) {
	m := x.(*member)
	*q = append(*q, m)
	m.heapIndex = len(*q)
}
func (q *memberHeap) Pop() any {
	n := len(*q) - 1
	m := (*q)[n]
	(*q)[n] = nil
	*q = (*q)[:n]
	m.heapIndex = 0
	return m
}

// member returns the member with the given key, creating it if necessary.
func (g *consumerGroup) member(key memberKey, h *holder) *member {
	m := g.byKey[key]
	if m == nil {
		g.lastID++
		m = &member{memberKey: key, id: g.lastID, holder: h}
		g.members[m.id], g.byKey[key] = m, m
		h.members++
	}
	return m
}

// rank updates a member's position in the ready heap. It must be called after each change of anything that it reads.
func (g *consumerGroup) rank(m *member) {
	l := m.link
	ready := l != nil && l.state == linkAttached && l.sent < l.creditLimit && !l.stalled && !m.skipped && !m.standby
	switch {
	case ready && m.heapIndex == 0:
		heap.Push(&g.ready, m)
	case ready:
		heap.Fix(&g.ready, m.heapIndex-1)
	case m.heapIndex > 0:
		heap.Remove(&g.ready, m.heapIndex-1)
	}
}

// first returns the link that gets the next message, or nil if no member is ready.
func (g *consumerGroup) first() *link {
	if len(g.ready) == 0 {
		return nil
	}
	return g.ready[0].link
}

// hasFairShare reports whether a member must get no more of max-in-flight. This leaves a link that attaches later about a
// third of what the member has.
func (c *cursor) hasFairShare(m *member) bool {
	return m.unsettled >= 3*(c.maxInFlight()-c.deliveries.count(stageSent)) && !c.hasSingleActive()
}

// assign makes m the owner of a delivery.
func (g *consumerGroup) assign(dl *delivery, m *member) {
	dl.member = m.id
	if len(g.unselected) > 0 {
		delete(g.unselected, dl.seq)
	}
	if dl.bucket != 0 {
		g.sentGrouped(dl.bucket, m)
	}
	m.owned++
	m.unsettled++
	g.served++
	m.lastServed = g.served
	g.rank(m)
}

// settling records that the owner of a delivery has sent an outcome.
func (g *consumerGroup) settling(dl *delivery) {
	if m := g.members[dl.member]; m != nil {
		m.unsettled--
		g.rank(m)
	}
}

// unassign takes a delivery from its owner, if it has one.
func (g *consumerGroup) unassign(dl *delivery) {
	m := g.members[dl.member]
	if m == nil {
		return
	}
	if dl.stage == stageSent {
		m.unsettled--
	}
	dl.member = 0
	if dl.bucket != 0 {
		g.bucket(dl.bucket).returned()
	}
	m.owned--
	g.rank(m)
	g.removeIfUnused(m)
}

// removeIfUnused removes a member that has neither a link nor deliveries.
func (g *consumerGroup) removeIfUnused(m *member) {
	if m.link == nil && m.owned == 0 && !m.away {
		delete(g.members, m.id)
		delete(g.byKey, m.memberKey)
		m.holder.members--
	}
}

// forgetAway gives up on the links that h has not reattached.
func (g *consumerGroup) forgetAway(h *holder) {
	for _, m := range g.members {
		if m.away && m.holder == h {
			m.away = false
			g.removeIfUnused(m)
		}
	}
}

// exclude records that message seq is undeliverable to m, and reports whether it is now undeliverable to all links.
func (g *consumerGroup) exclude(seq uint64, m *member) (all bool) {
	if !slices.Contains(g.excluded[seq], m.id) {
		ids := slices.DeleteFunc(g.excluded[seq], func(id uint32) bool { return g.members[id] == nil })
		g.excluded[seq] = append(ids, m.id)
	}
	for id, other := range g.members {
		if other.link != nil && !slices.Contains(g.excluded[seq], id) {
			return false
		}
	}
	return true
}

// firstWaitingFor returns the oldest waiting delivery that may be sent to m, or nil.
func (g *consumerGroup) firstWaitingFor(c *cursor, m *member) *delivery {
	switch {
	case c.hasSingleActive(): // a message that backs off blocks it
		return c.deliveries.firstWaitingFunc(0, func(dl *delivery) bool { return !g.excludes(dl.seq, m) })
	case g.groups != nil:
		return g.firstWaitingInOrder(c, m)
	case len(g.excluded) == 0 && len(c.backoff.until) == 0:
		return c.deliveries.firstWaiting()
	case m.scanned != g.version:
		m.scanned, m.scannedThrough = g.version, 0
	}
	dl := c.deliveries.firstWaitingFunc(m.scannedThrough, func(dl *delivery) bool {
		return !c.backoff.holds(dl.seq) && !g.excludes(dl.seq, m)
	})
	if m.scannedThrough = c.next; dl != nil { // messages after c.next can begin to wait without a new version
		m.scannedThrough = min(c.next, dl.seq-1)
	}
	return dl
}

// excludes reports whether message seq is undeliverable to m.
func (g *consumerGroup) excludes(seq uint64, m *member) bool {
	return slices.Contains(g.excluded[seq], m.id)
}

// skip takes a member out of the ready heap until unskipAll is called.
func (g *consumerGroup) skip(m *member) {
	m.skipped = true
	g.skipped = append(g.skipped, m)
	g.rank(m)
}

func (g *consumerGroup) unskipAll() {
	for _, m := range g.skipped {
		m.skipped = false
		g.rank(m)
	}
	g.skipped = emptied(g.skipped)
}

// takeBack takes a delivery from its owner for redelivery. It reports whether the message must be parked because it is
// undeliverable to all links.
func (g *consumerGroup) takeBack(dl *delivery, undeliverable bool) (park bool) {
	if m := g.members[dl.member]; undeliverable && m != nil {
		park = g.exclude(dl.seq, m)
	}
	g.unassign(dl)
	g.version++
	return park
}

// adopt adds a delivery that an earlier leader made and that m's router has reported.
func (g *consumerGroup) adopt(c *cursor, dl delivery, m *member) {
	if dl.stage == stageParked && !g.exclude(dl.seq, m) {
		dl.stage = stageWaiting
	}
	c.deliveries.add(dl)
	g.version++
	if dl.stage == stageSent {
		g.assign(c.deliveries.find(dl.seq), m)
	}
}

// sendStatus sends the subscription's status to all attached links.
func (g *consumerGroup) sendStatus(s *pb.SubscriptionStatus) {
	for _, m := range g.members {
		if l := m.link; l != nil && l.state == linkAttached {
			l.session.send(&pb.StatusUpdate{Sub: l.sub, Gen: l.gen, Status: m.withRole(s)})
		}
	}
}

// rerank must be called when the link's state, credit or window changes.
func (l *link) rerank() {
	if l.member != nil {
		l.cursor.group.rank(l.member)
	}
}

// release removes the other records of a delivery that leaves the backlog.
func (c *cursor) release(dl *delivery) {
	if len(c.backoff.until) > 0 {
		delete(c.backoff.until, dl.seq)
	}
	if c.group != nil {
		c.group.unassign(dl)
		delete(c.group.excluded, dl.seq)
		delete(c.group.unselected, dl.seq)
	}
}

// queueAck adds a committed outcome to its member's next OutcomeAck.
func (g *consumerGroup) queueAck(dl *delivery) {
	m := g.members[dl.member]
	if m == nil || m.link == nil {
		return
	}
	if len(m.acks) == 0 {
		g.acking = append(g.acking, m)
	}
	m.acks = append(m.acks, dl.id())
}

// sendAcks sends the acknowledgements that queueAck has collected.
func (g *consumerGroup) sendAcks() {
	for _, m := range g.acking {
		if l := m.link; l != nil {
			l.session.sendOutcomeAck(&rpc.OutcomeAck{Sub: l.sub, Gen: l.gen, Items: m.acks})
		}
		m.acks = nil
	}
	g.acking = emptied(g.acking)
}
