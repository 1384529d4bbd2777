package leader

import (
	"encoding/json"

	"github.com/posthouse/posthouse/waypoint/rpc"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// request is a request that was read, and who waits for its answer.
type request struct {
	cursors *rpc.UpdateCursorsRequest
	stats   *rpc.StatsRequest
	would   *rpc.DryRunLimitsRequest
	peek    *rpc.PeekRequest
	requeue *rpc.RequeueRequest
	try     *rpc.DropMessagesRequest
	// operation is an operator's that changes something, or nil.
	operation operation

	reply  func(body []byte, err error)
	starts int      // its first Start in the command
	busy   []uint64 // of EndIdle and EndEmpty: those that stay
	// limited is the answer of a request whose limits are in the state.
	limited *rpc.UpdateCursorsResponse
}

// decodeRequest reads a request's body; the error is a *peer.Error.
func decodeRequest(op string, body []byte) (*request, error) {
	q := &request{}
	var into any
	switch op {
	case rpc.OpCursors:
		q.cursors = new(rpc.UpdateCursorsRequest)
		into = q.cursors
	case rpc.OpStats:
		q.stats = new(rpc.StatsRequest)
		into = q.stats
	case rpc.OpWouldGiveUp:
		q.would = new(rpc.DryRunLimitsRequest)
		into = q.would
	case rpc.OpPeek:
		q.peek = new(rpc.PeekRequest)
		into = q.peek
	case rpc.OpRequeue:
		q.requeue = new(rpc.RequeueRequest)
		into = q.requeue
	case rpc.OpTryGiveUp:
		q.try = new(rpc.DropMessagesRequest)
		into = q.try
	default:
		if q.operation = operationOf(op); q.operation != nil {
			into = q.operation
			break
		}
		return nil, rpc.Errorf("amqp:not-implemented", "a shard's leader knows no request %q", op)
	}
	if len(body) > 0 {
		if err := json.Unmarshal(body, into); err != nil {
			return nil, rpc.Errorf("amqp:decode-error", "request %q: %v", op, err)
		}
	}
	return q, nil
}

// request takes a request: what changes something waits for a turn.
func (r *reign) request(q *request, reply func(body []byte, err error)) {
	q.reply = reply
	switch {
	case q.stats != nil:
		r.answerStats(q)
	case q.would != nil:
		r.answerWould(q)
	case q.peek != nil:
		r.answerPeek(q)
	case q.requeue != nil:
		r.answerRequeue(q)
	case q.try != nil:
		r.answerTry(q)
	case q.operation != nil:
		r.operations = append(r.operations, q)
	default:
		r.requests = append(r.requests, q)
	}
}

// takeRequests adds to the command what is asked for.
func (r *reign) takeRequests(t *turn) {
	for _, q := range r.requests {
		q.starts = len(t.cmd.CreateCursor)
		for _, s := range q.cursors.Start {
			t.cmd.CreateCursor = append(t.cmd.CreateCursor, shard.CreateCursor{
				Sub: s.Sub, Address: s.Address, Limits: s.Limits.Enforced(), Owner: s.Owner, Name: s.Name, Selector: s.Selector})
			if cur, is := r.m.Cursor(s.Sub); s.Shared && (!is || cur.Shared) {
				t.cmd.Share = append(t.cmd.Share, s.Sub)
			}
		}
		t.cmd.DeleteCursor = append(t.cmd.DeleteCursor, q.cursors.End...)
		r.endIf(t, q, q.cursors.EndIdle, isIdle)
		r.endIf(t, q, q.cursors.EndEmpty, isEmpty)
		for _, x := range q.cursors.Limits {
			t.cmd.SetLimits = append(t.cmd.SetLimits, shard.SetLimits{Sub: x.Sub, Limits: r.limitsSaid(t, &x)})
		}
		r.resuming = append(r.resuming, q.cursors.Resume...)
		t.requests = append(t.requests, q)
	}
	clear(r.requests)
	r.requests = r.requests[:0]
	t.cmd.DeleteCursor = append(t.cmd.DeleteCursor, r.ends...)
	r.ends = r.ends[:0]
	t.endsAt = r.cursorsOf(t.cmd.DeleteCursor)
}

// cursorsOf describes subscriptions, as they are.
func (r *reign) cursorsOf(subs []uint64) (list []shard.Cursor) {
	for _, sub := range subs {
		if cur, ok := r.m.Cursor(sub); ok {
			list = append(list, cur)
		}
	}
	return list
}

// requestsApplied answers requests, ends the links of cursors that are gone and has changed limits act.
func (r *reign) requestsApplied(t *turn, res *shard.Result) {
	for _, cur := range t.endsAt {
		r.cursorEnded(cur)
	}
	for _, x := range t.cmd.SetLimits {
		if cur, ok := r.m.Cursor(x.Sub); ok {
			r.recheck = append(r.recheck, cur.Topic)
			r.doomed = append(r.doomed, x.Sub)
			r.mayGoOn(x.Sub)
			if _, full := r.news.size.full[x.Sub]; full {
				r.mayRefuse(cur.Topic, x.Sub) // its overflow may be `reject` only now: the next leader would go by that, too
			}
			if c := r.cursors[x.Sub]; c != nil {
				c.limits = cur.Limits
				r.changed(c)
				r.wake(c)
			}
		}
	}
	for _, q := range t.requests {
		if q.operation != nil {
			r.operated(q)
			continue
		}
		if q.limited != nil {
			answer(q.reply, *q.limited)
			continue
		}
		var out rpc.UpdateCursorsResponse
		for i := range q.cursors.Start {
			s := res.Created[q.starts+i]
			r.l.rates.add(s.Sub, r.now)
			if s.Refused {
				out.Refused = append(out.Refused, rpc.CursorRefusal{Sub: s.Sub, Error: *rpc.Errorf("amqp:precondition-failed",
					"subscription %d has a cursor on another address or with another selector, or was given no address", s.Sub)})
			}
		}
		for _, sub := range q.busy {
			out.Refused = append(out.Refused, rpc.CursorRefusal{Sub: sub, Error: *rpc.Errorf("amqp:resource-locked", "subscription %d is in use", sub)})
		}
		if len(q.cursors.Limits) > 0 { // it is answered when what they no longer allow is given up: by the next command, if anything is
			q.cursors, q.limited = &rpc.UpdateCursorsRequest{}, &out
			r.requests = append(r.requests, q)
			continue
		}
		answer(q.reply, out)
	}
}

// cursorEnded takes away what there is of a cursor that is gone.
func (r *reign) cursorEnded(cur shard.Cursor) {
	delete(r.cuts, cur.Sub)
	if c := r.cursors[cur.Sub]; c != nil {
		if c.link != nil {
			r.finish(c.link, condDeleted, "the subscription was removed")
		}
		if c.shared != nil {
			r.unshare(c)
		}
		r.dropReads(c)
		for _, a := range c.moves.ask {
			r.answered(a, noCursor(cur.Sub))
		}
		delete(r.cursors, cur.Sub)
	}
	r.dropTopic(cur.Topic)
	r.freedIn(cur.Topic)
}

func answer(reply func([]byte, error), v any) {
	body, err := json.Marshal(v)
	reply(body, err)
}
