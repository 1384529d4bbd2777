package inspect

import (
	"time"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// DropPeriod is how long after its last drop at a limit a subscription is reported as dropping.
const DropPeriod = time.Minute

// LimitStalls returns the one stall that says what a subscription's limits are doing to it: the subscription is
// suspended, rejecting, dropping or full. It returns nil if the backlog is within its limits. Every view of a
// subscription takes that state from here, and shows it before any other stall.
//
// counted is the part of the backlog that counts toward the limits (see limiter.Limiter.Counted). isRefusing means that
// the topic refuses publishes on behalf of the subscription, which it does until the backlog has fallen to the low mark.
func LimitStalls(m *shard.Machine, cur *shard.Cursor, clock clustertime.Clock, counted shard.Totals, isRefusing bool) []*pb.Stall {
	if cur.AwaitsResume() {
		since := clock.Timeline().Wall(cur.SuspendedAt)
		return []*pb.Stall{{Reason: rpc.StallSuspended, Detail: cur.SuspendCause.String(), Since: since, Count: cur.Missed.Messages}}
	}
	isFull := isRefusing || !hasRoom(cur, counted)
	limit, used, bound := cur.NearestSizeLimit(counted)
	switch dropsAt := droppingLimit(m, cur, clock, counted); {
	case isFull && cur.Limits.Overflow == model.OverflowReject:
		// This comes first although max-age may be dropping messages too, because it affects all users of the address.
		return []*pb.Stall{{Reason: rpc.StallRefusing, Detail: limit.String(), Count: used, Limit: bound}}
	case dropsAt != 0:
		return []*pb.Stall{{Reason: rpc.StallDropping, Detail: dropsAt.String()}}
	case isFull:
		return []*pb.Stall{{Reason: rpc.StallFull, Detail: limit.String(), Count: used, Limit: bound}}
	}
	return nil
}

// droppingLimit returns the limit at which a subscription is dropping messages, or 0.
//
// An overloaded backlog does not stay exactly at its limit: each acknowledgement makes a little room, and drop-newest
// stores again from the low mark. So a subscription counts as dropping for DropPeriod, unless it has clearly recovered.
func droppingLimit(m *shard.Machine, cur *shard.Cursor, clock clustertime.Clock, counted shard.Totals) model.Cause {
	if cur.SuspendCause != 0 {
		return cur.SuspendCause // drop-newest is discarding every new message
	}
	cause, at := m.LastLimitDrop(cur.Sub)
	if cause == 0 || clustertime.Age(clock, at) >= DropPeriod.Milliseconds() {
		return 0
	}
	if limit, used, bound := cur.NearestSizeLimit(counted); cause != model.CauseMaxAge && used > bound/2 {
		return limit
	}
	// The cause in-flight does not say which limit dropped the message. The size limits were ruled out above.
	mayBeAge := cause == model.CauseMaxAge || cause == model.CauseInFlight
	// An empty backlog alone is no sign of recovery, because max-age may have emptied it.
	hasCaughtUp := cur.Backlog.Messages == 0 && cur.AckedAt > at
	if mayBeAge && cur.Limits.MaxAge() > 0 && !hasCaughtUp {
		return model.CauseMaxAge
	}
	return 0
}

// hasRoom reports whether a backlog can take another message of its average size.
func hasRoom(cur *shard.Cursor, counted shard.Totals) bool {
	average := shard.Totals{Messages: 1, Bytes: cur.Backlog.Bytes / max(cur.Backlog.Messages, 1)}
	return shard.Excess(cur.SizeLimits(), counted.Add(average)) == shard.Totals{}
}
