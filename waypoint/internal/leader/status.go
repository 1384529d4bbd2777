package leader

import (
	"bytes"
	"cmp"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/waypoint/internal/leader/inspect"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// statusNotifier sends subscribers the status of their subscription when the status has changed significantly, at most once per
// statusInterval. The status consists of the backlog's size, the limits, any pause, and the gap (the dropped messages that the
// subscriber has not acknowledged).
//
// A change only marks the subscription's feed (the log of messages that several subscriptions may share) as dirty, so the cost of
// a publish does not depend on the number of subscriptions. statusNotifier.tick later examines the subscriptions of the dirty
// feeds.
type statusNotifier struct {
	*env
	dirty []*feed // feeds that have links, and whose backlogs may have changed
}

const statusInterval = time.Second

// statusReport is the status that was last sent to a cursor's links.
type statusReport struct {
	last   *pb.SubscriptionStatus
	sentAt time.Time
	// reading is set while statusNotifier.update reads the time of the backlog's oldest message from disk.
	reading bool
}

// markDirty records that the status of a subscription of t may have changed.
func (n *statusNotifier) markDirty(t *feed) {
	if !t.dispatch.statusDirty && t.HasLinks() {
		t.dispatch.statusDirty = true
		n.dirty = append(n.dirty, t)
	}
}

// tick sends the updates that are due. findCursor returns a subscription's cursor or nil.
func (n *statusNotifier) tick(findCursor func(sub uint64) *cursor) {
	dirty := n.dirty
	n.dirty = nil
	for _, t := range dirty {
		t.dispatch.statusDirty = false
		for _, sub := range n.machine.Subscribers(t.id) {
			c := findCursor(sub)
			if !c.hasSubscriber() {
				continue
			}
			switch report := &c.report; {
			case report.reading || !n.significant(c, cmp.Or(report.last, new(pb.SubscriptionStatus))):
				// An update is in progress, or none is needed.
			case n.epoch.Now().Sub(report.sentAt) < statusInterval:
				n.markDirty(t) // try again at the next tick
			default:
				n.update(c)
			}
		}
	}
}

// significant reports whether the status has changed enough since it was last sent: the backlog by more than a tenth, or the gap,
// the limits or the pause at all.
func (n *statusNotifier) significant(c *cursor, last *pb.SubscriptionStatus) bool {
	differs := func(a, b uint64) bool { return max(a, b)-min(a, b) > min(a, b)/10 }
	backlog, _ := n.machine.Backlog(c.sub)
	backlogDiffers := differs(last.Messages, backlog.Messages) || differs(last.Bytes, backlog.Bytes)
	if backlogDiffers || last.GapVersion != c.gaps.Latest {
		return true
	}
	limitsDiffer := !bytes.Equal(last.Limits, shard.EffectiveLimits(c.limits).Encode())
	if limitsDiffer || last.PausedUntil != uint64(inspect.PauseEnd(n.cfg.Raft, c.status)) {
		return true
	}
	if last.StoredAddresses != "" {
		if cur, _ := n.machine.Cursor(c.sub); cur.StoredAddresses == "" {
			// The subscription was edited, and the last message from its earlier addresses is now gone. Tell the routers, because
			// the links no longer need a permission for those addresses.
			return true
		}
	}
	if c.forwards {
		// The consumer is a forwarding rule, which sends the messages to another cluster and must learn of every drop. Comparing
		// GapVersion is not enough: a rejected message is not a gap in this cluster, but is a gap for the other cluster.
		cur, _ := n.machine.Cursor(c.sub)
		return last.Dropped != cur.Dropped.Messages
	}
	if c.end == noEnd {
		return false
	}
	// The subscription is suspended (full), so it drops every new message, but these drops do not change GapVersion. Compare the
	// numbers of dropped messages instead.
	cur, _ := n.machine.Cursor(c.sub)
	return differs(last.Dropped, cur.Dropped.Messages)
}

// update finds the age of the oldest message, from disk if necessary, and sends the status.
func (n *statusNotifier) update(c *cursor) {
	report := &c.report
	report.sentAt = n.epoch.Now()
	cur, _ := n.machine.Cursor(c.sub)
	if recent := &c.feed.recent; cur.Backlog.Messages == 0 || recent.Covers(cur.Floor.Seq) {
		// There is no oldest message, or the cache has it.
		var old message.Oldest
		if m := recent.After(cur.Floor.Seq); m != nil && cur.Backlog.Messages > 0 {
			// The first message above the floor is always unsettled, so m is the oldest of the backlog.
			old = message.Oldest{Time: m.Time, OK: true}
		}
		n.send(c, old)
		return
	}
	report.reading = true
	sub := c.sub
	n.reader.Do(c.payer, func(m *shard.Machine) {
		old, err := message.ReadOldest(m, sub)
		n.epoch.Post(func() {
			report.reading = false
			if err == nil {
				n.send(c, old)
			}
		})
	})
}

// send sends the subscription's status to all attached links.
func (n *statusNotifier) send(c *cursor, old message.Oldest) {
	status := n.status(c, old)
	c.report.last = status
	c.report.sentAt = n.epoch.Now()
	for _, m := range c.members {
		m.sendStatus(status)
	}
}

// attached returns the status for the attach response to m, a member (consumer) of c.
func (n *statusNotifier) attached(c *cursor, m *member, old message.Oldest) *pb.SubscriptionStatus {
	status := n.status(c, old)
	if c.links == 1 { // Record the status as sent only if this is the sole link, because other links have not received it.
		c.report.last = status
		c.report.sentAt = n.epoch.Now()
	}
	return m.withRole(status)
}

// edited sends the status to the links at once, ahead of any further delivery, when the subscription has got a new address or has
// become shared.
func (n *statusNotifier) edited(c *cursor) {
	n.send(c, message.Oldest{})
	c.report.last = nil // This status lacks the age of the backlog, so force another update.
	n.markDirty(c.feed)
}

// roleChanged notifies a member's client that the consumer has become active or a standby.
func (n *statusNotifier) roleChanged(c *cursor, m *member) {
	m.sendStatus(n.status(c, message.Oldest{}))
	c.report.last = nil // This status lacks the age of the backlog, so force another update.
	n.markDirty(c.feed)
}

func (m *member) sendStatus(s *pb.SubscriptionStatus) {
	if l := m.link; l != nil && l.state == linkAttached && !l.implicit {
		l.session.Send(&pb.StatusUpdate{Sub: l.sub, Gen: l.gen, Status: m.withRole(s)})
	}
}

func (m *member) withRole(s *pb.SubscriptionStatus) *pb.SubscriptionStatus {
	if m.consumer.Standby() {
		s = proto.CloneOf(s)
		s.Standby = true
	}
	return s
}

func (n *statusNotifier) status(c *cursor, old message.Oldest) *pb.SubscriptionStatus {
	cur, _ := n.machine.Cursor(c.sub)
	status := &pb.SubscriptionStatus{
		Messages: cur.Backlog.Messages, Bytes: cur.Backlog.Bytes,
		GapVersion: cur.Gap.Version, Unreported: cur.Gap.Messages + cur.DroppedWhileSuspended.Messages, Dropped: cur.Dropped.Messages,
		Limits: shard.EffectiveLimits(cur.Limits).Encode(), PausedUntil: uint64(inspect.PauseEnd(n.cfg.Raft, c.status)),
		UnknownGap: uint32(cur.Gap.UnknownCause), GapAcknowledged: cur.Gap.Total - cur.Gap.Messages,
		StartAdjusted: cur.StartAdjusted, Shared: cur.Shared && !cur.IsQueue(),
	}
	if cur.BindingVersion != 0 {
		status.Address = cur.Address
		status.StoredAddresses = cur.StoredAddresses
	}
	if c.forwards {
		notice := n.machine.Stamp(c.sub)
		status.Notice = notice.Append(nil)
	}
	if old.OK {
		status.OldestAgeMs = uint64(clustertime.Age(n.cfg.Raft, old.Time))
	}
	return status
}
