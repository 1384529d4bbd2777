package leader

import (
	"time"

	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// crossing is who has reached a limit and not left it. That it was told is in the subscription's standing, so that a new leader does not say it again. It gets
// there after it was said: a leader that dies in between has said it, and the next one does so too.
type crossing struct {
	full map[uint64]sighting
	up   []uint64        // those of which it was not told
	told map[uint64]bool // what is to be committed: that a subscription is at its limit, or not

	noted func(*shard.SubscriptionStatus) *bool                                       // where that is
	below func(sub uint64, l model.Limits, backlog shard.Totals, last time.Time) bool // it has left it
	limit func(cur *shard.Cursor) (name string, limit, used uint64, overflow string)
}

// sighting is what is known of a subscription that has reached its limit.
type sighting struct {
	told bool
	left bool      // it was below it since, if only for a moment
	last time.Time // when it was seen there
}

// begin goes on from what earlier leaders have told.
func (c *crossing) begin(told []uint64, now time.Time) {
	c.full, c.told = map[uint64]sighting{}, map[uint64]bool{}
	for _, sub := range told {
		c.full[sub] = sighting{told: true, last: now}
	}
}

// reached notes that a subscription is at its limit, however short that may be.
func (c *crossing) reached(sub uint64, now time.Time) {
	x, is := c.full[sub]
	if !is {
		c.up = append(c.up, sub)
	}
	c.full[sub] = sighting{told: x.told, last: now}
}

// passed notes that a subscription was below its limit, wherever it is when somebody looks.
func (c *crossing) passed(sub uint64) {
	if x, is := c.full[sub]; is {
		x.left = true
		c.full[sub] = x
	}
}

// tellReached tells of no more than most, and returns how many are left of that.
func (r *reign) tellReached(c *crossing, most int) (left int) {
	for len(c.up) > 0 && most > 0 {
		sub := c.up[0]
		c.up = c.up[1:]
		cur, ok := r.m.Cursor(sub)
		x, still := c.full[sub]
		if !ok || !newsworthy(&cur) || !still {
			continue
		}
		most--
		e := r.event(rpc.EventLimitReached, &cur)
		e.Limit, e.Max, e.Used, e.Overflow = c.limit(&cur)
		r.l.log.Warn("a subscription has reached its limit", "subscription", e.Name, "id", e.Sub, "owner", e.Owner, "address", e.Address, "limit", e.Limit, "max", e.Max,
			"overflow", e.Overflow)
		r.l.cfg.Events(e)
		x.told = true
		c.full[sub], c.told[sub] = x, true
	}
	if len(c.up) == 0 {
		c.up = nil
	}
	return most
}

// tellLeft tells likewise of those that have left it.
func (r *reign) tellLeft(c *crossing, most int) (left int) {
	for sub, x := range c.full {
		backlog, limits, ok := r.m.Usage(sub)
		switch {
		case !ok:
			delete(c.full, sub)
			continue
		case most <= 0 || !x.left && !c.below(sub, limits, backlog, x.last):
			continue
		}
		delete(c.full, sub)
		cur, ok := r.m.Cursor(sub)
		if !ok || !x.told {
			continue
		}
		c.told[sub] = false
		if !newsworthy(&cur) {
			continue
		}
		most--
		e := r.event(rpc.EventLimitCleared, &cur)
		e.Limit, e.Max, e.Used, _ = c.limit(&cur)
		r.l.log.Info("a subscription is below its limit again", "subscription", e.Name, "id", e.Sub, "owner", e.Owner, "address", e.Address, "limit", e.Limit, "max", e.Max, "used", e.Used)
		r.l.cfg.Events(e)
	}
	return most
}

// take adds to the command what was told.
func (c *crossing) take(r *reign, t *turn) {
	for sub, full := range c.told {
		if cur, ok := r.m.Cursor(sub); ok && *c.noted(&cur.Status) != full {
			*c.noted(r.stand(t, &cur)) = full
		}
	}
	clear(c.told)
}

// bySize is who has reached max-messages or max-bytes, until it is below the low mark of both and holds what comes.
func (r *reign) bySize() crossing {
	return crossing{
		noted: func(s *shard.SubscriptionStatus) *bool { return &s.AtLimit },
		below: func(sub uint64, l model.Limits, backlog shard.Totals, _ time.Time) bool {
			_, cutOff := r.cuts[sub]
			return !cutOff && !aboveLowMark(l, backlog)
		},
		limit: func(cur *shard.Cursor) (string, uint64, uint64, string) {
			name, limit, used := nearest(cur.Limits, cur.Backlog)
			return name, limit, used, cur.Limits.Overflow.String()
		},
	}
}

// byAge is who loses messages to max-age, until that has cost it none for a tenth of it. How old the oldest is says less: of few messages each may be lost, and the
// next one is young.
func (r *reign) byAge() crossing {
	return crossing{
		noted: func(s *shard.SubscriptionStatus) *bool { return &s.AtMaxAge },
		below: func(_ uint64, l model.Limits, _ shard.Totals, last time.Time) bool {
			return l.MaxAge() == 0 || r.now.Sub(last) >= max(l.MaxAge()/10, leastQuiet)
		},
		limit: func(cur *shard.Cursor) (string, uint64, uint64, string) {
			return model.CauseMaxAge.String(), uint64(cur.Limits.MaxAge() / time.Second), 0, ""
		},
	}
}

// leastQuiet is for how long max-age must cost a subscription nothing at least.
const leastQuiet = 10 * time.Minute
