package leader

import (
	"cmp"
	"slices"
	"time"

	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// makeRoom gives up, after the command's publishes, what they push out of the subscriptions on their topic.
func (r *reign) makeRoom(t *turn, at *topicTurn) {
	end := shard.Position{Seq: at.kept[len(at.kept)-1].seq, Totals: at.head.Totals.Add(at.added)}
	for _, cur := range at.droppers {
		backlog := cur.Backlog.Add(at.added)
		if p := t.plans[cur.Sub]; p != nil && backlog.Covers(p.settled) {
			backlog = backlog.Sub(p.settled)
		}
		t.cmd.Evict = append(t.cmd.Evict, r.cutDown(t, cur, backlog, end, at.kept)...)
	}
}

// recheckLimits gives up what limits no longer allow that were changed, or that an earlier leader left above its limit. And a topic
// refuses whose next message would be refused: the leader before may have had no time to note that it did.
func (r *reign) recheckLimits(t *turn) {
	for _, topic := range r.recheck {
		st, ok := r.m.Topic(topic)
		if !ok {
			continue
		}
		next := st.Head.Totals.Add(shard.Totals{Messages: 1, Bytes: st.Stored.Bytes / max(st.Stored.Messages, 1)})
		for _, sub := range append(r.m.Overflowing(topic, next), r.cutOffOn(topic)...) {
			cur, ok := r.m.Cursor(sub)
			if !ok {
				continue
			}
			r.atLimit(sub)
			if cur.Limits.Overflow == model.OverflowReject {
				r.mayRefuse(topic, sub) // it holds what it has taken, and takes no more
				continue
			}
			backlog := cur.Backlog
			if p := t.plans[sub]; p != nil && backlog.Covers(p.settled) {
				backlog = backlog.Sub(p.settled)
			}
			t.cmd.Drop = append(t.cmd.Drop, r.cutDown(t, cur, backlog, st.Head, nil)...)
		}
	}
	clear(r.recheck)
	r.recheck = r.recheck[:0]
}

// cutDown brings a backlog down to its limits: the oldest goes first, what is in flight last.
func (r *reign) cutDown(t *turn, cur shard.Cursor, backlog shard.Totals, end shard.Position, kept []message) []shard.Drop {
	l := cur.Limits
	var need shard.Totals
	if l.MaxMessages > 0 && backlog.Messages > l.MaxMessages {
		need.Messages = backlog.Messages - l.MaxMessages
	}
	if l.MaxBytes > 0 && backlog.Bytes > l.MaxBytes {
		need.Bytes = backlog.Bytes - l.MaxBytes
	}
	if need == (shard.Totals{}) {
		return nil
	}
	e := r.newEviction(t, cur, end, kept)
	if holdsOldest(l) {
		return e.cutDownNewest(need)
	}
	if need.Messages > 0 {
		taken := e.take(model.CauseMaxMessages, shard.Totals{Messages: need.Messages})
		need.Bytes -= min(need.Bytes, taken.Bytes)
	}
	if need.Bytes > 0 {
		e.take(model.CauseMaxBytes, shard.Totals{Bytes: need.Bytes})
	}
	return e.finish()
}

// expireEvery bounds how often expired messages are looked for: those of that time go in one command.
const expireEvery = 50 * time.Millisecond

// expireFor bounds how long a turn looks for messages that are too old, and again for those past their own time, when very many
// subscriptions expire at once. Each is counted from its own beginning and gets on by one at least, so that neither waits for the other.
const expireFor = 10 * time.Millisecond

// expireAtOnce is how many subscriptions are looked for at a time.
const expireAtOnce = 64

// allowance is what one of the two may take of a turn: time, and an eighth of the command.
type allowance struct {
	r     *reign
	t     *turn
	began time.Time
	bytes int
}

func (r *reign) allow(t *turn) *allowance { return &allowance{r: r, t: t, began: r.l.cfg.Clock()} }

// spend adds what a subscription gives up to the command.
func (a *allowance) spend(list []shard.Drop) {
	a.r.giveUp(a.t, list)
	for i := range list {
		a.bytes += 16 + rangeBytes*len(list[i].Ranges)
		a.t.bytes += 16 + rangeBytes*len(list[i].Ranges)
	}
}

func (a *allowance) spent() bool {
	return a.bytes > a.r.l.cfg.CommandBytes/8 || a.r.l.cfg.Clock().Sub(a.began) > expireFor
}

// nextDeadline is the earliest time, by the group's clock, at which expire may have something to do; false if there is none.
func (r *reign) nextDeadline() (int64, bool) {
	age, ages := r.m.Ages.NextDeadline()
	look, looks := r.m.Expiries.Next()
	if !ages || looks && look < age {
		return look, looks
	}
	return age, ages
}

// expire gives up what has passed its subscription's max-age, or its own time to live, by the group's clock.
func (r *reign) expire(t *turn) {
	deadline, ok := r.nextDeadline()
	if !ok || r.now.Before(r.nextExpiry) {
		return
	}
	now := r.l.cfg.Raft.Now()
	if deadline > now {
		return
	}
	r.nextExpiry = r.now.Add(expireEvery)
	r.expireAges(t, now)
	r.expireLives(t, now)
}

// expireAges gives up what is too old, of those subscriptions first that have waited longest for it.
func (r *reign) expireAges(t *turn, now int64) {
	a := r.allow(t)
	err := r.m.Ages.Scan(now, expireAtOnce, func(subs []uint64) (int, bool) {
		for i, sub := range subs {
			r.expireAge(a, sub, now)
			if a.spent() {
				return i + 1, false
			}
		}
		return len(subs), !a.spent()
	})
	if err != nil {
		r.l.log.Error("looking for expired messages failed", "error", err)
	}
}

func (r *reign) expireAge(a *allowance, sub uint64, now int64) {
	cur, ok := r.m.Cursor(sub)
	if !ok || cur.Limits.MaxAge() <= 0 {
		return
	}
	if st, ok := r.m.Topic(cur.Topic); ok {
		e := r.newEviction(a.t, cur, st.Head, nil)
		e.takeOlder(r.l.cfg.Raft.Timeline().Cutoff(now, max(cur.Limits.MaxAge().Milliseconds(), 1)))
		a.spend(e.finish())
	}
}

// plansApplied takes what was given up out of what is in flight and waits.
func (r *reign) plansApplied(t *turn) {
	for sub, p := range t.plans {
		if p.settled != (shard.Totals{}) {
			r.freed(sub)
			r.mayGoOn(sub)
		}
		c := r.cursors[sub]
		if c == nil {
			continue
		}
		c.evicting = false
		if len(p.given) > 0 {
			r.dropGiven(c, p)
		}
		if cur, ok := r.m.Cursor(sub); ok {
			c.gap = cur.Gap.Version // given up, or heard of
		}
		r.changed(c)
		r.wake(c)
	}
	for _, list := range [2][]shard.Drop{t.cmd.Drop, t.cmd.Evict} {
		for i := range list {
			r.hasLost(list[i].Sub, list[i].Cause, list[i].Totals().Messages)
		}
	}
}

// dropGiven takes items out that were given up. What is free is given up from the oldest on, so behind the last of it
// dispatch goes on.
func (r *reign) dropGiven(c *cursor, p *plan) {
	c.next = max(c.next, p.through)
	slices.SortFunc(p.given, func(a, b shard.Range) int { return cmp.Compare(a.From, b.From) })
	i := 0
	c.flight.sweep(func(it *item) bool {
		for i < len(p.given) && p.given[i].Through < it.seq {
			i++
		}
		if i == len(p.given) || it.seq < p.given[i].From {
			return true
		}
		if k := c.linkOf(it); it.stage == settling && k != nil {
			// Its outcome came while the command was on its way.
			k.s.say(&rpc.OutcomeAck{Sub: c.sub, Gen: k.gen, Items: []rpc.DeliveryID{{Seq: it.seq, Attempts: it.count}}})
		}
		if it.stage == settling && it.verdict.again() {
			c.failed--
		}
		if ask := c.moves.ask[it.seq]; ask != nil {
			r.requeuedOne(c, it.seq, ask, errGivenUp)
		}
		c.release(it)
		return false
	})
}
