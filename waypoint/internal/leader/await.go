package leader

import (
	"context"
	"time"

	"github.com/posthouse/posthouse/waypoint/rpc"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// A message that may be with a router goes to nobody else before that has said what it holds (AllHeld), or will never say: another process has
// its name, or meta has let its lease run out (DURABLE 4).

// allHeld takes a router's word that it has named all that it holds. It counts when the links before it have been looked at.
func (r *reign) allHeld(s *session) { r.telling = append(r.telling, s) }

// takeAllHeld does so, behind takeAttaches.
func (r *reign) takeAllHeld() {
	for _, s := range r.telling {
		s.allHeld = true
		for c := range r.awaited {
			if h := c.shared.holders[incarnation{s.router, s.boot}]; h != nil {
				r.account(c, h)
			}
		}
	}
	clear(r.telling)
	r.telling = r.telling[:0]
}

// account looks whether all that a router holds is known now. What is with links that it has not named is lost.
func (r *reign) account(c *cursor, h *holder) {
	s := r.byRouter[h.router]
	if h.known || h.loading > 0 || s == nil || s.boot != h.boot || !s.allHeld {
		return
	}
	h.known = true
	if h.members == 0 {
		h.since = r.now
		r.resting[c] = struct{}{}
	}
	r.forsake(c, func(m *member) bool { return m.link == nil && m.holder == h })
	r.allKnown(c)
}

// allKnown lets what may have been handed out before this reign go out again, when nobody is left who may have it.
func (r *reign) allKnown(c *cursor) {
	for _, h := range c.shared.holders {
		if !h.known {
			return
		}
	}
	delete(r.awaited, c)
	if !c.resumed {
		c.resumed = true
		r.dropReads(c)
		c.older = max(c.older, c.high, c.next) // what was dispatched, or given up, since
		if cur, ok := r.m.Cursor(c.sub); ok {
			c.next = cur.Floor.Seq
		}
	}
	r.wake(c)
}

// lost gives up a router that will never say what it holds.
func (r *reign) lost(c *cursor, h *holder) {
	r.l.log.Info("a router is gone; what it held goes to others", "subscription", c.name, "router", h.router, "boot", h.boot)
	r.interruptHolder(c, h)
	r.forsake(c, func(m *member) bool { return m.holder == h })
	r.quit(c, h)
	r.allKnown(c)
}

// quit takes a router out of those that may hold something, in the next turn.
func (r *reign) quit(c *cursor, h *holder) {
	delete(c.shared.holders, h.incarnation)
	r.quits = append(r.quits, quit{c, h})
}

type quit struct {
	c *cursor
	h *holder
}

// takeQuits adds to the command the routers that hold nothing any more. The mark comes down with the last one, as in takeLeaves.
func (r *reign) takeQuits(t *turn) {
	for _, q := range r.quits {
		if q.c.shared.holders[q.h.incarnation] != nil || r.cursors[q.c.sub] != q.c {
			continue // it is back
		}
		t.cmd.LeaveShared = append(t.cmd.LeaveShared, &shard.LeaveShared{Sub: q.c.sub, Router: q.h.router, Incarnation: q.h.boot, HighWaterMark: max(q.c.seen, q.c.high, 1)})
		t.quits = append(t.quits, q.c)
	}
	clear(r.quits)
	r.quits = r.quits[:0]
}

func (r *reign) quitsApplied(t *turn) {
	for _, c := range t.quits {
		if cur, ok := r.m.Cursor(c.sub); ok {
			c.mark, c.want = cur.HighWaterMark, 0
			r.wake(c) // who has joined meanwhile may have asked for a higher one
		}
	}
}

// restFor is how long a router may have no link before it is taken out: one that comes and goes costs nothing.
const restFor = time.Second

// lookAtHolders takes out routers that have had no link for a while, and finds out about those that are away.
func (r *reign) lookAtHolders() {
	for c := range r.resting {
		rests := false
		for _, h := range c.shared.holders {
			switch {
			case h.members > 0 || h.loading > 0 || !h.joined:
			case !h.known || r.now.Sub(h.since) < restFor:
				rests = true
			default:
				r.quit(c, h)
			}
		}
		if !rests {
			delete(r.resting, c)
		}
	}
	away := map[incarnation]struct{}{}
	for c := range r.awaited {
		for x, h := range c.shared.holders {
			switch s := r.byRouter[x.router]; {
			case h.known || s != nil && s.boot == x.boot:
			case s != nil && s.boot > x.boot:
				r.lost(c, h)
			default:
				away[x] = struct{}{}
			}
		}
	}
	if registry := r.l.cfg.Registry; len(away) > 0 && registry != nil && !r.inquiring {
		r.inquiring = true
		r.wg.Go(func() { r.inquire(registry, away) })
	}
}

// inquireFor bounds a question to meta. It is asked again at the next tick.
const inquireFor = 5 * time.Second

// inquire asks meta which routers are gone.
func (r *reign) inquire(registry Registry, away map[incarnation]struct{}) {
	ctx, cancel := context.WithTimeout(r.ctx, inquireFor)
	defer cancel()
	list := make([]rpc.RouterIncarnation, 0, len(away))
	for x := range away {
		list = append(list, rpc.RouterIncarnation{Router: x.router, Incarnation: x.boot})
	}
	gone, err := registry.Gone(ctx, list)
	r.post(func(r *reign) {
		r.inquiring = false
		if err != nil {
			r.l.log.Debug("meta does not say which routers are gone", "error", err)
			return
		}
		for _, g := range gone {
			r.gone(incarnation{g.Router, g.Incarnation})
		}
	})
}

func (r *reign) gone(x incarnation) {
	if s := r.byRouter[x.router]; s != nil && s.boot == x.boot {
		return // it came back meanwhile
	}
	for c := range r.awaited {
		if h := c.shared.holders[x]; h != nil && !h.known {
			r.lost(c, h)
		}
	}
}
