package meta

import (
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// reportReplaced reports the backlog that is dropped when s replaces an older subscription, and then calls done. Meta counts the
// old backlog, and the shard delivers the count to the subscriber of s as a gap (G6).
//
// The count is taken after s has begun to store every publish, so each message is either counted or stored in s. The old
// subscription ends only when s is activated, so after a failover the new leader can repeat the count.
func (lc *lifecycle) reportReplaced(t *task, s *Subscription, done func()) {
	old := lc.machine.sub(s.Replaces)
	if s.Identity.Bound {
		// A queue is getting its first binding. A queue's backlog is never dropped implicitly, so there is no gap to report.
		lc.endUnboundQueue(t, s, old, done)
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
