package leader

import (
	"context"
	"errors"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/waypoint/rpc"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// answerPeek reads messages of a backlog, and says where they are. It is answered by a leader that a majority confirms, as stats are.
func (r *reign) answerPeek(q *request) {
	sub := q.peek.Sub
	if _, ok := r.m.Cursor(sub); !ok {
		q.reply(nil, noCursor(sub))
		return
	}
	raft, m := r.l.cfg.Raft, r.m
	r.wg.Go(func() {
		ctx, cancel := context.WithTimeout(r.ctx, verifyFor)
		defer cancel()
		err := raft.VerifyLeader(ctx)
		var out rpc.PeekResponse
		if err == nil {
			out, err = peek(m, raft.Timeline(), q.peek)
		}
		if err != nil {
			q.reply(nil, &rpc.UnavailableError{Text: err.Error()})
			return
		}
		// Where they are this reign knows alone.
		if !r.l.box.put(func() {
			if r.over {
				q.reply(nil, r.l.notLeader())
				return
			}
			r.place(sub, out.Messages)
			answer(q.reply, out)
		}) {
			q.reply(nil, r.l.notLeader())
		}
	})
}

func peek(m *shard.Machine, timeline *clustertime.Timeline, in *rpc.PeekRequest) (out rpc.PeekResponse, err error) {
	w, err := m.Pending(in.Sub, in.From)
	if err != nil {
		return out, err
	}
	for w.Next() {
		if len(out.Messages) == min(max(in.Count, 1), rpc.MaxPeekMessages) {
			out.More = true
			break
		}
		x := w.Message()
		stored := timeline.Wall(x.Time)
		expires := x.Expiry.Deadline(stored, nil) // wall-clock time in, wall-clock time out
		out.Messages = append(out.Messages, rpc.PeekedMessage{Seq: x.Seq, Time: stored, Expires: expires, Size: uint64(len(x.Payload)) + x.TailSize,
			Payload: append([]byte(nil), x.Payload[:min(len(x.Payload), rpc.MaxPeekBytes)]...), Failed: m.Failures(in.Sub, x.Seq)})
	}
	return out, errors.Join(err, w.Close())
}

// place says where messages of a backlog are.
func (r *reign) place(sub uint64, list []rpc.PeekedMessage) {
	c := r.cursors[sub]
	cur, _ := r.m.Cursor(sub)
	unsure := uint64(0)
	if len(cur.Holders) > 0 && (c == nil || !c.resumed) {
		unsure = min(cur.HighWaterMark, r.last)
	}
	for i := range list {
		x := &list[i]
		x.State = rpc.MessageWaiting
		if x.Seq <= unsure {
			x.State = rpc.MessageInDoubt
		}
		if c == nil {
			continue
		}
		switch it := c.flight.find(x.Seq); {
		case it == nil || it.stage == waiting:
		case it.stage == parked:
			x.State = rpc.MessageParked
		case it.stage == moving:
			x.State = rpc.MessageMoving
		default:
			x.State, x.Since = rpc.MessageInFlight, it.since
		}
	}
}
