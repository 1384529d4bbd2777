package meta

import (
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// reportReplaced gives a new subscription a gap for the backlog of the one that it replaces, if any, and then calls done (G6).
//
// The backlog is counted when the new subscription already stores every publish, so that no message falls between the two.
// The old one ends only with the activation, so a new leader can count again.
func (lc *lifecycle) reportReplaced(t *task, s *Subscription, done func()) {
	old := lc.machine.sub(s.Replaces)
	if s.Identity.Bound {
		lc.endUnboundQueue(t, s, old, done) // a queue's backlog is never dropped unasked
		return
	}
	if old == nil || old.State.ended() {
		done()
		return
	}
	t.busy = true
	shard := lc.machine.Shard(old.Address)
	lc.loop.Go(func() {
		stats, err := lc.cursorStats(shard, []uint64{old.ID})
		if err != nil {
			tick.Sleep(lc.loop.Context(), seekRetryDelay)
		}
		lc.loop.Post(func() {
			t.busy = false
			if err != nil {
				if err.Error() != t.lastFailure {
					t.lastFailure = err.Error()
					lc.log.Warn("cannot count the backlog of a subscription that is being replaced; retrying",
						"subscription", s.Name(), "error", err)
				}
				lc.advance(s.ID) // counts again
				return
			}
			// The subscriber has not heard of the old subscription's latest gaps either.
			unreported := stats[old.ID].GetUnreported() + old.unackedLoss()
			report := &pb.ShardReportReplaced{Sub: s.ID, Messages: stats[old.ID].GetMessages() + unreported}
			lc.log.Info("reporting a replaced backlog as a gap", "subscription", s.Name(), "id", s.ID, "messages", report.Messages)
			lc.callShard(t, s, &pb.UpdateCursorsRequest{ReportReplaced: []*pb.ShardReportReplaced{report}}, func(*rpc.Error) { done() })
		})
	})
}
