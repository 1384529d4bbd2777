package limiter

import (
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// A topic can have thousands of subscriptions that are at a limit and have no consumer. Dropping from each of them with every
// publish would rewrite three records per subscription. So the limiter postpones their drops, and later applies all drops of a
// subscription in one operation (it "catches up"):
//
//   - in a round, which covers the subscriptions of one feed, and takes as many batches as necessary;
//   - before a link attaches or a request uses the subscription (Hold).
//
// The limits drop the oldest messages, so the backlog ends up the same as if each drop had happened at once. The causes are the
// same too, because only one limit of a subscription is postponed at a time. If the backlog with its pending drops reaches
// another limit, the limiter catches up before that limit acts. Only the times in the drop log are those of the catching up.
//
// Nothing about pending drops is replicated. They are whatever the limits require of the stored backlog, so a new leader or a
// restored cluster finds them as it finds any excess.

const (
	// The time between two rounds of a feed is roundDelayPerCursor for each subscription in the shard's rounds, within these bounds.
	// The upper bound leaves a round enough time to end within a minute of the drops, and so before the condition "dropping" would.
	minRoundDelay       = 5 * time.Second
	maxRoundDelay       = 50 * time.Second
	roundDelayPerCursor = 20 * time.Millisecond
	// maxPendingBytes is the growth of a feed that starts a round early, because pending drops take disk space.
	maxPendingBytes = 64 << 20
	// maxPostponedHoles bounds the ranges in a subscription's pending drops. One command may have to carry the pending drops of a
	// whole feed, for example when a publish takes all of its subscriptions to a second limit.
	maxPostponedHoles = 8
)

// rounds schedules the rounds of one feed. It is discarded when a round is due and nothing is pending, so an idle feed costs
// nothing.
type rounds struct {
	next         time.Time
	cursors      int    // the subscriptions in the last round
	isPending    bool   // drops may have been postponed since the last round began
	bytes        uint64 // the feed's growth since then
	hasUnbounded bool   // an unbounded backlog has had its max-age postponed since then
}

// scheduleRound ensures that a feed gets a round. wait applies only if the feed has had no round recently.
func (r *Limiter) scheduleRound(feed uint64, wait time.Duration) *rounds {
	x := r.rounds[feed]
	if x == nil {
		x = &rounds{next: r.cfg.Now().Add(wait)}
		r.rounds[feed] = x
	}
	x.isPending = true
	return x
}

// startRounds queues the subscriptions of the feeds whose round is due.
func (r *Limiter) startRounds() {
	if r.IsCatchingUp() {
		return
	}
	cursors := 0
	for _, x := range r.rounds {
		cursors += x.cursors
	}
	now := r.cfg.Now()
	for feed, x := range r.rounds {
		switch {
		case now.Before(x.next) && x.bytes < maxPendingBytes && r.cfg.MayPostpone(x.hasUnbounded):
		case !x.isPending:
			delete(r.rounds, feed)
		default:
			subs := r.cfg.Machine.Subscribers(feed)
			r.catchingUp = append(r.catchingUp, subs...)
			delay := time.Duration(cursors-x.cursors+len(subs)) * roundDelayPerCursor
			*x = rounds{next: now.Add(min(max(delay, minRoundDelay), maxRoundDelay)), cursors: len(subs)}
		}
	}
}

// IsCatchingUp reports whether a round needs a further batch.
func (r *Limiter) IsCatchingUp() bool { return len(r.catchingUp) > 0 }

// CatchUp adds the pending drops of subs to the batch, until the budget is used up. It returns the remaining subscriptions.
func (r *Limiter) CatchUp(b *batch.Batch, budget *batch.ScanBudget, subs []uint64) []uint64 {
	for i, sub := range subs {
		budget.AddDrops(b, r.PendingDrops(b, sub))
		if budget.Exhausted() {
			return subs[i+1:]
		}
	}
	return nil
}

// Hold keeps the limits of subs from being postponed until Release. It returns those subscriptions that need to catch up first.
func (r *Limiter) Hold(subs []uint64) (behind []uint64) {
	for _, sub := range subs {
		r.held[sub]++
		if r.mayHavePendingDrops(sub) {
			behind = append(behind, sub)
		}
	}
	return behind
}

// Release undoes Hold.
func (r *Limiter) Release(subs []uint64) {
	for _, sub := range subs {
		r.held[sub]--
		if r.held[sub] == 0 {
			delete(r.held, sub)
		}
	}
}

func (r *Limiter) mayHavePendingDrops(sub uint64) bool {
	// The excess of a consumer that has just left is not pending. It stays until the next tick, in case the consumer returns.
	_, wasExempt := r.exempted[sub]
	return !wasExempt && r.cfg.Machine.MayHavePendingDrops(sub, r.cfg.Raft.Now())
}

// PendingDrops returns the pending drops of a subscription. The caller must add them to Command.Drop.
func (r *Limiter) PendingDrops(b *batch.Batch, sub uint64) []shard.Drop {
	if !r.mayHavePendingDrops(sub) {
		return nil
	}
	cur, head, _ := r.cursorAndHead(sub)
	return r.enforceOnAbsent(b, &cur, head, r.cfg.Raft.Now())
}

// enforceOnAbsent returns the drops that the size limits and max-age require of a subscription with Cursor.Absent, and decides
// which limit is postponed from then on.
func (r *Limiter) enforceOnAbsent(b *batch.Batch, cur *shard.Cursor, head shard.Position, now int64) []shard.Drop {
	// An excess in size comes first. It can only have arisen while no message was too old.
	var overflow, overAge []shard.Drop
	if cur.Limits.Overflow == model.OverflowDropOldest {
		overflow = r.shrink(b, cur, b.Remaining(cur.Sub, cur.Backlog), head, nil)
	}
	if cur.Limits.MaxAge() > 0 && !r.cfg.DeadLetters.MovesExpired(cur) {
		overAge = r.dropOverAge(b, cur, head, now)
	}
	switch {
	case !r.mayPostpone(cur):
		r.cfg.Machine.Postpone(cur.Sub, 0)
	case len(overAge) > 0:
		r.cfg.Machine.Postpone(cur.Sub, model.CauseMaxAge)
		x := r.scheduleRound(cur.Feed, minRoundDelay)
		x.hasUnbounded = x.hasUnbounded || !cur.Limits.IsBounded()
	case r.cfg.Machine.Postponed(cur.Sub) == model.CauseMaxAge:
		r.cfg.Machine.Postpone(cur.Sub, 0) // no message has aged out since the last round, so wait for the oldest one's deadline
	}
	return append(overflow, overAge...)
}

// postponeOverflow reports whether the drops are postponed that a subscription needs when its feed's totals reach head.
func (r *Limiter) postponeOverflow(cur *shard.Cursor, head shard.Totals) bool {
	var limit model.Cause
	if r.mayPostpone(cur) && !r.cfg.Machine.Expiries.MayBeOverAge(cur.Sub, r.cfg.Raft.Now()) {
		switch over := shard.Excess(cur.Limits, cur.Backlog.Add(head.Sub(cur.End.Totals))); {
		case over.Messages > 0 && over.Bytes == 0:
			limit = model.CauseMaxMessages
		case over.Bytes > 0 && over.Messages == 0:
			limit = model.CauseMaxBytes
		}
	}
	r.cfg.Machine.Postpone(cur.Sub, limit)
	if limit != 0 {
		r.scheduleRound(cur.Feed, 0)
		r.proposedPostponed = append(r.proposedPostponed, cur.Sub)
	}
	return limit != 0
}

// isFragmented reports whether a backlog has too many holes (acknowledged or dropped ranges) for its drops to be postponed.
func isFragmented(cur *shard.Cursor) bool { return cur.Ranges > maxPostponedHoles }

// stopPostponingIfFragmented is called when a backlog has changed, because each targeted message can leave a hole in it.
func (r *Limiter) stopPostponingIfFragmented(sub uint64) {
	if r.cfg.Machine.Postponed(sub) == 0 {
		return
	}
	if cur, ok := r.cfg.Machine.Cursor(sub); ok && isFragmented(&cur) {
		r.cfg.Machine.Postpone(sub, 0)
	}
}

func (r *Limiter) mayPostpone(cur *shard.Cursor) bool {
	if !cur.Absent || isFragmented(cur) || !r.cfg.Machine.MayPostpone(cur.Sub) {
		return false
	}
	if r.held[cur.Sub] > 0 || !r.cfg.MayPostpone(!cur.Limits.IsBounded()) {
		return false
	}
	// keep-dropped counts from the time in the drop log, and may be exceeded by only a tenth.
	keepsBriefly := cur.Limits.KeepsDropped() && cur.Limits.KeepDropped() < 10*maxRoundDelay
	_, wasExempt := r.exempted[cur.Sub]
	// A message that is locked or being moved can leave the backlog at any time, which would make room after the fact.
	view := r.cfg.Cursors.View(cur)
	if view.Core != nil {
		for range view.Core.Out {
			return false
		}
	}
	return !keepsBriefly && !wasExempt && len(view.Locked) == 0 && !r.cfg.DeadLetters.MovesExpired(cur)
}

// raisePostponedAlarms raises the alarms of the backlogs whose size limit the applied batch has postponed, because the periodic
// check of the alarms no longer finds these backlogs.
func (r *Limiter) raisePostponedAlarms() {
	for _, sub := range r.proposedPostponed {
		if r.cfg.Alarms.AtLimit(sub) {
			continue
		}
		if cur, ok := r.cfg.Machine.Cursor(sub); ok {
			feed, _ := r.cfg.Machine.Feed(cur.Feed)
			r.cfg.Alarms.RaiseIfFull(&cur, &feed)
		}
	}
	r.proposedPostponed = nil
}
