package leader

import (
	"bytes"
	"cmp"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// statusNotifier sends subscribers the status of their subscription when it has changed significantly, at most once per
// statusInterval. It tracks changes per topic, so a publish costs the same however many subscriptions there are.
type statusNotifier struct {
	*env
	dirty []*topic // have links, and backlogs that may have changed
}

const statusInterval = time.Second

// statusReport is the status that a cursor's links were last sent.
type statusReport struct {
	last    *pb.SubscriptionStatus
	sentAt  time.Time
	reading bool // the oldest message is being read for the next update
}

// statusReport returns the report of the cursor's links, or nil if it has no link to notify.
func (c *cursor) statusReport() *statusReport {
	switch {
	case c.group != nil && c.group.links > 0:
		return &c.group.status
	case c.link != nil && c.link.state == linkAttached && !c.link.implicit:
		return &c.link.status
	}
	return nil
}

// markDirty records that the status of a subscription of t may have changed.
func (n *statusNotifier) markDirty(t *topic) {
	if !t.dispatch.statusDirty && t.hasLinks() {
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
			if c == nil {
				continue
			}
			switch report := c.statusReport(); {
			case report == nil || report.reading || !n.significant(c, cmp.Or(report.last, new(pb.SubscriptionStatus))):
			case n.epoch.Now().Sub(report.sentAt) < statusInterval:
				n.markDirty(t) // try again at the next tick
			default:
				n.update(c, report)
			}
		}
	}
}

// significant reports whether the backlog has changed by more than a tenth since last, or the gap, the limits or the
// pause have changed at all.
func (n *statusNotifier) significant(c *cursor, last *pb.SubscriptionStatus) bool {
	differs := func(a, b uint64) bool { return max(a, b)-min(a, b) > min(a, b)/10 }
	backlog, _ := n.machine.Backlog(c.sub)
	if differs(last.Messages, backlog.Messages) || differs(last.Bytes, backlog.Bytes) || last.GapVersion != c.gaps.latest ||
		!bytes.Equal(last.Limits, reportedLimits(c.limits).Encode()) || last.PausedUntil != uint64(pauseEnd(n.cfg.Raft, c.status)) {
		return true
	}
	if c.end == noEnd {
		return false
	}
	cur, _ := n.machine.Cursor(c.sub) // while it is suspended, its gap grows without a new version
	return differs(last.GapTotal, cur.Dropped.Messages)
}

// update finds the age of the oldest message, from disk if necessary, and sends the status.
func (n *statusNotifier) update(c *cursor, report *statusReport) {
	report.sentAt = n.epoch.Now()
	cur, _ := n.machine.Cursor(c.sub)
	if recent := &c.topic.recent; cur.Backlog.Messages == 0 || recent.covers(cur.Floor.Seq) {
		var old oldest
		if m := recent.after(cur.Floor.Seq); m != nil && cur.Backlog.Messages > 0 {
			old = oldest{m.time, true} // the first message above the floor is never settled
		}
		n.send(c, report, old)
		return
	}
	report.reading = true
	sub := c.sub
	n.reader.do(func(m *shard.Machine) {
		old, err := readOldest(m, sub)
		n.epoch.Post(func() {
			report.reading = false
			if err == nil && c.statusReport() == report {
				n.send(c, report, old)
			}
		})
	})
}

func (n *statusNotifier) send(c *cursor, report *statusReport, old oldest) {
	status := n.record(c, report, old)
	if c.group != nil {
		c.group.sendStatus(status)
		return
	}
	c.link.session.send(&pb.StatusUpdate{Sub: c.sub, Gen: c.link.gen, Status: status})
}

// record returns the cursor's current status and stores it in report as sent.
func (n *statusNotifier) record(c *cursor, report *statusReport, old oldest) *pb.SubscriptionStatus {
	cur, _ := n.machine.Cursor(c.sub)
	status := &pb.SubscriptionStatus{
		Messages: cur.Backlog.Messages, Bytes: cur.Backlog.Bytes,
		GapVersion: cur.Gap.Version, GapMessages: cur.Gap.Messages + cur.Missed.Messages, GapTotal: cur.Dropped.Messages,
		Limits: reportedLimits(cur.Limits).Encode(), PausedUntil: uint64(pauseEnd(n.cfg.Raft, c.status)),
		UnknownGap: uint32(cur.Gap.UnknownCause), GapAcknowledged: cur.Gap.Total - cur.Gap.Messages,
	}
	if old.ok {
		status.OldestMs = uint64(age(n.cfg.Raft, old.time))
	}
	report.last, report.sentAt = status, n.epoch.Now()
	return status
}
