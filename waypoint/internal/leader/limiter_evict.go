package leader

import (
	"slices"

	"github.com/posthouse/posthouse/waypoint/internal/shard"
	"github.com/posthouse/posthouse/waypoint/model"
)

// eviction selects the messages that one subscription drops in a batch. It splits the backlog into free ranges, which no
// router holds, and deliveries in flight. Limits drop free messages first, and report a message that a client may have
// processed with model.CauseInFlight.
type eviction struct {
	sub    uint64
	cursor *cursor // may be nil
	change *backlogChange
	finder finder

	locked  map[uint64]shard.Range // by seq; neither free nor in flight
	inDoubt uint64                 // see dispatcher.inDoubtThrough
	free    []shard.Range          // sorted, and none is empty
	drops   []shard.Drop           // the result, one for each cause
}

// newEviction starts an eviction from the backlog up to end, without what the batch already removes from it. appended
// are the messages that the batch appends to the topic.
func (r *limiter) newEviction(b *batch, cur *shard.Cursor, end shard.Position, appended []message) *eviction {
	if b.suspended(cur) {
		end, appended = cur.End, nil
	}
	e := &eviction{
		sub: cur.Sub, cursor: r.dispatcher.find(cur.Sub), change: b.change(cur.Sub), inDoubt: r.dispatcher.inDoubtThrough(cur),
		finder: finder{
			env: r.env, cache: &b.searches, topic: cur.Topic, recent: r.topics.recent(cur.Topic), appended: appended, applied: end.Seq,
		},
	}
	e.locked = r.dispatcher.locks[cur.Sub]
	if len(appended) > 0 {
		e.finder.applied = appended[0].seq - 1
	}

	taken := slices.Clone(e.change.dropped)
	if cur.Ranges > 0 {
		taken = append(taken, r.machine.Ranges(cur.Sub)...)
	}
	e.cursor.eachDelivery(func(dl *delivery) {
		if dl.stage != stageWaiting && dl.stage != stageParked {
			taken = append(taken, dl.asRange())
		}
	})
	for seq, x := range e.locked {
		if seq <= end.Seq {
			taken = append(taken, x)
		}
	}
	sortRanges(taken)
	at := cur.Floor
	for _, x := range taken {
		if x.Through > at.Seq {
			e.addFree(at, x.From-1, x.Before)
			at = shard.Position{Seq: x.Through, Totals: x.After}
		}
	}
	e.addFree(at, end.Seq, end.Totals)
	return e
}

// addFree adds the range between two positions, unless it has no messages.
func (e *eviction) addFree(after shard.Position, through uint64, totals shard.Totals) {
	if totals.Messages > after.Totals.Messages {
		e.free = append(e.free, shard.Range{From: after.Seq + 1, Through: through, Before: after.Totals, After: totals})
	}
}

func (e *eviction) isFree(seq uint64) bool {
	return slices.ContainsFunc(e.free, func(x shard.Range) bool { return x.From <= seq && seq <= x.Through })
}

// drop adds a range to the result, unless it has no messages.
func (e *eviction) drop(cause model.Cause, x shard.Range) {
	if x.After.Messages == x.Before.Messages {
		return
	}
	e.change.drop(x)
	for i := range e.drops {
		if e.drops[i].Cause == cause {
			e.drops[i].Ranges = shard.AppendRange(e.drops[i].Ranges, x)
			return
		}
	}
	e.drops = append(e.drops, shard.Drop{Sub: e.sub, Cause: cause, Ranges: []shard.Range{x}})
}

// dropFront drops x, which is a prefix of the first free range.
func (e *eviction) dropFront(cause model.Cause, x shard.Range) {
	if first := &e.free[0]; x.Through >= first.Through {
		e.free = e.free[1:]
	} else {
		first.From, first.Before = x.Through+1, x.After
	}
	e.change.through = max(e.change.through, x.Through)
	if x.From <= e.inDoubt {
		doubtful := x
		if x.Through > e.inDoubt {
			if m, ok := e.finder.first(x, target{seqAbove: e.inDoubt}); ok {
				doubtful.Through, doubtful.After = m.seq-1, m.before
			}
		}
		e.drop(model.CauseInFlight, doubtful)
		x.From, x.Before = doubtful.Through+1, doubtful.After
	}
	e.drop(cause, x)
}

// mayDrop reports whether a delivery is neither locked nor dropped already.
func (e *eviction) mayDrop(seq uint64) bool {
	_, locked := e.locked[seq]
	return !locked && !e.change.drops(seq)
}

// eachInFlight calls fn, in order, for each delivery that a router holds and the batch does not yet remove.
func (e *eviction) eachInFlight(fn func(*delivery)) {
	e.cursor.eachDelivery(func(dl *delivery) {
		if dl.stage == stageSent && e.mayDrop(dl.seq) {
			fn(dl)
		}
	})
}

// shortfall returns how much of need is not covered by have.
func shortfall(need, have shard.Totals) shard.Totals {
	return shard.Totals{Messages: need.Messages - min(have.Messages, need.Messages), Bytes: need.Bytes - min(have.Bytes, need.Bytes)}
}

// dropOldest drops the oldest messages until they amount to need, and returns their totals.
func (e *eviction) dropOldest(cause model.Cause, need shard.Totals) (dropped shard.Totals) {
	for len(e.free) > 0 && !dropped.Covers(need) {
		x := e.free[0]
		if dropped.Add(x.Totals()).Covers(need) {
			end := shortfall(x.Before.Add(need), dropped)
			m, ok := e.finder.first(x, target{messages: end.Messages, bytes: end.Bytes})
			if !ok {
				return dropped
			}
			x.Through, x.After = m.seq, m.after
		}
		dropped = dropped.Add(x.Totals())
		e.dropFront(cause, x)
	}
	e.eachInFlight(func(dl *delivery) {
		if !dropped.Covers(need) {
			dropped = dropped.Add(dl.asRange().Totals())
			e.drop(model.CauseInFlight, dl.asRange())
		}
	})
	return dropped
}

// dropNewest is like dropOldest, from the other end. need has either messages or bytes.
func (e *eviction) dropNewest(cause model.Cause, need shard.Totals) (dropped shard.Totals) {
	for len(e.free) > 0 && !dropped.Covers(need) {
		last := &e.free[len(e.free)-1]
		x := *last
		if missing := shortfall(need, dropped); x.Totals().Covers(missing) {
			// Find the first message that does not fit within what may stay.
			t := target{messages: x.After.Messages - missing.Messages + 1}
			if need.Messages == 0 {
				t = target{bytes: x.After.Bytes - missing.Bytes + 1}
			}
			m, ok := e.finder.first(x, t)
			if !ok {
				return dropped
			}
			x.From, x.Before = m.seq, m.before
		}
		if x.From <= last.From {
			e.free = e.free[:len(e.free)-1]
		} else {
			last.Through, last.After = x.From-1, x.Before
		}
		dropped = dropped.Add(x.Totals())
		e.cursor.settledAhead(x.Through)
		if x.From <= e.inDoubt {
			e.drop(model.CauseInFlight, x)
		} else {
			e.drop(cause, x)
		}
	}
	var inFlight []shard.Range
	e.eachInFlight(func(dl *delivery) { inFlight = append(inFlight, dl.asRange()) })
	for _, x := range slices.Backward(inFlight) {
		if dropped.Covers(need) {
			break
		}
		dropped = dropped.Add(x.Totals())
		e.drop(model.CauseInFlight, x)
	}
	return dropped
}

// dropOlder drops the messages that were stored at or before cutoff.
func (e *eviction) dropOlder(cutoff int64) {
	for len(e.free) > 0 {
		x := e.free[0]
		m, foundYounger := e.finder.first(x, target{storedAfter: cutoff})
		if e.finder.failed {
			break
		}
		if foundYounger {
			x.Through, x.After = m.seq-1, m.before
		}
		if x.After.Messages > x.Before.Messages {
			e.dropFront(model.CauseMaxAge, x)
		}
		if foundYounger {
			break
		}
	}
	e.eachInFlight(func(dl *delivery) {
		if dl.time <= cutoff {
			e.drop(model.CauseInFlight, dl.asRange())
		}
	})
}

// skipTo excludes the free messages below seq. before are the topic's totals up to there.
func (e *eviction) skipTo(seq uint64, before shard.Totals) {
	for len(e.free) > 0 && e.free[0].Through < seq {
		e.free = e.free[1:]
	}
	if len(e.free) > 0 && e.free[0].From < seq {
		e.free[0].From, e.free[0].Before = seq, before
	}
}

// restrictTo excludes all free messages except x, which is known not to be with any router. Call skipTo first.
func (e *eviction) restrictTo(x shard.Range) {
	e.inDoubt = 0
	if len(e.free) == 0 || e.free[0].From != x.From {
		e.free = nil
		return
	}
	e.free = e.free[:1]
	e.free[0].Through, e.free[0].After = x.Through, x.After
}

// dropOne drops one message for an operator. It returns false if the message is not in the backlog or the batch settles it.
func (e *eviction) dropOne(seq uint64) (found bool) {
	if e.isFree(seq) {
		e.cursor.settledAhead(seq)
		m, ok := e.finder.first(shard.Range{From: seq, Through: seq}, target{})
		if ok {
			e.drop(model.CauseOperator, m.asRange())
		}
		return ok
	}
	e.eachRemaining(func(dl *delivery) {
		if dl.seq == seq {
			e.drop(model.CauseOperator, dl.asRange())
			found = true
		}
	})
	return found
}

// dropThrough drops all messages up to seq for an operator.
func (e *eviction) dropThrough(seq uint64) {
	var ranges []shard.Range
	for _, x := range e.free {
		if x.From > seq {
			break
		}
		if x.Through > seq {
			if m, ok := e.finder.first(x, target{seqAbove: seq}); ok {
				x.Through, x.After = seq, m.before
			}
		}
		ranges = append(ranges, x)
	}
	if e.finder.failed {
		return // a storage failure is about to end the process
	}
	e.eachRemaining(func(dl *delivery) {
		if dl.seq <= seq {
			ranges = append(ranges, dl.asRange())
		}
	})
	sortRanges(ranges) // so that adjacent ones merge
	for _, x := range ranges {
		e.drop(model.CauseOperator, x)
	}
	e.change.through = max(e.change.through, seq)
}

// eachRemaining calls fn for each delivery that is not free and would stay in the backlog. That includes one whose failure
// is being committed, since a subscriber may do nothing but fail the message.
func (e *eviction) eachRemaining(fn func(*delivery)) {
	e.cursor.eachDelivery(func(dl *delivery) {
		switch dl.stage {
		case stageSettling, stageProposed:
			if dl.outcome == outcomeAck || dl.outcome == outcomeReject || dl.outcome == outcomeExhausted {
				return
			}
		case stageWaiting, stageParked:
			return
		}
		if e.mayDrop(dl.seq) {
			fn(dl)
		}
	})
}
