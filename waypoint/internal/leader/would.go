package leader

import (
	"slices"

	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// answerWould says what limits would cost. It takes as long as a turn may take for ages, and leaves the rest for another request.
func (r *reign) answerWould(q *request) {
	var out rpc.DryRunLimitsResponse
	began := r.l.cfg.Clock()
	for _, x := range q.would.Limits {
		messages, causes := uint64(0), map[string]rpc.Amount{}
		for _, g := range r.wouldGiveUp(x.Sub, x.Limits.Enforced()) {
			a := causes[g.Cause.String()]
			t := g.Totals()
			messages += t.Messages
			a.Messages += t.Messages
			a.Bytes += t.Bytes
			causes[g.Cause.String()] = a
		}
		out.Messages = append(out.Messages, messages)
		out.Causes = append(out.Causes, causes)
		if r.l.cfg.Clock().Sub(began) > expireFor {
			break
		}
	}
	answer(q.reply, out)
}

// wouldGiveUp is what a subscription would lose at once under other limits. It does as turns would, and forgets them.
func (r *reign) wouldGiveUp(sub uint64, limits model.Limits) (list []shard.Drop) {
	cur, ok := r.m.Cursor(sub)
	if !ok {
		return nil
	}
	st, ok := r.m.Topic(cur.Topic)
	if !ok {
		return nil
	}
	clear(r.found) // holds for one turn
	t := &turn{}
	cur.Limits = limits
	if limits.Overflow != model.OverflowReject {
		list = r.cutDown(t, cur, cur.Backlog, st.Head, nil)
	}
	if limits.MaxAge() > 0 {
		e := r.newEviction(t, cur, st.Head, nil)
		e.takeOlder(r.l.cfg.Raft.Timeline().Cutoff(r.l.cfg.Raft.Now(), limits.MaxAge().Milliseconds()))
		list = append(list, e.finish()...)
	}
	if limits.MaxDeliveries > 0 {
		if x := r.wouldDiscard(t, cur); len(x.Ranges) > 0 {
			list = append(list, x)
		}
	}
	return list
}

// wouldDiscard is what has failed as often as the limit says, and is in nobody's hands.
func (r *reign) wouldDiscard(t *turn, cur shard.Cursor) shard.Drop {
	out := shard.Drop{Sub: cur.Sub, Cause: model.CauseMaxDeliveries}
	e := r.newEviction(t, cur, cur.End, nil)
	for _, seq := range r.m.ExhaustedBy(cur.Sub, cur.Limits.MaxFailures()) {
		for _, x := range e.free {
			if x.From <= seq && seq <= x.Through {
				if m, err := r.m.Message(cur.Topic, seq); err == nil {
					out.Ranges = append(out.Ranges, m.Range())
				}
			}
		}
	}
	return out
}

// answerTry says what an operator would give up. It does as a turn would, and forgets it.
func (r *reign) answerTry(q *request) {
	cur, ok := r.m.Cursor(q.try.Sub)
	if !ok {
		q.reply(nil, noCursor(q.try.Sub))
		return
	}
	clear(r.found) // holds for one turn
	g, t := giveUp{in: *q.try}, &turn{}
	g.take(r, t, &cur)
	out := rpc.DryRunDropResponse{Gone: g.gone}
	for i := range t.cmd.Drop {
		x := t.cmd.Drop[i].Totals()
		out.Messages += x.Messages
		out.Bytes += x.Bytes
	}
	if c := r.cursors[cur.Sub]; c != nil {
		c.flight.each(func(it *item) {
			held := it.stage == sent || it.stage == settling || it.stage == proposed
			if held && slices.ContainsFunc(t.plan(cur.Sub).given, func(x shard.Range) bool { return x.From <= it.seq && it.seq <= x.Through }) {
				out.InFlight++
			}
		})
	}
	answer(q.reply, out)
}
