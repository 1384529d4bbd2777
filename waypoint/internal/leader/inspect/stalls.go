package inspect

import (
	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// A stall is a reason why a subscription's messages do not flow, such as a pause, a poison message or the lack of a consumer. The
// stalls that a backlog's limits cause are not reported here, but by LimitStalls.

// DetachedStalls returns the stalls of a subscription that has no consumer attached. For unmatched, see emptyStall.
// DetachedStalls is safe to call outside the leader's loop goroutine.
func DetachedStalls(m *shard.Machine, cur *shard.Cursor, clock clustertime.Clock, unmatched uint64) []*pb.Stall {
	stalls := pauseStalls(cur, clock)
	if cur.Backlog.Messages == 0 {
		return append(stalls, emptyStall(cur, unmatched))
	}
	return append(append(stalls, poisonStalls(m, cur)...), &pb.Stall{Reason: rpc.StallNoConsumer})
}

// AttachedStalls returns the stalls of a subscription that has a consumer attached. The result has only the stalls that can be
// seen in the replicated state m.
func AttachedStalls(m *shard.Machine, cur *shard.Cursor, clock clustertime.Clock, unmatched uint64) []*pb.Stall {
	stalls := append(pauseStalls(cur, clock), poisonStalls(m, cur)...)
	if cur.Backlog.Messages == 0 {
		stalls = append(stalls, emptyStall(cur, unmatched))
	}
	return stalls
}

// pauseStalls returns a stall if an operator has paused the subscription.
func pauseStalls(cur *shard.Cursor, clock clustertime.Clock) []*pb.Stall {
	if until := PauseEnd(clock, cur.Status); until != 0 {
		return []*pb.Stall{{Reason: rpc.StallPaused, Until: until}}
	}
	return nil
}

// PoisonThreshold is the number of failed deliveries from which a message is reported as poison.
const PoisonThreshold = 3

// poisonStalls returns a stall for the first poison message, if there is one.
func poisonStalls(m *shard.Machine, cur *shard.Cursor) []*pb.Stall {
	if seq, failures := m.FirstFailing(cur.Sub, PoisonThreshold); failures > 0 {
		return []*pb.Stall{{Reason: rpc.StallPoison, Seq: seq, Count: uint64(failures)}}
	}
	return nil
}

// emptyStall distinguishes a subscription that has consumed everything from a subscription that has never had a message, whose
// address or selector may be wrong. unmatched is how many messages the selector has rejected recently.
func emptyStall(cur *shard.Cursor, unmatched uint64) *pb.Stall {
	if cur.Acknowledged.Messages == 0 && cur.Dropped.Messages == 0 {
		return &pb.Stall{Reason: rpc.StallNoMessagesYet, Count: unmatched}
	}
	return &pb.Stall{Reason: rpc.StallEmpty}
}

// PauseEnd returns the end of a subscription's pause in Unix milliseconds, rpc.UntilResumed for an indefinite pause, or 0 if the
// subscription is not paused.
func PauseEnd(clock clustertime.Clock, s shard.SubscriptionStatus) int64 {
	switch {
	case s.Paused == 0 || s.Paused == rpc.UntilResumed:
		return s.Paused
	case clustertime.Age(clock, s.PausedAt) >= s.Paused:
		return 0
	}
	return clock.Timeline().Wall(s.PausedAt) + s.Paused
}
