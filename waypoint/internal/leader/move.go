package leader

import (
	"context"
	"time"

	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// Some messages leave a subscription for another address: to the dead letters, or back from there. Such a message stays in its backlog, as an item that nobody gets,
// until it is kept where it goes. Only then it is given up here. A leader that does not live to see that does it again, by what the state says of the message,
// and with the same key, so that it is kept there once.

// Mover takes messages to other addresses.
type Mover interface {
	// DeadLetters is where a message goes that a subscription on an address gives up for a cause; "": nowhere. It must not block.
	DeadLetters(address string, cause model.Cause) string
	// Move publishes messages in their order, and says of each why it is not kept; nil: it is. It may block until ctx is done.
	Move(ctx context.Context, list []Letter) []error
}

// Letter is a message on its way to another address.
type Letter struct {
	Address string
	Payload []byte
	Rest    Rest // what follows in a large message, else nil
	Key     model.DedupKey
	Only    uint64 // the subscription that it is for; 0: all
}

// Rest is that of the agent.
type Rest interface {
	Read(b []byte) (int, error)
	OnReadable(func())
	Close()
}

// stays is the Mover of a leader without one.
type stays struct{}

func (stays) DeadLetters(string, model.Cause) string        { return "" }
func (stays) Move(_ context.Context, list []Letter) []error { return make([]error, len(list)) }

const (
	// lotMessages bounds what is moved at a time, and lotBytes what of it is in memory, plus one message.
	lotMessages = 64
	lotBytes    = 1 << 20
	// maxExpiring is how many expired messages of a subscription are moved at a time. The others wait in its backlog.
	maxExpiring = 1024
	// movePause is how long it takes to try again, at first and at most.
	movePause, maxMovePause = 500 * time.Millisecond, 10 * time.Second
)

// moves is what a cursor's messages that are moved wait for.
type moves struct {
	queued bool // in reign.movers
	done   bool // in reign.moved
	after  time.Time
	pause  time.Duration
	since  int64  // when it went wrong first, Unix milliseconds; 0: it does not
	failed string // how it did last
	ask    map[uint64]*requeue
}

// moveItem has a message leave the backlog of a cursor, if it does not do so already.
func (r *reign) moveItem(c *cursor, x shard.Range, v verdict) {
	c.older = max(c.older, x.From) // it may be settled before dispatch comes there, which has to ask
	switch it := c.flight.find(x.From); {
	case it == nil:
		c.flight.add(item{seq: x.From, before: x.Before, at: x.After, stage: moving, verdict: v})
	case it.stage != moving:
		it.verdict = v
		if v != requeued {
			c.release(it)
		}
		c.flight.move(it, moving)
	}
	r.moves(c)
}

// moving says whether a message is on its way.
func (c *cursor) moving(seq uint64) bool {
	it := c.flight.find(seq)
	return it != nil && it.stage == moving
}

func (r *reign) moves(c *cursor) {
	if !c.moves.queued {
		c.moves.queued = true
		r.movers.push(c)
	}
}

// cause is that for which a message leaves that is moved for a verdict.
func (v verdict) cause() model.Cause {
	switch v {
	case reject:
		return model.CauseRejected
	case exhaust:
		return model.CauseMaxDeliveries
	case lapse:
		return model.CauseExpired
	}
	return model.CauseRequeued
}

func verdictOf(cause model.Cause) verdict {
	if cause == model.CauseRejected {
		return reject
	}
	return exhaust
}

// moveNext takes on with some messages of one cursor, if none are on their way.
func (r *reign) moveNext() {
	for n := r.movers.len(); n > 0 && !r.carrying; n-- {
		c := r.movers.pop()
		if r.now.Before(c.moves.after) {
			r.movers.push(c)
			continue
		}
		l := r.pack(c)
		if l == nil {
			c.moves.queued = false
			continue
		}
		r.movers.push(c)
		if len(l.parcels) == 0 {
			continue
		}
		r.carrying = true
		r.wg.Go(func() {
			l.carry(r.ctx, r.l.cfg.Mover)
			r.post(func(r *reign) { r.carried(c, l) })
		})
	}
}

// pack takes the first messages of a cursor that are to be moved; nil: there are none, not even some that are moved already.
func (r *reign) pack(c *cursor) *lot {
	if r.cursors[c.sub] != c || c.flight.in(moving) == 0 {
		return nil
	}
	cur, ok := r.m.Cursor(c.sub)
	if !ok {
		return nil
	}
	l := &lot{m: r.m, shard: r.l.cfg.Shard, cur: cur, now: wallNow(r.l.cfg.Raft)}
	c.flight.each(func(it *item) {
		if it.stage != moving || it.moved || len(l.parcels) == lotMessages {
			return
		}
		p := parcel{seq: it.seq, verdict: it.verdict}
		if it.verdict == requeued {
			p.to = c.moves.ask[it.seq].in.To
		} else if p.to = r.l.cfg.Mover.DeadLetters(cur.Address, it.verdict.cause()); p.to == "" {
			p.gone = true // the policy has changed
		}
		l.parcels = append(l.parcels, p)
	})
	return l
}

// carried learns what became of a lot.
func (r *reign) carried(c *cursor, l *lot) {
	r.carrying = false
	if r.cursors[c.sub] != c {
		return // the subscription was removed; what had been asked for is answered with that
	}
	failed := ""
	for i := range l.parcels {
		p := &l.parcels[i]
		it := c.flight.find(p.seq)
		if it == nil || it.stage != moving {
			continue // given up meanwhile
		}
		if ask := c.moves.ask[p.seq]; ask != nil && it.verdict == requeued {
			r.requeuedOne(c, p.seq, ask, p.err)
			if p.err != nil {
				r.stays(c, it)
				continue
			}
		}
		if p.err != nil {
			failed = p.err.Error()
			continue
		}
		r.l.metrics.moved(it.verdict.cause())
		it.moved = true
		r.movedSome(c)
	}
	m := &c.moves
	if failed == "" {
		m.since, m.failed, m.pause, m.after = 0, "", 0, time.Time{}
		return
	}
	if m.since == 0 {
		m.since = r.now.UnixMilli()
		r.l.log.Warn("dead letters can't be moved; they wait in the backlog", "subscription", c.name, "messages", c.flight.in(moving), "error", failed)
	}
	m.failed = failed
	m.pause = min(max(2*m.pause, movePause), maxMovePause)
	m.after = r.now.Add(m.pause)
}

func (r *reign) movedSome(c *cursor) {
	if !c.moves.done {
		c.moves.done = true
		r.moved = append(r.moved, c)
	}
}

// takeMoved gives up what is kept elsewhere by now.
func (r *reign) takeMoved(t *turn) {
	for _, c := range r.moved {
		c.moves.done = false
		if r.cursors[c.sub] != c {
			continue
		}
		by := map[model.Cause][]shard.Range{}
		c.flight.each(func(it *item) {
			if it.stage == moving && it.moved && !r.m.IsSettled(c.sub, it.seq) {
				cause := it.verdict.cause()
				by[cause] = append(by[cause], it.rng())
			}
		})
		for cause := range model.Cause(model.NumCauses) {
			for _, x := range by[cause] {
				r.leaves(t, c.sub, x)
			}
			if len(by[cause]) > 0 {
				r.discard(t, c.sub, cause, by[cause])
				t.bytes += 16 + rangeBytes*len(by[cause])
			}
		}
	}
	clear(r.moved)
	r.moved = r.moved[:0]
	t.requeues, r.requeued = append(t.requeues, r.requeued...), r.requeued[:0]
}

// leaves notes that a command gives up a message that is in nobody's hands.
func (r *reign) leaves(t *turn, sub uint64, x shard.Range) {
	p := t.plan(sub)
	p.given = append(p.given, x)
	p.settled = p.settled.Add(x.Totals())
	if c := r.cursors[sub]; c != nil {
		c.older = max(c.older, x.From) // dispatch has to ask before it sends
	}
}

// movesMost says that as many messages of a cursor are on their way as may be because they have expired.
func (r *reign) movesMost(c *cursor) bool {
	return c.flight.in(moving) >= maxExpiring && r.l.cfg.Mover.DeadLetters(c.topic.view.Address, model.CauseExpired) != ""
}

// moveExpired has messages of a stretch that have expired leave, as many as may be on their way at a time.
func (e *eviction) moveExpired(x shard.Range) {
	c := e.r.cursor(e.cur.Sub)
	w, err := e.r.m.Messages(e.cur.Topic, x.From)
	if err != nil {
		e.look.failed = true
		return
	}
	for c.flight.in(moving) < maxExpiring && w.Next() && w.Message().Seq <= x.Through {
		e.r.moveItem(c, w.Message().Range(), lapse)
	}
	if err := w.Close(); err != nil {
		e.look.failed = true
	}
}

// moveStall says that a subscription's dead letters wait.
func (c *cursor) moveStall() (rpc.Stall, bool) {
	if c.moves.failed == "" || c.flight.in(moving) == 0 {
		return rpc.Stall{}, false
	}
	return rpc.Stall{Reason: rpc.StallDeadLetters, Count: uint64(c.flight.in(moving)), Since: c.moves.since, Detail: c.moves.failed}, true
}
