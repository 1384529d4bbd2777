package meta

import (
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// reportReplaced tells the subscriber how many messages are lost when the new subscription s replaces an older one with the same
// name, and then calls done. Meta's leader counts the old backlog, and the shard delivers the count to the subscriber of s as a
// gap (a report of dropped messages), so that the loss is not silent (G6).
//
// The count is taken after s has begun to store every publish, so each message is either counted or stored in s. The old
// subscription ends only when s is activated, so after a failover the new leader can repeat the count.
func (lc *lifecycle) reportReplaced(t *task, s *Subscription, done func()) {
	old := lc.machine.sub(s.Replaces)
	if s.Identity.Bound {
		// A queue is getting its first binding to an exchange, which replaces the plain queue with the bound queue s. That
		// replacement must never drop a backlog, so there is no gap to report.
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
