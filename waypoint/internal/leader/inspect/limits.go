package inspect

import (
	"cmp"
	"time"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// DropPeriod is how long a subscription is still reported as dropping after it last lost a message.
const DropPeriod = time.Minute

// Admission says whether a subscription is rejecting publishes, according to pressure.Backpressure.
type Admission struct {
	// IsRefusing is set in two cases. Either the subscription is full, so all publishes to its feed (the log that it reads) are
	// refused. Or the subscription has rejected a publish, and still has no room for that publish.
	IsRefusing bool
	RoomNeeded shard.Totals // the size of the rejected publish, or zero
}

// LimitStalls reports whether a subscription is suspended, rejecting publishes, dropping messages or full.
// It returns one stall (a reason, shown to operators, why messages do not flow), or nil if none of these applies. Every report on
// a subscription uses LimitStalls for these four states, and shows the result before any other stall.
//
// counted is the part of the backlog that counts toward the size limits; see limiter.Limiter.Counted.
func LimitStalls(m *shard.Machine, cur *shard.Cursor, clock clustertime.Clock, counted shard.Totals, admission Admission) []*pb.Stall {
	nearest, used, bound := cur.NearestSizeLimit(counted)
	dropCause, droppedAt := m.LastLimitDrop(cur.Sub)
	droppedRecently := dropCause != 0 && clustertime.Age(clock, droppedAt) < DropPeriod.Milliseconds()
	if dropCause == model.CauseInFlight && cur.Limits.MaxAge() > 0 && used <= bound/2 {
		// CauseInFlight says that a limit dropped a message in flight, but not which limit. A size limit is unlikely, because the
		// backlog is at most half full, so assume max-age.
		dropCause = model.CauseMaxAge
	}
	switch {
	case cur.AwaitsResume():
		since := clock.Timeline().Wall(cur.SuspendedAt)
		return []*pb.Stall{{
			Reason: rpc.StallSuspended, Detail: limitName(cur.SuspendCause, nearest), Since: since,
			Count: cur.DroppedWhileSuspended.Messages,
		}}
	case IsRejecting(cur, admission.IsRefusing):
		// This case precedes the dropping cases, because rejected publishes affect every user of the address, and so matter more
		// than drops at max-age.
		return []*pb.Stall{rejectingStall(cur, counted, admission.RoomNeeded)}
	case cur.SuspendCause != 0:
		// The overflow mode drop-newest is discarding every new message.
		return []*pb.Stall{{Reason: rpc.StallDropping, Detail: limitName(cur.SuspendCause, nearest)}}
	case droppedRecently:
		return []*pb.Stall{{Reason: rpc.StallDropping, Detail: limitName(dropCause, nearest)}}
	case !cur.HasRoom(counted):
		return []*pb.Stall{{Reason: rpc.StallFull, Detail: nearest.String(), Count: used, Limit: bound}}
	}
	if cause, at := m.LastLoss(cur.Sub); cause != 0 && clustertime.Age(clock, at) < DropPeriod.Milliseconds() {
		// The backlog is within its limits, but has lost messages that failed or expired.
		return []*pb.Stall{{Reason: rpc.StallDropping, Detail: cause.String()}}
	}
	return nil
}

// rejectingStall returns the stall of a subscription that is rejecting publishes, with the limit that the rejected publish would
// have exceeded. needed is the size of that publish, and is added to the backlog (counted) first. For example, a backlog may be
// nearest to max-messages, although a large publish was rejected because of max-bytes.
func rejectingStall(cur *shard.Cursor, counted, needed shard.Totals) *pb.Stall {
	limit, _, bound := cur.NearestSizeLimit(counted.Add(needed))
	used := counted.Bytes
	if limit == model.CauseMaxMessages {
		used = counted.Messages
	}
	return &pb.Stall{Reason: rpc.StallRefusing, Detail: limit.String(), Count: used, Limit: bound}
}

// IsRejecting reports whether a subscription has the overflow mode reject, and either is refusing publishes already (isRefusing,
// from Admission.IsRefusing) or has no room even for an empty message.
func IsRejecting(cur *shard.Cursor, isRefusing bool) bool {
	emptyMessage := shard.Totals{Messages: 1, Bytes: shard.Overhead}
	nothingFits := shard.Excess(cur.SizeLimits(), cur.Backlog.Add(emptyMessage)) != shard.Totals{}
	return cur.Limits.Overflow == model.OverflowReject && (isRefusing || nothingFits)
}

// limitName returns the name of the limit that has caused a drop. CauseInFlight and CauseSuspended do not say which limit that
// was. For these causes, limitName returns the name of nearest, the size limit that the backlog is closest to, unless nearest is
// 0.
func limitName(cause, nearest model.Cause) string {
	if cause == model.CauseInFlight || cause == model.CauseSuspended {
		return cmp.Or(nearest, cause).String()
	}
	return cause.String()
}
