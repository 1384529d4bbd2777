package leader

import (
	"math"
	"slices"
	"sort"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/deadletter"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// firstAMQP is when AMQP 1.0 was published, in Unix milliseconds: no message is older.
var firstAMQP = time.Date(2011, time.October, 7, 0, 0, 0, 0, time.UTC).UnixMilli()

// lifeOf reads from an encoded message how long it is to be delivered: header.ttl (3.2.1) and absolute-expiry-time (3.2.4). It
// looks at nothing behind the properties but where it ends. What can't be read limits nothing, and neither does what can't be meant:
// a ttl of 0 (to JMS and most clients: none), and a time before any message could have been made (oslo.messaging takes it from a
// clock that starts with the machine, and sends a right ttl beside it).
func lifeOf(payload []byte) (l shard.Expiry) {
	var s amqp.Sections
	if _, err := s.ScanHead(payload); err != nil {
		return l
	}
	if h, err := s.Header(); err == nil && h.TTL.Set {
		l.TTL = h.TTL.Value
	}
	if v, err := s.Property(amqp.PropertyAbsoluteExpiryTime); err == nil && v != nil {
		if at, ok := v.Timestamp(); ok && at >= firstAMQP {
			l.Until = at
		}
	}
	if l != (shard.Expiry{}) {
		if v, err := s.MessageAnnotation(deadletter.Annotation); err == nil && v != nil {
			return shard.Expiry{} // it may be dead because it has expired
		}
	}
	return l
}

// expired says whether a message's time to live has passed, by the group's clock.
func (r *reign) expired(m *message) bool {
	return m.life != (shard.Expiry{}) && m.life.Deadline(m.time, r.l.cfg.Raft.Timeline()) <= r.l.cfg.Raft.Now()
}

// reach has an expired message given up in the next turn, and those that follow it. Until then nothing goes out.
func (r *reign) reach(c *cursor, m message) {
	c.reached = true
	c.reachedSeq, c.reachedBefore, c.reachedAt = m.seq, m.before, m.at
	r.reached = append(r.reached, c)
}

// giveUpReached adds to the command what dispatch has come to and must not send.
func (r *reign) giveUpReached(t *turn) {
	for _, c := range r.reached {
		c.reached = false
		cur, ok := r.m.Cursor(c.sub)
		st, there := r.m.Topic(c.topic.id)
		if !ok || !there || r.cursors[c.sub] != c || r.discardReached(t, c) {
			continue
		}
		e := r.newEviction(t, cur, st.Head, nil)
		e.skipTo(c.reachedSeq, c.reachedBefore)
		if c.shared != nil && !c.resumed {
			e.only(c.reachedSeq, c.reachedAt)
		}
		e.takeExpired(r.l.cfg.Raft.Now())
		r.giveUp(t, e.finish())
		switch {
		case e.look.failed:
			r.starved[c] = struct{}{} // asks again at the next tick
		case len(e.plan.given) == 0:
			r.wake(c) // it was settled meanwhile
		}
	}
	clear(r.reached)
	r.reached = r.reached[:0]
}

// expireLives gives up, of the subscriptions that are to be looked at, what has expired of the oldest that is not handed out: of those
// first whose time came first.
func (r *reign) expireLives(t *turn, now int64) {
	a := r.allow(t)
	last := map[uint64]struct{}{} // looked at, and due again at once
	for {
		subs := slices.DeleteFunc(r.m.Expiries.Due(now, expireAtOnce+len(last)), func(sub uint64) bool {
			_, is := last[sub]
			return is
		})
		if len(subs) == 0 {
			return
		}
		for _, sub := range subs {
			if r.expireLife(a, sub, now) <= now {
				last[sub] = struct{}{}
			}
			if a.spent() {
				return // the others are still due at the next look, before these
			}
		}
	}
}

// expireLife does so for one of them, and says when it is to be looked at next.
func (r *reign) expireLife(a *allowance, sub uint64, now int64) int64 {
	cur, ok := r.m.Cursor(sub)
	st, there := r.m.Topic(cur.Topic)
	if !ok || !there {
		return now
	}
	e := r.newEviction(a.t, cur, st.Head, nil)
	next := now + time.Second.Milliseconds()
	if e.unsure == 0 || len(e.free) == 0 || e.free[0].From > e.unsure || r.now.Sub(r.born) > heldFor {
		next = e.takeExpired(now)
		a.spend(e.finish())
	}
	r.m.Expiries.Checked(sub, now, next)
	if e.c != nil {
		e.c.looked = true
	}
	if next == 0 {
		return shard.Never
	}
	return next
}

// heldFor is how long a new leader waits for routers to say what they hold, before it gives up for its age what they may hold: what
// was in flight when it expired stays in flight.
const heldFor = 10 * time.Second

// takeExpired gives up what has expired from the oldest on, up to the first that has not, and says when that one does: shard.Never,
// or 0 if there is none. What is in flight stays.
func (e *eviction) takeExpired(now int64) int64 {
	for len(e.free) > 0 {
		if c := e.r.cursors[e.cur.Sub]; c != nil && e.r.movesMost(c) {
			return shard.Never // until some are gone
		}
		x := e.free[0]
		run := e.look.expired(x, now)
		switch {
		case e.look.failed:
			return now + time.Second.Milliseconds()
		case run.end.seq != 0:
			x.Through, x.After = run.end.seq, run.end.at
		case run.next != 0:
			return run.next // not one
		}
		if e.r.l.cfg.Mover.DeadLetters(e.cur.Address, model.CauseExpired) != "" {
			e.moveExpired(x)
			e.skipTo(x.Through+1, x.After)
		} else {
			e.giveFront(model.CauseExpired, x)
		}
		if run.next != 0 {
			return run.next
		}
	}
	return 0
}

// skipTo leaves out what is free before a message.
func (e *eviction) skipTo(seq uint64, before shard.Totals) {
	for len(e.free) > 0 && e.free[0].Through < seq {
		e.free = e.free[1:]
	}
	if len(e.free) > 0 && e.free[0].From < seq {
		e.free[0].From, e.free[0].Before = seq, before
	}
}

// only leaves of what is free the message at seq: a shared cursor dispatches before all routers have said what they hold, and others behind it
// may be with one of them.
func (e *eviction) only(seq uint64, at shard.Totals) {
	e.unsure = 0
	if len(e.free) == 0 || e.free[0].From != seq {
		e.free = nil
		return
	}
	e.free = e.free[:1]
	e.free[0].Through, e.free[0].After = seq, at
}

// run is what has expired of a stretch of a topic, from its beginning on.
type run struct {
	end  message // the last of it, if it does not go to the end of the stretch; no seq: it does, or there is none
	next int64   // when the first one expires that has not, shard.Never if it does not; 0: all have
}

// runSearch names a search for a run, so that of many subscriptions at the same place only the first one reads. What was found
// holds for one turn.
type runSearch struct{ topic, from, through uint64 }

// runSteps bounds what is looked at of a run at once: the rest is for the next time.
const runSteps = 4096

// expired finds what has expired of x.
func (f *finder) expired(x shard.Range, now int64) (out run) {
	key := runSearch{f.topic, x.From, x.Through}
	if out, is := f.r.runs[key]; is {
		return out
	}
	began, steps := f.r.l.cfg.Clock(), 0
	last := message{}
	live := func(m *message) bool {
		steps++
		switch expires := m.life.Deadline(m.time, f.r.l.cfg.Raft.Timeline()); {
		case expires == 0:
			out = run{end: last, next: shard.Never}
		case expires > now:
			out = run{end: last, next: expires}
		case steps > runSteps || steps%16 == 0 && f.r.l.cfg.Clock().Sub(began) > expireFor:
			out = run{end: last, next: now}
		default:
			last = message{seq: m.seq, at: m.at}
			return false
		}
		return true
	}
	onDisk := x.Through
	if f.recent != nil {
		onDisk = min(onDisk, f.recent.base)
	}
	if x.From <= onDisk {
		if _, ok, _ := f.walk(x.From, onDisk, math.MaxInt, live); ok || f.failed {
			f.r.runs[key] = out
			return out
		}
	}
	if f.recent != nil && x.Through > onDisk {
		list := &f.recent.list
		i := sort.Search(list.len(), func(i int) bool { return list.at(i).seq >= x.From })
		for ; i < list.len() && list.at(i).seq <= x.Through; i++ {
			if live(list.at(i)) {
				break
			}
		}
	}
	f.r.runs[key] = out
	return out
}
