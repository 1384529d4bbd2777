package leader

import (
	"time"

	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// What travels between waypoints and what is kept are formats of their own; here one becomes the other.

func toPeerRefusal(f shard.Refusal) model.Refusal {
	return model.Refusal{
		Condition: f.Condition, Subscription: f.Subscription, Reason: model.Reason(f.Reason),
		Limit: f.Limit, Used: f.Used, RetryAfterMs: f.RetryAfterMS,
	}
}

func toShardRefusal(f model.Refusal) *shard.Refusal {
	return &shard.Refusal{
		Condition: f.Condition, Subscription: f.Subscription, Reason: shard.Reason(f.Reason),
		Limit: f.Limit, Used: f.Used, RetryAfterMS: f.RetryAfterMs,
	}
}

// toPeerGap tells of the newest ranges as many as may travel.
func toPeerGap(g shard.Gap) *rpc.Gap {
	out := &rpc.Gap{Version: g.Version, Messages: g.Messages}
	for cause, n := range g.Causes {
		if n > 0 {
			out.Causes = append(out.Causes, rpc.GapCause{Cause: model.Cause(cause), Messages: n})
		}
	}
	ranges := g.Ranges
	if len(ranges) > rpc.MaxGapRanges {
		ranges = ranges[len(ranges)-rpc.MaxGapRanges:]
	}
	for _, x := range ranges {
		out.Ranges = append(out.Ranges, rpc.GapRange{From: x.From, Through: x.Through, Messages: x.Messages, Cause: model.Cause(x.Cause)})
	}
	return out
}

// toPeerLimits names all limits: where there is no bound it says so.
func toPeerLimits(l shard.Limits) model.Limits {
	out := model.Limits{
		MaxMessages: l.MaxMessages, MaxBytes: l.MaxBytes, MaxAgeMS: uint64(l.MaxAge.Milliseconds()),
		MaxInFlight: uint64(maxInFlight(l)), Overflow: peerOverflow[l.Overflow],
		MaxDeliveries: uint64(l.MaxDeliveries), AckTimeoutMS: uint64(l.AckTimeout.Milliseconds()), ExpiresAfterMS: uint64(l.ExpiresAfter.Milliseconds()),
	}
	for _, v := range []*uint64{&out.MaxMessages, &out.MaxBytes, &out.MaxAgeMS, &out.MaxDeliveries, &out.AckTimeoutMS, &out.ExpiresAfterMS} {
		if *v == 0 {
			*v = model.Unlimited
		}
	}
	return out
}

var peerOverflow = map[shard.Overflow]model.Overflow{
	shard.DropOldest: model.OverflowDropOldest, shard.DropNewest: model.OverflowDropNewest, shard.Reject: model.OverflowReject, shard.Suspend: model.OverflowSuspend,
}

var shardOverflow = map[model.Overflow]shard.Overflow{
	model.OverflowUnset: shard.DropOldest, model.OverflowDropOldest: shard.DropOldest, model.OverflowDropNewest: shard.DropNewest,
	model.OverflowReject: shard.Reject, model.OverflowSuspend: shard.Suspend,
}

func toShardLimits(l model.Limits) shard.Limits {
	bound := func(v uint64) uint64 {
		if v == model.Unlimited {
			return 0
		}
		return v
	}
	// Times beyond what a duration holds are no bound to anyone.
	duration := func(ms uint64) time.Duration {
		return time.Duration(min(bound(ms), uint64(never/time.Millisecond))) * time.Millisecond
	}
	out := shard.Limits{
		MaxMessages: bound(l.MaxMessages), MaxBytes: bound(l.MaxBytes), MaxAge: duration(l.MaxAgeMS),
		MaxInFlight: uint32(min(bound(l.MaxInFlight), 1<<31)), MaxDeliveries: uint32(min(bound(l.MaxDeliveries), 1<<31)),
		AckTimeout: duration(l.AckTimeoutMS), ExpiresAfter: duration(l.ExpiresAfterMS),
		Overflow: shardOverflow[l.Overflow],
	}
	return out
}

// DefaultInFlight is max-in-flight where nobody said otherwise and max-messages leaves room for it.
const DefaultInFlight = 1000

// maxInFlight is how many deliveries of a subscription may be unsettled: as its limits say, else the lesser of
// DefaultInFlight and half of max-messages, so that a limit always finds something that is not in flight.
func maxInFlight(l shard.Limits) int {
	switch {
	case l.MaxInFlight > 0:
		return int(l.MaxInFlight)
	case l.MaxMessages > 0:
		return int(min(DefaultInFlight, max(1, l.MaxMessages/2)))
	}
	return DefaultInFlight
}

// lowMark is how far a backlog that has reached its limit must go down before a topic takes publishes again: 90 %.
func lowMark(limit uint64) uint64 { return limit/10*9 + limit%10*9/10 }

// aboveLowMark says whether a backlog that has reached a limit is still above the low mark of one.
func aboveLowMark(l shard.Limits, b shard.Totals) bool {
	return l.MaxMessages > 0 && b.Messages > lowMark(l.MaxMessages) || l.MaxBytes > 0 && b.Bytes > lowMark(l.MaxBytes)
}
