package leader

import (
	"cmp"
	"encoding/json"
	"slices"

	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// operation is what an operator asks about one subscription.
type operation interface {
	// take adds to the command what is to be done. False: there is nothing to be done.
	take(r *reign, t *turn, cur *shard.Cursor) bool
	// answer is given when that is applied, or nothing was to be done.
	answer(cur *shard.Cursor) any
	// sub is the subscription.
	sub() uint64
}

// operationOf is the operation that a request's body is to be read into; nil if there is none of that name.
func operationOf(op string) operation {
	switch op {
	case rpc.OpGiveUp:
		return new(giveUp)
	case rpc.OpPause:
		return new(pause)
	}
	return nil
}

// takeOperations adds to the command what operators ask for: behind outcomes, which are older, and before limits, which may have less to
// do then.
func (r *reign) takeOperations(t *turn) {
	for _, q := range r.operations {
		cur, ok := r.m.Cursor(q.operation.sub())
		switch {
		case !ok:
			q.reply(nil, noCursor(q.operation.sub()))
		case q.operation.take(r, t, &cur):
			t.requests = append(t.requests, q)
		default:
			answer(q.reply, q.operation.answer(&cur))
		}
	}
	clear(r.operations)
	r.operations = r.operations[:0]
}

// operated answers a request whose command is applied.
func (r *reign) operated(q *request) {
	if cur, ok := r.m.Cursor(q.operation.sub()); ok {
		answer(q.reply, q.operation.answer(&cur))
	} else {
		q.reply(nil, noCursor(q.operation.sub()))
	}
}

func noCursor(sub uint64) error {
	return rpc.Errorf("amqp:not-found", "the shard has no cursor of subscription %d", sub)
}

// giveUp is peer.OpGiveUp. What is in flight is given up, too: its outcome is answered then, and ignored.
type giveUp struct {
	in   rpc.DropMessagesRequest
	gone bool
}

func (g *giveUp) UnmarshalJSON(b []byte) error { return json.Unmarshal(b, &g.in) }
func (g *giveUp) sub() uint64                  { return g.in.Sub }

func (g *giveUp) answer(cur *shard.Cursor) any {
	return rpc.DropMessagesResponse{Total: cur.ByCause[model.CauseOperator].Messages, Gone: g.gone}
}

func (g *giveUp) take(r *reign, t *turn, cur *shard.Cursor) bool {
	st, ok := r.m.Topic(cur.Topic)
	if !ok {
		return false
	}
	e := r.newEviction(t, *cur, st.Head, nil)
	if g.in.Seq != 0 {
		g.gone = !e.takeOne(g.in.Seq)
	} else {
		e.takeThrough(min(g.in.Through, st.Head.Seq))
	}
	t.cmd.Drop = append(t.cmd.Drop, e.finish()...)
	return len(e.out) > 0
}

// takeOne gives up one message for an operator; false if it is none of the backlog, or this command settles it.
func (e *eviction) takeOne(seq uint64) bool {
	for _, x := range e.free {
		if x.From > seq || seq > x.Through {
			continue
		}
		if e.c != nil {
			e.c.older = max(e.c.older, seq) // dispatch has to ask when it comes there
		}
		m, ok := e.look.first(shard.Range{From: seq, Through: seq}, goal{})
		if ok {
			e.give(model.CauseOperator, shard.Range{From: seq, Through: seq, Before: m.before, After: m.at})
		}
		return ok
	}
	found := false
	e.eachStaying(func(it *item) {
		if it.seq == seq {
			e.give(model.CauseOperator, it.rng())
			found = true
		}
	})
	return found
}

// eachStaying calls fn for what is on its way to or from a router and stays in the backlog, whatever this command says: also for what has
// just failed, which may be all that a subscriber does with it.
func (e *eviction) eachStaying(fn func(*item)) {
	if e.c == nil {
		return
	}
	e.c.flight.each(func(it *item) {
		switch it.stage {
		case settling, proposed:
			switch it.verdict {
			case confirm, reject, exhaust:
				return
			}
		case waiting, parked:
			return // free
		}
		if !slices.ContainsFunc(e.plan.given, func(x shard.Range) bool { return x.From <= it.seq && it.seq <= x.Through }) {
			fn(it)
		}
	})
}

// takeThrough gives up for an operator all up to a position.
func (e *eviction) takeThrough(seq uint64) {
	var list []shard.Range
	for _, x := range e.free {
		if x.From > seq {
			break
		}
		if x.Through > seq {
			if m, ok := e.look.first(x, goal{beyond: seq}); ok {
				x.Through, x.After = seq, m.before
			}
		}
		list = append(list, x)
	}
	if e.look.failed {
		return // a disk that can't be read ends the process
	}
	e.eachStaying(func(it *item) {
		if it.seq <= seq {
			list = append(list, it.rng())
		}
	})
	// In their order they make few ranges.
	slices.SortFunc(list, func(a, b shard.Range) int { return cmp.Compare(a.From, b.From) })
	for _, x := range list {
		e.give(model.CauseOperator, x)
	}
	e.plan.through = max(e.plan.through, seq)
}
