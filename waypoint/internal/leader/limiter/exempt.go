package limiter

import (
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// The limit max-messages is meant to count only the messages that wait for a consumer, so that a burst causes no drops while the
// consumers can take it. So, unless the overflow mode is reject, these messages are exempt from the limit:
//
//   - the messages in flight, and
//   - as many further messages as the consumers have credit for, within each consumer's window (max-in-flight).
//
// The credit of every active consumer counts, because when a message is stored, the leader does not yet know which consumers may
// take that message. In total, a consumer exempts at most one window.
//
// For example, max-messages is 100, and the only consumer has 30 messages in flight and credit for 20 more. Then 50 messages are
// exempt, and the backlog overflows above 150. If the credit is 5,000 instead, the default window of 1,000 leaves room for 970
// more deliveries, so 1,000 messages are exempt and the backlog overflows above 1,100.

// Counted returns the part of a backlog that counts toward the size limits. If isExact is false, counted.Messages may be too
// high. That happens in two cases:
//   - After a leader change, routers have yet to report which messages they hold, so some messages in flight are not known to be
//     exempt.
//   - A last-value subscription is still loading its keys, so it has not yet dropped the messages that newer messages replace.
func (r *Limiter) Counted(cur *shard.Cursor) (counted shard.Totals, isExact bool) {
	if cur.Limits.Overflow == model.OverflowReject {
		return cur.Backlog, true
	}
	view := r.cfg.Cursors.View(cur)
	isExact = !r.expectsReports(view.InDoubt) && !r.cfg.LastValues.IsLoading(cur.Sub)
	return withoutExempt(cur.ListedBacklog(), view.exempt(cur.Limits)), isExact
}

// exempt returns how many messages are exempt: the deliveries in flight plus the consumers' usable credit, as far as this leader
// knows of them.
func (v *View) exempt(l model.Limits) uint64 {
	if v.Core == nil {
		return 0
	}
	return uint64(v.Core.Unacked()) + v.Core.UsableCredit(shard.MaxInFlight(l))
}

// grantExemption returns how many messages of a backlog will be exempt after the batch. If there are any, it adds the
// subscription to r.exempted, so that the backlog is checked again after the next tick. That check is needed because the backlog
// can come to exceed max-messages without a publish: a consumer can give deliveries back or withdraw its credit.
func (r *Limiter) grantExemption(b *batch.Batch, cur *shard.Cursor) uint64 {
	view := r.cfg.Cursors.View(cur)
	exempt := view.exempt(cur.Limits)
	if change := b.Changes[cur.Sub]; change != nil {
		// The batch removes change.Outcomes messages that consumers have settled. View.exempt still counts those messages as in
		// flight until the batch is applied, so subtract them.
		exempt -= min(exempt, change.Outcomes)
	}
	if r.expectsReports(view.InDoubt) {
		// This leader is new, and some routers have not yet reported their deliveries. To avoid needless drops, assume the
		// largest exemption: every message that a router may hold (a message in doubt) is in flight, and each router in
		// cur.Holders has a consumer with a full window of credit.
		exempt += r.newEviction(b, cur, cur.End, nil).spareInDoubt()
		exempt += uint64(len(cur.Holders) * shard.MaxInFlight(cur.Limits))
	}
	if exempt > 0 {
		r.exempted[cur.Sub] = struct{}{}
	}
	return exempt
}

// expectsReports reports whether this leader is still waiting for routers to report which messages they hold. That is so if some
// messages are in doubt (inDoubt, from View.InDoubt, is not 0) and the leadership began at most ReattachGrace ago.
func (r *Limiter) expectsReports(inDoubt uint64) bool {
	return inDoubt != 0 && r.cfg.Now().Sub(r.cfg.Started) <= ReattachGrace
}

// withoutExempt subtracts the exempt messages from a backlog's message count. It leaves the bytes unchanged, because max-bytes
// also counts exempt messages.
func withoutExempt(backlog shard.Totals, exempt uint64) shard.Totals {
	backlog.Messages -= min(backlog.Messages, exempt)
	return backlog
}
