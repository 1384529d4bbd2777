package leader

import (
	"slices"
	"time"

	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// poisonFrom is after how many failed deliveries a message is taken to be what its subscriber fails at.
const poisonFrom = 3

// stalls says why nothing flows to a subscriber, and if publishers are refused for it: the most telling reason first, none if something
// flows, or is about to.
func (r *reign) stalls(cur *shard.Cursor) (list []rpc.Stall) {
	c := r.cursors[cur.Sub]
	if c == nil || !c.linked() {
		list = idleStalls(r.m, cur, r.l.cfg.Raft, r.passedBy(cur))
	} else {
		list = append(stoppedStalls(cur, r.l.cfg.Raft), failing(r.m, cur)...)
		if s := r.stall(cur, c); s.Reason != "" {
			list = append(list, s)
		}
	}
	if c != nil {
		if s, is := r.oversizedStall(c); is {
			list = slices.DeleteFunc(list, func(x rpc.Stall) bool {
				return x.Reason == rpc.StallParked && x.Count <= s.Count // the same messages
			})
			list = slices.Insert(list, 0, s)
		}
		if s, is := c.moveStall(); is {
			list = slices.Insert(list, 0, s)
		}
	}
	if t := r.topics[cur.Topic]; t != nil {
		if f, refuses := t.refusing[cur.Sub]; refuses {
			list = append(list, rpc.Stall{Reason: rpc.StallRefusing, Count: f.Used, Limit: f.Limit})
		}
	}
	return list
}

// linked says whether somebody is attached.
func (c *cursor) linked() bool {
	if c.shared != nil {
		return c.shared.links > 0
	}
	return c.link != nil && !c.link.silent
}

// slow says whether a router that could get a message takes no more.
func (c *cursor) slow() bool {
	if c.shared == nil {
		return c.link.stalled
	}
	for _, m := range c.shared.members {
		if m.link != nil && m.link.stalled {
			return true
		}
	}
	return false
}

// failing is the message that a subscriber fails at, if there is one.
func failing(m *shard.Machine, cur *shard.Cursor) []rpc.Stall {
	if seq, n := m.FirstFailing(cur.Sub, poisonFrom); n > 0 {
		return []rpc.Stall{{Reason: rpc.StallPoison, Seq: seq, Count: uint64(n)}}
	}
	return nil
}

// idleStalls says why nothing flows to a subscription without a link. The state says all that there is to know.
func idleStalls(m *shard.Machine, cur *shard.Cursor, clock Clock, passedBy uint64) []rpc.Stall {
	list := stoppedStalls(cur, clock)
	if cur.Backlog.Messages == 0 {
		return append(list, nothing(cur, passedBy))
	}
	return append(append(list, failing(m, cur)...), rpc.Stall{Reason: rpc.StallNoLink})
}

// nothing tells a subscriber that has had everything from one whose selection has matched no message yet: its address may be misspelt.
// passedBy is how many messages have come to it lately that the subscription's selector does not select.
func nothing(cur *shard.Cursor, passedBy uint64) rpc.Stall {
	if cur.Acked.Messages == 0 && cur.Dropped.Messages == 0 {
		return rpc.Stall{Reason: rpc.StallNoMatch, Count: passedBy}
	}
	return rpc.Stall{Reason: rpc.StallEmpty}
}

func (r *reign) passedBy(cur *shard.Cursor) uint64 {
	if t := r.topics[cur.Topic]; t != nil {
		return t.passedBy
	}
	return 0
}

// stoppedStalls says what waits for an operator, whoever is attached.
func stoppedStalls(cur *shard.Cursor, clock Clock) (list []rpc.Stall) {
	if until := pauseEnd(clock, cur.Status); until != 0 {
		list = append(list, rpc.Stall{Reason: rpc.StallPaused, Until: until})
	}
	if cur.SuspendCause == model.CauseSuspended {
		since := clock.Timeline().Wall(cur.SuspendedAt)
		list = append(list, rpc.Stall{Reason: rpc.StallSuspended, Since: since, Count: cur.Missed.Messages})
	}
	return list
}

// stall is what dispatch to a link, or to several, waits for, as far as it is not for a moment only.
func (r *reign) stall(cur *shard.Cursor, c *cursor) rpc.Stall {
	k := c.taker()
	switch {
	case cur.Backlog.Messages == 0:
		return nothing(cur, r.passedBy(cur))
	case k != nil && k.state != attached:
		return rpc.Stall{}
	case (k == nil || k.stalled) && c.slow():
		return rpc.Stall{Reason: rpc.StallSlowReader}
	}
	s := rpc.Stall{Count: uint64(c.flight.held())}
	if it := c.flight.firstHeld(); it != nil {
		s.Seq, s.Since = it.seq, it.since
	}
	switch _, _, reason := r.pick(c, k); reason {
	case whyCredit:
		s.Reason = rpc.StallNoCredit
	case whyInFlight:
		s.Reason, s.Limit = rpc.StallUnacked, uint64(c.maxInFlight())
	case whyFloor:
		if c.flight.len() == 0 {
			return rpc.Stall{Reason: rpc.StallAwaitingRouter}
		}
		if c.flight.first().stage == moving {
			return rpc.Stall{} // moveStall says why, if it lasts
		}
		s.Reason = rpc.StallOutOfOrder
		if first := c.flight.first(); first.stage == parked { // it is the hole, and nobody has it
			s.Seq, s.Since = first.seq, 0
		}
	case whyEnd, whyCut:
		_, away := r.awaited[c]
		switch n := c.flight.in(parked); {
		case s.Count > 0:
			s.Reason = rpc.StallUnacked
		case n == 0 && away:
			return rpc.Stall{Reason: rpc.StallAwaitingRouter}
		case n == 0 && c.flight.in(moving) > 0:
			return rpc.Stall{}
		default:
			s = rpc.Stall{Reason: rpc.StallParked, Count: uint64(n)}
		}
	default:
		return rpc.Stall{}
	}
	return s
}

// stallsEvery is how often metrics learn why nothing flows to subscribers that are there. Of the others the state says it.
const stallsEvery = 2 * time.Second

// noteStalls tells metrics.
func (r *reign) noteStalls() {
	if r.l.metrics.from == nil || r.now.Before(r.nextStalls) {
		return
	}
	r.nextStalls = r.now.Add(stallsEvery)
	all := map[uint64][]rpc.Stall{}
	look := func(sub uint64) {
		if cur, ok := r.m.Cursor(sub); ok {
			all[sub] = r.stalls(&cur)
		}
	}
	for sub, c := range r.cursors {
		if c.linked() || c.moves.failed != "" || len(c.oversized) > 0 {
			look(sub)
		}
	}
	for _, t := range r.refusing {
		for sub := range t.refusing {
			look(sub)
		}
	}
	r.l.metrics.stalls.Store(&all)
}
