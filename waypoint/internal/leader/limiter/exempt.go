package limiter

import (
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// max-messages counts what waits, unless the overflow is reject. The other messages are exempt: those in flight, and as many
// more as the consumers have credit and window for. Whether a consumer may take a particular message is not known when it is
// stored, so its credit counts anyway. Either way, a consumer exempts at most one window.

// Counted returns the part of a backlog that counts toward its size limits. isExact is false while routers may still report
// deliveries to a new leader, or last-value is loading its keys. The number of messages may then be too high.
func (r *Limiter) Counted(cur *shard.Cursor) (counted shard.Totals, isExact bool) {
	if cur.Limits.Overflow == model.OverflowReject {
		return cur.Backlog, true
	}
	view := r.cfg.Cursors.View(cur)
	isExact = !r.expectsReports(view.InDoubt) && !r.cfg.LastValues.IsLoading(cur.Sub)
	return withoutExempt(cur.Backlog, view.exempt(cur.Limits)), isExact
}

// exempt returns how many messages the known consumers exempt.
func (v *View) exempt(l model.Limits) uint64 {
	if v.Core == nil {
		return 0
	}
	return uint64(v.Core.Unacked()) + v.Core.UsableCredit(shard.MaxInFlight(l))
}

// grantExemption returns how many messages are exempt in a backlog as the batch leaves it. It has the backlog checked again
// later, because deliveries can return and credit can end without a publish.
func (r *Limiter) grantExemption(b *batch.Batch, cur *shard.Cursor) uint64 {
	view := r.cfg.Cursors.View(cur)
	exempt := view.exempt(cur.Limits)
	if change := b.Changes[cur.Sub]; change != nil {
		exempt -= min(exempt, change.Outcomes) // the core has these deliveries until the batch is applied
	}
	if r.expectsReports(view.InDoubt) {
		// Presume that the routers hold all that they may, and that each has a consumer with a window of credit.
		exempt += r.newEviction(b, cur, cur.End, nil).spareInDoubt()
		exempt += uint64(len(cur.Holders) * shard.MaxInFlight(cur.Limits))
	}
	if exempt > 0 {
		r.exempted[cur.Sub] = struct{}{}
	}
	return exempt
}

// expectsReports reports whether routers still have time to say which of the messages up to View.InDoubt they hold.
func (r *Limiter) expectsReports(inDoubt uint64) bool {
	return inDoubt != 0 && r.cfg.Now().Sub(r.cfg.Started) <= ReattachGrace
}

// withoutExempt subtracts the exempt messages from a backlog, but not their bytes: max-bytes counts everything.
func withoutExempt(backlog shard.Totals, exempt uint64) shard.Totals {
	backlog.Messages -= min(backlog.Messages, exempt)
	return backlog
}
