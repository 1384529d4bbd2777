package leader

import (
	"context"
	"errors"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/deadletter"
	"github.com/posthouse/posthouse/waypoint/rpc"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// requeue is peer.OpRequeue: messages of one subscription that go back to where they came from, or elsewhere.
type requeue struct {
	in    rpc.RequeueRequest
	reply func(body []byte, err error)
	left  int // on their way
	out   rpc.RequeueResponse
}

// answerRequeue finds them, beside the leader, and has them moved. It is answered when all of them are there, or are not to go.
func (r *reign) answerRequeue(q *request) {
	a := &requeue{in: *q.requeue, reply: q.reply}
	if _, ok := r.m.Cursor(a.in.Sub); !ok {
		q.reply(nil, noCursor(a.in.Sub))
		return
	}
	r.requeues[a] = struct{}{}
	r.wg.Go(func() {
		list, next, err := requeuable(r.ctx, r.m, &a.in)
		r.post(func(r *reign) {
			if err != nil {
				r.answered(a, &rpc.UnavailableError{Text: err.Error()})
				return
			}
			a.out.Next = next
			r.beginRequeue(a, list)
		})
	})
}

// requeueLook is how many messages a request looks at: there may be millions, and few that it means. The next one goes on behind them.
const requeueLook = 10_000

// requeuable lists messages that a request means, at most so many, and where to go on.
func requeuable(ctx context.Context, m *shard.Machine, in *rpc.RequeueRequest) (list []item, next uint64, err error) {
	w, err := m.Pending(in.Sub, in.From)
	if err != nil {
		return nil, 0, err
	}
	most := min(max(in.Count, 1), rpc.MaxPeekMessages)
	topic, _ := m.TopicOf(in.Sub)
	for looked := 0; ctx.Err() == nil && w.Next(); looked++ {
		x := w.Message()
		if in.Through != 0 && x.Seq > in.Through {
			break
		}
		if len(list) == most || looked == requeueLook {
			next = x.Seq
			break
		}
		if in.Subscription != "" {
			if err := rejoin(m, topic, &x); err != nil {
				return nil, 0, errors.Join(err, w.Close())
			}
			if l, err := deadletter.Read(x.Payload); err != nil || !droppedBy(l.Subscription, l.Address, in.Subscription) {
				continue
			}
		}
		list = append(list, item{seq: x.Seq, before: x.Before, at: x.After, time: x.Time, life: x.Expiry, stage: waiting})
	}
	return list, next, errors.Join(ctx.Err(), w.Close())
}

func (r *reign) beginRequeue(a *requeue, list []item) {
	c := r.cursor(a.in.Sub)
	if c == nil {
		r.answered(a, noCursor(a.in.Sub))
		return
	}
	cur, _ := r.m.Cursor(c.sub)
	unsure := uint64(0)
	if len(cur.Holders) > 0 && !c.resumed {
		unsure = min(cur.HighWaterMark, r.last)
	}
	for _, x := range list {
		it := c.flight.find(x.seq)
		if r.m.IsSettled(c.sub, x.seq) || x.seq <= unsure || it != nil && it.stage != waiting && it.stage != parked {
			a.out.Busy++
			continue
		}
		if it == nil { // as if it had come back, since it may have to stay
			x.again, x.count = x.seq <= c.seen, r.m.Attempts(c.sub, x.seq)
			c.flight.add(x)
		} else {
			it.parks = it.stage == parked
		}
		if c.moves.ask == nil {
			c.moves.ask = map[uint64]*requeue{}
		}
		c.moves.ask[x.seq] = a
		a.left++
		r.moveItem(c, x.rng(), requeued)
	}
	if a.left == 0 {
		r.answered(a, nil)
	}
}

// stays has one that can't go be as it was before.
func (r *reign) stays(c *cursor, it *item) {
	if it.parks {
		c.flight.move(it, parked)
		return
	}
	c.flight.move(it, waiting)
	if c.shared != nil {
		c.shared.backs++
	}
	r.wake(c)
}

// errGivenUp is why a message can't go that an operator has given up since he wanted it to.
var errGivenUp = errors.New("it was given up meanwhile")

// requeuedOne learns what became of one of them.
func (r *reign) requeuedOne(c *cursor, seq uint64, a *requeue, err error) {
	delete(c.moves.ask, seq)
	a.left--
	if err == nil {
		a.out.Requeued++
	} else if len(a.out.Failed) < rpc.MaxPeekMessages {
		a.out.Failed = append(a.out.Failed, rpc.RequeueFailure{Seq: seq, Error: err.Error()})
	}
	switch {
	case a.left > 0:
	case a.out.Requeued > 0:
		r.requeued = append(r.requeued, a) // when they are gone from here
	default:
		r.answered(a, nil)
	}
}

// requeuesApplied answers those whose messages are gone from here.
func (r *reign) requeuesApplied(t *turn) {
	for _, a := range t.requeues {
		r.answered(a, nil)
	}
}

func (r *reign) answered(a *requeue, err error) {
	if _, waits := r.requeues[a]; !waits {
		return
	}
	delete(r.requeues, a)
	if err != nil {
		a.reply(nil, err)
		return
	}
	answer(a.reply, a.out)
}

// droppedBy reports whether the name that an operator gave identifies a dead letter's subscription. A queue is named by
// its address, which may have a leading slash.
func droppedBy(subscription, address, name string) bool {
	return subscription == name || subscription == address && address == amqp.CanonicalAddress(name)
}
