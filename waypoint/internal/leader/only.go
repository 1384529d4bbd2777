package leader

import (
	"slices"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// A message may be for one subscription alone, of all on its address: one that comes back from the dead letters. It is kept as any other, and in the same
// command the others give it up, which their subscribers aren't told.

// keptFor is such a message.
type keptFor struct {
	sub uint64
	at  shard.Range
}

// isFor is the subscription that a publish is for, 0 if it is for all; and why it is not kept for that one, if it is not. Who shares a subscription on a kept address gets also what was
// for the one before it.
func (r *reign) isFor(t *turn, x *take, size shard.Totals) (sub uint64, refusal *pb.Refusal) {
	if x.item.TargetSub == 0 {
		return 0, nil
	}
	cur, ok := r.m.Cursor(x.item.TargetSub)
	if !ok || cur.Address != x.item.Address {
		sub, _ := r.m.SharedOn(x.item.Address)
		cur, ok = r.m.Cursor(sub)
	}
	if !ok || cur.Status.Removed {
		return 0, &pb.Refusal{Condition: condGone, Reason: uint32(model.ReasonRemoved)}
	}
	if holdsOldest(cur.Limits) {
		refusal = r.noRoom(t, x.topic.find(cur.Topic), cur, size)
	}
	return cur.Sub, refusal
}

// noRoom is why a subscription that holds its oldest does not get a message that is for it alone: it would be given up as it comes, and be nowhere then.
func (r *reign) noRoom(t *turn, at *topicTurn, cur shard.Cursor, size shard.Totals) *pb.Refusal {
	j := r.newRejector(cur, t.plans[cur.Sub])
	if cur.SuspendCause != 0 && !slices.Contains(t.cmd.ResumeCursor, cur.Sub) {
		return &pb.Refusal{Condition: condLimit, Subscription: cur.Name, Reason: uint32(model.ReasonLimit), Limit: cur.Limits.MaxMessages, Used: j.backlog.Messages,
			RetryAfterMs: r.retryAfter()}
	}
	j.backlog = j.backlog.Add(at.added).Sub(at.elsewhere(cur.Sub, everything))
	return j.refusal(size, r.retryAfter())
}

// elsewhere is how much of what the command keeps up to seq is for others than sub.
func (at *topicTurn) elsewhere(sub, seq uint64) (sum shard.Totals) {
	for _, x := range at.only {
		if x.sub != sub && x.at.From <= seq {
			sum = sum.Add(x.at.Totals())
		}
	}
	return sum
}

// leaveToOne has all others give up what is for one, as far as they hold what comes.
func (r *reign) leaveToOne(t *turn, at *topicTurn) {
	if len(at.only) == 0 {
		return
	}
	until := make(map[uint64]uint64, len(t.cmd.SuspendCursor))
	for _, x := range t.cmd.SuspendCursor {
		until[x.Sub] = x.At.Seq
	}
	for _, sub := range r.m.Subscribers(at.id) {
		if _, off := r.cuts[sub]; off && !slices.Contains(t.cmd.ResumeCursor, sub) {
			continue
		}
		last, is := until[sub]
		var ranges []shard.Range
		for _, x := range at.only {
			if x.sub != sub && (!is || x.at.Through <= last) {
				ranges = appendRange(ranges, x.at)
			}
		}
		if len(ranges) == 0 {
			continue
		}
		t.cmd.Evict = append(t.cmd.Evict, shard.Drop{Sub: sub, Cause: model.CauseElsewhere, Ranges: ranges})
		t.bytes += 16 + rangeBytes*len(ranges)
		p := t.plan(sub)
		p.given = slices.Concat(p.given, ranges)
		for _, x := range ranges {
			p.settled = p.settled.Add(x.Totals())
		}
		if c := r.cursors[sub]; c != nil {
			c.older = max(c.older, ranges[len(ranges)-1].Through) // dispatch has to ask when it comes there
		}
	}
}
