package meta

import (
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// reportReplaced gives the new subscription s a gap for the backlog of the subscription that s replaces, if any, and then calls
// done (G6).
//
// The old backlog is counted when s already stores every publish, so that each message is either counted or stored. The old
// subscription ends only when s is activated, so a new leader can count again.
func (lc *lifecycle) reportReplaced(t *task, s *Subscription, done func()) {
	old := lc.machine.sub(s.Replaces)
	if s.Identity.Bound {
		lc.endUnboundQueue(t, s, old, done) // a queue's backlog is never dropped implicitly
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
				lc.advance(s.ID) // retries the count
				return
			}
			// Include the old subscription's gaps that have not been reported to the subscriber yet.
			unreported := stats[old.ID].GetUnreported() + old.unackedLoss()
			report := &pb.ShardReportReplaced{Sub: s.ID, Messages: stats[old.ID].GetMessages() + unreported}
			lc.log.Info("reporting a replaced backlog as a gap", "subscription", s.Name(), "id", s.ID, "messages", report.Messages)
			lc.callShard(t, s, &pb.UpdateCursorsRequest{ReportReplaced: []*pb.ShardReportReplaced{report}}, func(*rpc.Error) { done() })
		})
	})
}
