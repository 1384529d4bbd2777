package leader

import (
	"encoding/json"

	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// stand is how a subscription stands after the command, to be changed.
func (r *reign) stand(t *turn, cur *shard.Cursor) *shard.SubscriptionStatus {
	i, is := t.stands[cur.Sub]
	if !is {
		if t.stands == nil {
			t.stands = map[uint64]int{}
		}
		i = len(t.cmd.SetStatus)
		t.stands[cur.Sub] = i
		t.cmd.SetStatus = append(t.cmd.SetStatus, shard.SetStatus{Sub: cur.Sub, Status: cur.Status})
		t.bytes += 24
	}
	return &t.cmd.SetStatus[i].Status
}

// standsApplied has it act.
func (r *reign) standsApplied(t *turn) {
	for _, x := range t.cmd.SetStatus {
		if c := r.cursors[x.Sub]; c != nil {
			c.standing = x.Status
			if c.standing.Removed {
				r.dismiss(c)
			}
			r.changed(c)
			r.wake(c)
		}
	}
}

// dismiss ends the links of a cursor that stays. What their routers have settled and this leader has not committed yet is in the flight, and still counts.
func (r *reign) dismiss(c *cursor) {
	const text = "the subscription was removed"
	if c.shared == nil {
		if c.link != nil {
			r.finish(c.link, condDeleted, text)
		}
		return
	}
	for _, m := range c.shared.members {
		if m.link != nil {
			r.finish(m.link, condDeleted, text)
		}
	}
}

// pause is peer.OpPause.
type pause struct{ in rpc.PauseRequest }

func (p *pause) UnmarshalJSON(b []byte) error { return json.Unmarshal(b, &p.in) }
func (p *pause) sub() uint64                  { return p.in.Sub }

func (p *pause) take(r *reign, t *turn, cur *shard.Cursor) bool {
	length, now := p.in.For, r.l.cfg.Raft.Now()
	if p.in.Until != 0 {
		length = max(p.in.Until-r.l.cfg.Raft.Timeline().Wall(now), 1)
	}
	if length == 0 || length == rpc.UntilResumed {
		now = 0
	}
	before := cur.Status
	if i, is := t.stands[cur.Sub]; is {
		before = t.cmd.SetStatus[i].Status // by an earlier request of this command
	}
	if before.Paused == length && before.PausedAt == now {
		return false
	}
	s := r.stand(t, cur)
	s.Paused, s.PausedAt = length, now
	return true
}

func (p *pause) answer(*shard.Cursor) any { return struct{}{} }

// paused says whether nothing is to go to a cursor's link now, by the group's clock.
func (r *reign) paused(c *cursor) bool { return r.pausedUntil(c) != 0 }

func (r *reign) pausedUntil(c *cursor) int64 { return pauseEnd(r.l.cfg.Raft, c.standing) }

// pauseEnd returns the end of a subscription's pause in Unix milliseconds, peer.UntilResumed, or 0 if it is not paused.
func pauseEnd(clock Clock, s shard.SubscriptionStatus) int64 {
	switch {
	case s.Paused == 0 || s.Paused == rpc.UntilResumed:
		return s.Paused
	case age(clock, s.PausedAt) >= s.Paused:
		return 0
	}
	return clock.Timeline().Wall(s.PausedAt) + s.Paused
}

// rest leaves a paused cursor alone, until its time comes or an operator has it go on. A drain is answered: nothing can be sent.
func (r *reign) rest(c *cursor) {
	for k := c.taker(); k != nil && k.drain; k = c.taker() {
		r.drained(k)
	}
	if c.standing.Paused != rpc.UntilResumed {
		r.pauses[c] = struct{}{}
	}
}

// wakeRested wakes those whose time has come.
func (r *reign) wakeRested() {
	for c := range r.pauses {
		if !r.paused(c) || r.cursors[c.sub] != c {
			delete(r.pauses, c)
			r.changed(c)
			r.wake(c)
		}
	}
}

// limitsSaid is what meta says that a subscription's limits are, and adds to the command whether it was removed or is back, and what it is called
// now. What is older than that changes nothing.
func (r *reign) limitsSaid(t *turn, x *rpc.CursorLimits) model.Limits {
	limits := x.Limits.Enforced()
	cur, ok := r.m.Cursor(x.Sub)
	switch {
	case !ok:
		return limits
	case x.Version != 0 && x.Version < cur.Status.Version:
		return cur.Limits
	case x.Removed != cur.Status.Removed:
		s := r.stand(t, &cur)
		s.Removed, s.Version = x.Removed, x.Version
	}
	if x.Name != "" && x.Name != cur.Name {
		t.cmd.Rename = append(t.cmd.Rename, &shard.Rename{Sub: x.Sub, Name: []byte(x.Name)})
	}
	return limits
}
