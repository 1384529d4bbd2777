package leader

import (
	"cmp"
	"hash/crc32"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// messageGroups sends the messages of a shared cursor that have the same group-id to one member, in order.
//
// A group-id hashes to one of rpc.Buckets buckets, so memory does not depend on the number of groups. The first member
// that gets a message of a bucket owns the bucket. A message is sent only if
//
//   - the member owns its bucket, or the owner is gone;
//   - no other member has a delivery of the bucket;
//   - the bucket is not draining in order to move, and the member is not avoided after an ack timeout; and
//   - no earlier message of the bucket waits, or is about to wait because its failure is being committed.
//
// Otherwise it is set aside as a waiting delivery, and dispatch continues behind it as far as maxTracked allows. A
// draining bucket waits only for the outcomes of deliveries that have been sent, so it moves even if the look-ahead is full.
//
// Nothing is replicated. Routers report the buckets of their links and deliveries when they reattach, and a new leader
// sends no grouped message until all of them have.
type messageGroups struct {
	buckets [rpc.Buckets + 1]bucket // 0 stands for no group
	used    int                     // the number of buckets that have had an owner
}

// bucket is the state of the groups with one hash. Members are named by their IDs, with 0 for none.
type bucket struct {
	owner    uint32
	heir     uint32 // becomes the owner when nothing is in flight; until then the bucket drains
	holder   uint32 // has the deliveries in flight; 0 if several members have
	inFlight uint32
	claimed  uint64 // the highest seq that a reattaching link has reported
}

// bucketOf returns the bucket of an encoded message, or 0 if it has no group-id. All nodes must agree on the hash.
func bucketOf(payload []byte) uint16 {
	var sections amqp.Sections
	if _, err := sections.ScanHead(payload); err != nil {
		return 0
	}
	raw, _ := sections.Property(amqp.PropertyGroupID)
	if id, _ := raw.Text(); len(id) > 0 {
		return uint16(crc32.ChecksumIEEE(id)%rpc.Buckets) + 1
	}
	return 0
}

// bucket returns the state of a bucket other than 0. Cursors without groups never allocate any.
func (g *consumerGroup) bucket(n uint16) *bucket {
	if g.groups == nil {
		g.groups = new(messageGroups)
	}
	return &g.groups.buckets[n]
}

// sentGrouped records that m has got a delivery of bucket n.
func (g *consumerGroup) sentGrouped(n uint16, m *member) {
	b, id := g.bucket(n), m.id
	if m.newcomer, m.groupless = false, false; b.owner == 0 {
		g.groups.used++
	}
	if b.inFlight++; b.inFlight == 1 {
		b.holder = id
	} else if b.holder != id {
		b.holder = 0 // a router that was taken for dead is back
	}
	b.owner = id
}

// returned records that a delivery of the bucket has left its member.
func (b *bucket) returned() {
	if b.inFlight--; b.inFlight == 0 && b.heir != 0 {
		b.owner, b.heir = b.heir, 0
	}
}

// owner returns the member that owns a bucket, or nil if any member may take it.
func (g *consumerGroup) owner(b *bucket) *member { return g.eligible(b.owner) }

// eligible returns the member with the given ID if it may own buckets, and otherwise nil.
func (g *consumerGroup) eligible(id uint32) *member {
	if m := g.members[id]; m != nil && m.isPresent() && !m.standby && !g.avoids(m) {
		return m
	}
	return nil
}

// isFreeFor reports whether m may get a message of the bucket, apart from who owns it.
func (g *consumerGroup) isFreeFor(b *bucket, m *member) bool {
	if b.inFlight == 0 {
		return !g.avoids(m)
	}
	return b.holder == m.id && !g.avoids(m) && (b.heir == 0 || b.heir == m.id || g.eligible(b.heir) == nil)
}

// holdsBack reports whether later messages of its group must wait for the delivery. They pass one that is parked or is
// being moved, as they do on an exclusive cursor.
func (dl *delivery) holdsBack() bool {
	return dl.stage == stageWaiting || (dl.stage == stageSettling || dl.stage == stageProposed) && dl.outcome.redelivers()
}

// firstWaitingInOrder is firstWaitingFor for a cursor that has groups.
func (g *consumerGroup) firstWaitingInOrder(c *cursor, m *member) *delivery {
	if c.deliveries.count(stageWaiting) == 0 {
		return nil
	}
	var held [rpc.Buckets + 1]bool
	return c.deliveries.firstFunc(func(dl *delivery) bool {
		if held[dl.bucket] || !dl.holdsBack() {
			return false
		}
		held[dl.bucket] = dl.bucket != 0
		if dl.stage != stageWaiting || c.backoff.holds(dl.seq) || g.excludes(dl.seq, m) {
			return false
		}
		if dl.bucket == 0 {
			return true
		}
		b := g.bucket(dl.bucket)
		owner := g.owner(b)
		return c.reconciled && g.isFreeFor(b, m) && (owner == nil || owner == m || g.excludes(dl.seq, owner))
	})
}

// route is called with a message of bucket n that pick has chosen for l without knowing its group, and with its delivery
// or nil. It returns the link that gets the message, and the delivery. The link is nil if the message has to wait.
func (d *dispatcher) route(c *cursor, l *link, m *message, dl *delivery, n uint16) (*link, *delivery) {
	g, b := c.group, c.group.bucket(n)
	to, now := cmp.Or(g.owner(b), l.member), false
	if dl == nil {
		now = d.canTake(c, to) && g.isFreeFor(b, to) && (c.pendingRedeliveries+c.deliveries.count(stageWaiting) == 0 ||
			c.deliveries.firstFunc(func(dl *delivery) bool { return dl.bucket == n && dl.holdsBack() }) == nil)
		c.deliveries.add(d.newDelivery(c, m, stageWaiting))
		dl, c.next = c.deliveries.find(m.seq), m.seq
	}
	dl.bucket = n
	switch {
	case c.hasSingleActive():
		return l, dl
	case now:
		return to.link, dl
	}
	d.reads.setAside(c, m)
	return nil, dl
}

// canTake reports whether a member's credit, window and share of max-in-flight allow another delivery.
func (d *dispatcher) canTake(c *cursor, m *member) bool {
	l := m.link
	return l != nil && l.state == linkAttached && l.sent < l.creditLimit && l.session.links.hasWindow() &&
		!c.hasFairShare(m)
}

// claimBuckets gives a reattaching member the buckets whose latest message it got from an earlier leader.
func (g *consumerGroup) claimBuckets(m *member, claims []*pb.BucketClaim) {
	for _, claim := range claims {
		if n := validBucket(claim.Bucket); n != 0 {
			if b := g.bucket(n); b.inFlight == 0 && claim.Seq > b.claimed {
				b.owner, b.claimed = m.id, claim.Seq
			}
		}
	}
}

// validBucket returns a bucket that a router has reported, or 0 if there is no such bucket.
func validBucket(n uint32) uint16 {
	if n > rpc.Buckets {
		return 0
	}
	return uint16(n)
}

// needsShare reports whether rebalance is due for a member that has credit. A member that got nothing the last time is
// still new when there are more buckets: another member may have taken them all in a moment in which it had no credit.
func (g *consumerGroup) needsShare(m *member) bool {
	return g.groups != nil && m.probationEnd == 0 && (m.newcomer || m.reattached || m.groupless && m.bucketsSeen != g.groups.used)
}

// rebalance gives a new member its share of the buckets that have an owner. Each drains, and then moves. It
// is called when the member first has credit, so a link that never takes a message stalls no group.
//
// Moves that were pending under an earlier leader are lost, so a reattached member with at most half its share counts as new.
func (g *consumerGroup) rebalance(newcomer *member) {
	next := func(b *bucket) *member { return cmp.Or(g.eligible(b.heir), g.owner(b)) }
	owned, total, active := map[*member]int{}, 0, 0
	for i := range g.groups.buckets {
		if m := next(&g.groups.buckets[i]); m != nil {
			owned[m]++
			total++
		}
	}
	for id := range g.members {
		if g.eligible(id) != nil {
			active++
		}
	}
	share := total / active
	if newcomer.reattached && !newcomer.newcomer && 2*owned[newcomer] > share {
		share = 0
	}
	for i := 0; i < len(g.groups.buckets) && owned[newcomer] < share; i++ {
		b := &g.groups.buckets[i]
		if m := next(b); m != nil && owned[m] > share {
			owned[m]--
			owned[newcomer]++
			if b.heir = newcomer.id; b.inFlight == 0 {
				b.owner, b.heir = b.heir, 0
			}
		}
	}
	newcomer.newcomer, newcomer.reattached = false, false
	newcomer.groupless, newcomer.bucketsSeen = owned[newcomer] == 0, g.groups.used
}
