package leader

import (
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// The links of a shared cursor. That a router may hold deliveries is committed before it gets the first one, and is so for all of its links: hundreds may come and go
// at no cost. Only the router knows which of them has what, and says so to each new leader.

// holder is a router that may hold deliveries of a shared cursor.
type holder struct {
	incarnation
	joined  bool // it is in the state
	asked   bool // ... or about to be
	known   bool // all that it holds is in flight here, as its links have named it
	loading int  // links whose deliveries are looked up, or wait for that
	members int
	since   time.Time // it has none
}

// share makes what a reign needs of a shared cursor. What may have been handed out before it waits until all routers have said what
// they hold; what came later goes out at once.
func (r *reign) share(c *cursor, cur shard.Cursor) {
	c.shared = newShared()
	c.next = max(c.next, c.seen)
	r.awaited[c] = struct{}{}
	for _, x := range cur.Holders {
		h := &holder{incarnation: incarnation{x.Router, x.Incarnation}, joined: true, since: r.now}
		c.shared.holders[h.incarnation] = h
	}
	for _, h := range c.shared.holders {
		r.account(c, h)
	}
	r.allKnown(c)
}

// join lets a link in on a shared cursor: at once, if its router is known to hold deliveries, else when that is committed.
func (r *reign) join(t *turn, c *cursor, k *link) {
	if k.silent {
		r.turnAway(k, "", "") // it has left already
		return
	}
	x := incarnation{k.s.router, k.s.boot}
	h := c.shared.holders[x]
	if h == nil {
		h = &holder{incarnation: x}
		c.shared.holders[x] = h
		r.awaited[c] = struct{}{}
	}
	h.loading++
	k.loads = h
	if h.joined {
		r.enter(c, k)
		return
	}
	if !h.asked {
		h.asked = true
		t.cmd.JoinShared = append(t.cmd.JoinShared, &shard.JoinShared{Sub: c.sub, Router: h.router, Incarnation: h.boot, HighWaterMark: r.firstMark(c)})
	}
	t.joins = append(t.joins, k)
}

// joinsApplied lets those in whose routers are in the state now.
func (r *reign) joinsApplied(t *turn) {
	for _, k := range t.joins {
		c := r.cursors[k.sub]
		cur, ok := r.m.Cursor(k.sub)
		if c == nil || !ok {
			r.turnAway(k, condDeleted, "the subscription is gone")
			continue
		}
		if h := c.shared.holders[incarnation{k.s.router, k.s.boot}]; h != nil {
			h.joined, h.asked = true, false
		}
		c.mark = max(c.mark, cur.HighWaterMark)
		if k.state != over {
			r.enter(c, k)
		}
	}
}

// enter makes k one of the cursor's links, when what it holds is known.
func (r *reign) enter(c *cursor, k *link) {
	m := c.shared.member(memberName{k.loads.incarnation, k.gen}, k.loads)
	k.c, k.member, m.link = c, m, k
	k.state = loading
	c.topic.links++
	c.shared.links++
	r.attachedNow++
	r.readHeld(c, k, r.unread(c, k, r.recall(c, k)))
}

// recall compares what the router names for a link with what is known to be with it, and returns what has to be read.
func (r *reign) recall(c *cursor, k *link) (missing []uint64) {
	held := make(map[uint64]uint32, len(k.held))
	for _, h := range k.held {
		held[h.Seq] = h.Attempts
	}
	c.flight.each(func(it *item) {
		if count, is := held[it.seq]; it.by == k.member.number && it.stage == sent && (!is || count != it.count) {
			r.back(c, it, false) // lost on its way
		}
	})
	for _, h := range k.held {
		it := c.flight.find(h.Seq)
		if it != nil && (it.stage == waiting || it.stage == parked) && it.count == h.Attempts {
			// Its router was given up, and is back before anybody else has got it.
			c.flight.move(it, sent)
			c.shared.take(it, k.member)
			continue
		}
		missing = r.unknown(c, h.Seq, missing)
	}
	for _, seq := range k.parked {
		if it := c.flight.find(seq); it != nil {
			c.shared.refuse(seq, k.member)
		} else if _, is := held[seq]; !is {
			missing = r.unknown(c, seq, missing)
		}
	}
	return missing
}

// loaded: what a link holds is known, or it is gone.
func (r *reign) loaded(k *link) {
	h := k.loads
	if h == nil {
		return
	}
	k.loads = nil
	h.loading--
	if k.c != nil {
		r.account(k.c, h)
	}
}

// entered has a link get messages, among them those that nobody else takes.
func (r *reign) entered(c *cursor, k *link) {
	c.shared.backs++
	if c.flight.in(parked)+c.flight.in(moving) > 0 {
		c.flight.each(func(it *item) {
			it.parks = false
			if it.stage == parked {
				c.flight.move(it, waiting)
			}
		})
	}
	c.shared.rank(k.member)
	r.loaded(k)
}

// part ends a link that leaves, when its outcomes are committed; false: not yet. What it has not settled goes to others.
func (r *reign) part(k *link) bool {
	c, number := k.c, k.member.number
	waits := false
	c.flight.each(func(it *item) { waits = waits || it.by == number && it.stage != sent })
	if waits {
		return false
	}
	r.forsake(c, func(m *member) bool { return m == k.member })
	k.s.say(&pb.Detached{Sub: k.sub, Gen: k.gen})
	r.unlink(k)
	r.wake(c)
	return true
}

// unjoin takes a link out. What it had waits for its router to come back, if that is lost with it.
func (r *reign) unjoin(k *link) {
	c, m := k.c, k.member
	m.link = nil
	c.shared.rank(m)
	c.topic.links--
	c.shared.links--
	r.attachedNow--
	if m.out > 0 {
		m.holder.known = false
		r.awaited[c] = struct{}{}
	}
	c.shared.forget(m)
	if m.holder.members == 0 {
		m.holder.since = r.now
		r.resting[c] = struct{}{}
	}
	if !c.there() {
		r.dropReads(c)
	}
}

// next goes on with another link when there is nothing for k, to whom all that waits is undeliverable; false: there is none.
func (r *reign) next(c *cursor, k *link) bool {
	if c.flight.in(waiting) > 0 {
		if k.member.place > 0 {
			c.shared.setAside(k.member)
			r.waitAtTail(c) // whatever becomes of what waits, it takes what comes next
		}
		return len(c.shared.hungry) > 0
	}
	return len(c.shared.hungry) > 0 && c.shared.first().drain // it waits for an answer
}

// unshare ends the links of a cursor that is gone.
func (r *reign) unshare(c *cursor) {
	for _, m := range c.shared.members {
		if m.link != nil {
			r.finish(m.link, condDeleted, "the subscription was removed")
		}
	}
	delete(r.awaited, c)
	delete(r.resting, c)
}

// forsake puts back what some members have and will not settle.
func (r *reign) forsake(c *cursor, from func(*member) bool) {
	c.flight.each(func(it *item) {
		if it.stage == sent {
			if m := c.shared.members[it.by]; m != nil && from(m) {
				r.back(c, it, false)
			}
		}
	})
	r.wake(c)
}
