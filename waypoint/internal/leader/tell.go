package leader

import (
	"bytes"
	"cmp"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// changed notes that a subscription's state may be worth telling.
func (r *reign) changed(c *cursor) {
	r.topicChanged(c.topic)
}

func (r *reign) topicChanged(t *topic) {
	if !t.changed && t.links > 0 {
		t.changed = true
		r.untold = append(r.untold, t)
	}
}

// subState is what a subscriber is told.
func (r *reign) subState(c *cursor, old oldest) *pb.SubscriptionStatus {
	cur, _ := r.m.Cursor(c.sub)
	s := &pb.SubscriptionStatus{
		Messages: cur.Backlog.Messages, Bytes: cur.Backlog.Bytes,
		GapVersion: cur.Gap.Version, GapMessages: cur.Gap.Messages + cur.Missed.Messages, GapTotal: forIt(&cur),
		Limits: reportedLimits(cur.Limits).Encode(), PausedUntil: uint64(r.pausedUntil(c)),
	}
	if old.is {
		s.OldestMs = uint64(age(r.l.cfg.Raft, old.time))
	}
	return s
}

// tellStates tells the subscribers on topics where something happened what has become of their backlog, if that is something
// that they would want to know.
func (r *reign) tellStates() {
	untold := r.untold
	r.untold = nil
	for _, t := range untold {
		t.changed = false
		for _, sub := range r.m.Subscribers(t.id) {
			c := r.cursors[sub]
			if c == nil {
				continue
			}
			told := c.telling()
			if told == nil || told.asking {
				continue
			}
			switch backlog, _ := r.m.Backlog(sub); {
			case !r.material(c, told, backlog):
			case r.now.Sub(told.toldAt) < r.l.cfg.StateEvery:
				r.topicChanged(t) // later
			default:
				r.tellState(c, told)
			}
		}
	}
}

// telling is what the subscribers were told last, who are all told the same; nil if there are none.
func (c *cursor) telling() *telling {
	switch {
	case c.shared != nil && c.shared.links > 0:
		return &c.shared.telling
	case c.link != nil && c.link.state == attached && !c.link.silent:
		return &c.link.telling
	}
	return nil
}

// material says whether a backlog differs from the one told by more than a tenth, or in being there at all, or something
// was given up or heard of.
func (r *reign) material(c *cursor, t *telling, b shard.Totals) bool {
	was := cmp.Or(t.told, new(pb.SubscriptionStatus))
	differs := func(a, b uint64) bool {
		if a > b {
			a, b = b, a
		}
		return a == 0 && b > 0 || b-a > a/10
	}
	return differs(was.Messages, b.Messages) || differs(was.Bytes, b.Bytes) || was.GapVersion != c.gap ||
		!bytes.Equal(was.Limits, reportedLimits(c.limits).Encode()) || was.PausedUntil != uint64(r.pausedUntil(c)) || c.until != everything && differs(was.GapTotal, r.givenUp(c.sub))
}

func (r *reign) givenUp(sub uint64) uint64 {
	cur, _ := r.m.Cursor(sub)
	return forIt(&cur)
}

// forIt is how much was given up of what was for a subscription.
func forIt(cur *shard.Cursor) uint64 {
	return cur.Dropped.Messages - cur.ByCause[model.CauseElsewhere].Messages
}

// tellState reads the age of the oldest message and tells the state.
func (r *reign) tellState(c *cursor, t *telling) {
	t.toldAt = r.now
	cur, _ := r.m.Cursor(c.sub)
	if recent := &c.topic.recent; cur.Backlog.Messages == 0 || recent.covers(cur.Floor.Seq) {
		old := oldest{}
		if m := recent.after(cur.Floor.Seq); m != nil && cur.Backlog.Messages > 0 {
			old = oldest{m.time, true} // behind a floor nothing is settled
		}
		r.sayState(c, t, old)
		return
	}
	t.asking = true
	sub := c.sub
	r.l.reader.do(func(m *shard.Machine) {
		old, err := readOldest(m, sub)
		r.post(func(r *reign) {
			t.asking = false
			if err == nil && c.telling() == t {
				r.sayState(c, t, old)
			}
		})
	})
}

func (r *reign) sayState(c *cursor, t *telling, old oldest) {
	t.told, t.toldAt = r.subState(c, old), r.now
	if c.shared != nil {
		c.shared.tellAll(t.told)
		return
	}
	c.link.s.say(&pb.StatusUpdate{Sub: c.sub, Gen: c.link.gen, Status: t.told})
}

// tickEvery is how often a reign looks after what nothing else wakes it for.
const tickEvery = 250 * time.Millisecond

// tick does so.
func (r *reign) tick() {
	r.nextTick = r.now.Add(tickEvery)
	r.lookAtPressure()
	r.l.metrics.tick(r.status())
	r.noteStalls()
	r.wakeRested()
	r.tellNews()
	r.tellStates()
	r.lookAtHolders()
	r.freedByCuts()
	r.lookForTrims()
	r.lookAtRates()
	if !r.now.Before(r.nextLanes) {
		r.nextLanes = r.now.Add(min(10*time.Second, r.l.cfg.LaneIdle/4))
		r.lanesDue = true
	}
	if !r.now.Before(r.nextPages) {
		r.nextPages = r.now.Add(pagesEvery)
		r.pagesDue = true
	}
	if !r.now.Before(r.nextIdle) {
		r.nextIdle = r.now.Add(idleEvery)
		r.lookForIdle()
	}
	if !r.now.Before(r.nextAudit) {
		r.nextAudit = r.now.Add(r.l.cfg.AuditEvery)
		r.audit()
	}
	for c := range r.starved {
		delete(r.starved, c)
		r.wake(c)
	}
}
