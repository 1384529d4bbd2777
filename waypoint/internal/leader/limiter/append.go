package limiter

import (
	"slices"
	"sort"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/lastvalue"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Enforce applies the size limits to the messages that the batch appends to one feed (the log of one address and selector). It
// adds the resulting operations to the batch, in this order:
//  1. Suspend the cursors in near.Suspend that become full. A suspended backlog takes no later messages.
//  2. Drop each targeted message (a message for only some subscriptions) from the other subscriptions.
//  3. In last-value subscriptions, drop each older message that has the same key as an appended message.
//  4. Drop the oldest messages of the backlogs in near.DropOldest that still exceed a limit.
//
// near is the result of FindNearLimit for the feed.
func (r *Limiter) Enforce(b *batch.Batch, a *FeedAppend, near *Near) {
	if r.cfg.Machine.HasPostponed(a.ID) {
		r.scheduleRound(a.ID, 0).bytes += a.Added.Bytes
	}
	// Pending drops precede those that the appended messages cause, which may be for another limit.
	for i := range near.DropOldest {
		if cur := &near.DropOldest[i]; cur.Absent && !isFragmented(cur) {
			b.Cmd.Drop = append(b.Cmd.Drop, r.PendingDrops(b, cur.Sub)...)
		}
	}
	// The order matters. Steps 2 and 3 must know where a suspension ends each backlog. Step 4 must not count the messages that
	// steps 2 and 3 have dropped.
	for i := range near.Suspend {
		cur := &near.Suspend[i]
		suspendIfFull(b, a, cur, r.grantExemption(b, cur), r.cfg.LastValues.Forecast(b, cur))
	}
	if len(a.Targeted) > 0 {
		r.dropTargeted(b, a)
	}
	if r.cfg.LastValues.Subscribers(a.ID) > 0 {
		r.supersede(b, a)
	}
	end := shard.Position{Seq: a.Messages[len(a.Messages)-1].Seq, Totals: a.Head.Totals.Add(a.Added)}
	for i := range near.DropOldest {
		cur := &near.DropOldest[i]
		backlog := b.Remaining(cur.Sub, cur.Backlog.Add(a.Added))
		b.Cmd.Evict = append(b.Cmd.Evict, r.shrink(b, cur, backlog, end, a.Messages)...)
	}
}

// suspendIfFull suspends a cursor just before the first appended message that would exceed the cursor's limits, if any. exempt is
// how many messages do not count toward max-messages (see exempt.go). forecast predicts which older messages the appended
// messages will replace, and is nil unless the subscription has last-value.
func suspendIfFull(b *batch.Batch, a *FeedAppend, cur *shard.Cursor, exempt uint64, forecast *lastvalue.Forecast) {
	before := b.Remaining(cur.Sub, cur.Backlog)
	l := cur.SizeLimits()
	backlogWith := func(i int) shard.Totals {
		m := &a.Messages[i]
		backlog := before.Add(m.After.Sub(a.Head.Totals)).Sub(a.ForOthers(cur.Sub, m.Seq))
		return withoutExempt(backlog, exempt)
	}
	if forecast != nil {
		peaks := a.peaks(cur.Sub, before, forecast)
		backlogWith = func(i int) shard.Totals { return withoutExempt(peaks[i], exempt) }
	}
	// backlogWith never decreases, so a binary search finds how many of the appended messages fit.
	fit := sort.Search(len(a.Messages), func(i int) bool { return shard.Excess(l, backlogWith(i)) != shard.Totals{} })
	if fit == len(a.Messages) {
		return
	}
	at := a.Head
	if fit > 0 {
		at = shard.Position{Seq: a.Messages[fit-1].Seq, Totals: a.Messages[fit-1].After}
	}
	cause := cur.BytesCause()
	if shard.Excess(l, backlogWith(fit)).Messages > 0 {
		cause = model.CauseMaxMessages
	}
	if l.Overflow == model.OverflowSuspend && cause != model.CauseDisk {
		// Under the overflow mode suspend, record CauseSuspended instead of the limit that was reached. CauseDisk is kept,
		// because the subscriber must be told that low disk space caused the drops (G6). In this mode, both causes make the
		// cursor wait for an operator (Cursor.AwaitsResume).
		cause = model.CauseSuspended
	}
	b.Cmd.SuspendCursor = append(b.Cmd.SuspendCursor, shard.SuspendCursor{Sub: cur.Sub, Cause: cause, At: at})
}

// peaks returns, for each appended message, the size of a last-value backlog once that message is stored, with Bytes raised to
// the highest value so far. backlog is the size before the first appended message. The real bytes fall when a small message
// replaces a larger message, but the binary search in suspendIfFull requires sizes that never fall.
func (a *FeedAppend) peaks(sub uint64, backlog shard.Totals, forecast *lastvalue.Forecast) []shard.Totals {
	peaks := make([]shard.Totals, len(a.Messages))
	var peak shard.Totals
	for i := range a.Messages {
		if m := &a.Messages[i]; a.isFor(sub, m.Seq) {
			size := m.Range().Totals()
			backlog = backlog.Add(size).Sub(forecast.Add(m.ValueKey, size))
		}
		peak = shard.Totals{Messages: backlog.Messages, Bytes: max(peak.Bytes, backlog.Bytes)}
		peaks[i] = peak
	}
	return peaks
}

// isFor reports whether a subscription gets the appended message at seq. It ignores suspensions.
func (a *FeedAppend) isFor(sub, seq uint64) bool {
	i := sort.Search(len(a.Targeted), func(i int) bool { return a.Targeted[i].At.Through >= seq })
	isTargeted := i < len(a.Targeted) && a.Targeted[i].At.From <= seq
	return !isTargeted || a.Targeted[i].IsFor(sub)
}

// backlogEnds returns a function that gives the last seq that can be in a subscription's backlog after the batch. That is the
// last appended message, unless the subscription is suspended. If this batch suspends the subscription, the backlog ends at the
// point of suspension. If the subscription stays suspended from before, the result is the feed's head before the batch.
func (r *Limiter) backlogEnds(b *batch.Batch, a *FeedAppend) func(sub uint64) uint64 {
	ends := make(map[uint64]uint64, len(b.Cmd.SuspendCursor))
	for _, op := range b.Cmd.SuspendCursor {
		ends[op.Sub] = op.At.Seq
	}
	return func(sub uint64) uint64 {
		if _, suspended := r.suspended[sub]; suspended && !slices.Contains(b.Cmd.ResumeCursor, sub) {
			return a.Head.Seq
		}
		if end, ok := ends[sub]; ok {
			return end
		}
		return a.Messages[len(a.Messages)-1].Seq
	}
}

// supersede drops, in last-value subscriptions, the older messages that have the same key as an appended message. A subscription
// keeps the older message if it does not get the new one, because of a suspension or because the new message is targeted at other
// subscriptions.
func (r *Limiter) supersede(b *batch.Batch, a *FeedAppend) {
	endOf := r.backlogEnds(b, a)
	r.cfg.LastValues.Append(b, a.ID, a.Messages, func(sub, seq uint64) bool { return seq <= endOf(sub) && a.isFor(sub, seq) })
}

// dropTargeted drops each TargetedMessage from the subscriptions that must not get the message. It does so even for a suspended
// subscription. Otherwise that subscription would count the message among those it missed while suspended, and an operator could
// redeliver the message to a subscription that it was never meant for.
func (r *Limiter) dropTargeted(b *batch.Batch, a *FeedAppend) {
	endOf := r.backlogEnds(b, a)
	for _, sub := range r.cfg.Machine.Subscribers(a.ID) {
		end := endOf(sub)
		var byCause [model.NumCauses][]shard.Range
		var inBacklog []shard.Range
		for _, m := range a.Targeted {
			if m.IsFor(sub) {
				continue
			}
			entersBacklog := m.At.Through <= end
			cause := model.CauseElsewhere
			if m.isAddressedTo(sub) {
				if !entersBacklog {
					continue // sub is an addressee without room, but is also suspended, which already counts the drop.
				}
				cause = m.NoRoom[sub]
			}
			byCause[cause] = shard.AppendRange(byCause[cause], m.At)
			if entersBacklog {
				inBacklog = shard.AppendRange(inBacklog, m.At)
			}
		}
		for cause, ranges := range byCause {
			if len(ranges) > 0 {
				b.Cmd.Evict = append(b.Cmd.Evict, shard.Drop{Sub: sub, Cause: model.Cause(cause), Ranges: ranges})
				b.Size += batch.RangesBytes(len(ranges))
			}
		}
		for _, x := range inBacklog {
			b.Change(sub).Drop(x)
		}
	}
}
