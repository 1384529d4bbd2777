package leader

import (
	"slices"
	"sort"

	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// Overflow `drop-newest` and `suspend`: at its limit a subscription is cut off, and holds nothing of what comes from there on. So it costs neither a publish nor
// its topic anything until it goes on: by itself when its backlog is down to the low mark, or when its operator says so. Both are in the state; a new leader finds
// who is cut off, and goes by the same low mark.

// everything is how far dispatch goes for a subscription that is not cut off.
const everything = uint64(1<<64 - 1)

// resumed is a subscription as it was before a command that has it go on, and where its topic ended.
type resumed struct {
	shard.Cursor
	head uint64
}

// holdsOldest says whether a subscription at its limit keeps what it has, and not what comes.
func holdsOldest(l model.Limits) bool {
	return l.Overflow == model.OverflowDropNewest || l.Overflow == model.OverflowSuspend
}

// beginCuts finds who is cut off.
func (r *reign) beginCuts() {
	for _, sub := range r.m.Suspended() {
		if cur, ok := r.m.Cursor(sub); ok {
			r.cuts[sub] = cur.Topic
			r.mayGoOn(sub)
		}
	}
}

// cut cuts off, in the command that publishes, the subscriptions that what it keeps would bring above their limits.
func (r *reign) cut(t *turn, at *topicTurn) {
	for _, cur := range at.holders {
		backlog := cur.Backlog
		if p := t.plans[cur.Sub]; p != nil && backlog.Covers(p.settled) {
			backlog = backlog.Sub(p.settled)
		}
		l := cur.Limits
		with := func(i int) shard.Totals {
			return backlog.Add(at.kept[i].at.Sub(at.head.Totals)).Sub(at.elsewhere(cur.Sub, at.kept[i].seq))
		}
		n := sort.Search(len(at.kept), func(i int) bool {
			b := with(i)
			return l.MaxMessages > 0 && b.Messages > l.MaxMessages || l.MaxBytes > 0 && b.Bytes > l.MaxBytes
		})
		if n == len(at.kept) {
			continue
		}
		x := shard.SuspendCursor{Sub: cur.Sub, Cause: model.CauseMaxBytes, At: at.head}
		if n > 0 {
			x.At = shard.Position{Seq: at.kept[n-1].seq, Totals: at.kept[n-1].at}
		}
		switch {
		case l.Overflow == model.OverflowSuspend:
			x.Cause = model.CauseSuspended
		case l.MaxMessages > 0 && with(n).Messages > l.MaxMessages:
			x.Cause = model.CauseMaxMessages
		}
		t.cmd.SuspendCursor = append(t.cmd.SuspendCursor, x)
	}
}

// cutsApplied notes who is cut off now, and who goes on.
func (r *reign) cutsApplied(t *turn) {
	for i, sub := range t.cmd.ResumeCursor {
		delete(r.cuts, sub)
		x := &t.resumed[i]
		r.l.metrics.given.WithLabelValues(x.SuspendCause.String()).Add(float64(x.Missed.Messages))
		r.hasLost(sub, x.SuspendCause, x.Missed.Messages)
		if x.SuspendCause == model.CauseSuspended {
			r.l.log.Info("a subscription goes on that its limit had suspended", "subscription", x.Name, "address", x.Address, "missed", x.Missed.Messages)
		}
		if c := r.cursors[sub]; c != nil {
			c.until = everything
			c.older = max(c.older, x.head) // what it has missed is settled
			r.wake(c)
		}
	}
	for _, x := range t.cmd.SuspendCursor {
		cur, ok := r.m.Cursor(x.Sub)
		if !ok || cur.SuspendCause == 0 {
			continue
		}
		r.cuts[x.Sub] = cur.Topic
		r.atLimit(x.Sub)
		if c := r.cursors[x.Sub]; c != nil {
			c.until = cur.End.Seq
			r.changed(c)
		}
		if x.Cause == model.CauseSuspended {
			r.l.log.Warn("a subscription is at its limit and suspended: what comes is not held for it until it is resumed",
				"subscription", cur.Name, "address", cur.Address, "messages", cur.Backlog.Messages, "bytes", cur.Backlog.Bytes)
		}
		r.mayGoOn(x.Sub) // a message that never fits
	}
}

// mayGoOn has a subscription that is cut off go on in the next turn, if its backlog is down to the low mark or its overflow is another one now.
func (r *reign) mayGoOn(sub uint64) {
	if _, is := r.cuts[sub]; !is {
		return
	}
	cur, ok := r.m.Cursor(sub)
	switch l := cur.Limits; {
	case !ok:
		delete(r.cuts, sub)
	case l.Overflow == model.OverflowSuspend:
	case l.Overflow == model.OverflowDropNewest && aboveLowMark(l, cur.Backlog):
	case !slices.Contains(r.resuming, sub):
		r.resuming = append(r.resuming, sub)
	}
}

// takeResumes adds to the command who goes on, and remembers what they have missed.
func (r *reign) takeResumes(t *turn) {
	for _, sub := range r.resuming {
		cur, ok := r.m.Cursor(sub)
		st, there := r.m.Topic(cur.Topic)
		if !ok || !there || cur.SuspendCause == 0 || slices.Contains(t.cmd.ResumeCursor, sub) {
			continue
		}
		t.cmd.ResumeCursor = append(t.cmd.ResumeCursor, sub)
		t.resumed = append(t.resumed, resumed{cur, st.Head.Seq})
		// So that nothing else in the command takes it for a part of the backlog.
		p := t.plan(sub)
		p.given = append(p.given, shard.Range{From: cur.End.Seq + 1, Through: st.Head.Seq, Before: cur.End.Totals, After: st.Head.Totals})
	}
	clear(r.resuming)
	r.resuming = r.resuming[:0]
}

// resuming adds the subscriptions on a topic that go on in this command to others.
func (t *turn) resuming(topic uint64, subs []uint64) []uint64 {
	for i := range t.resumed {
		if t.resumed[i].Topic == topic {
			subs = append(subs, t.resumed[i].Sub)
		}
	}
	return subs
}

// cutOffOn lists who is cut off on a topic, by id.
func (r *reign) cutOffOn(topic uint64) (subs []uint64) {
	for sub, on := range r.cuts {
		if on == topic {
			subs = append(subs, sub)
		}
	}
	slices.Sort(subs)
	return subs
}

// freedByCuts has topics looked at for what may be deleted where nobody may settle anything: what comes is needed by nobody who is cut off.
func (r *reign) freedByCuts() {
	for _, topic := range r.cuts {
		r.freedIn(topic)
	}
}

// cutDownNewest brings a backlog down to limits that were lowered: the newest goes first, what is in flight last.
func (e *eviction) cutDownNewest(need shard.Totals) []shard.Drop {
	if need.Messages > 0 {
		taken := e.takeNewest(model.CauseMaxMessages, shard.Totals{Messages: need.Messages})
		need.Bytes -= min(need.Bytes, taken.Bytes)
	}
	if need.Bytes > 0 {
		e.takeNewest(model.CauseMaxBytes, shard.Totals{Bytes: need.Bytes})
	}
	return e.finish()
}

// takeNewest gives up the newest for a cause until that much is given up, of messages or of bytes.
func (e *eviction) takeNewest(cause model.Cause, need shard.Totals) (taken shard.Totals) {
	enough := func() bool { return taken.Messages >= need.Messages && taken.Bytes >= need.Bytes }
	for len(e.free) > 0 && !enough() {
		last := &e.free[len(e.free)-1]
		x := *last
		if left := need.Sub(shard.Totals{Messages: min(taken.Messages, need.Messages), Bytes: min(taken.Bytes, need.Bytes)}); x.Totals().Covers(left) {
			// The last message before which there is no more than may stay.
			g := goal{messages: x.After.Messages - left.Messages + 1}
			if need.Messages == 0 {
				g = goal{bytes: x.After.Bytes - left.Bytes + 1}
			}
			m, ok := e.look.first(x, g)
			if !ok {
				return taken
			}
			x.From, x.Before = m.seq, m.before
		}
		if x.From <= last.From {
			e.free = e.free[:len(e.free)-1]
		} else {
			last.Through, last.After = x.From-1, x.Before
		}
		taken = taken.Add(x.Totals())
		e.giveNewest(cause, x)
	}
	var held []shard.Range
	e.eachInFlight(func(it *item) { held = append(held, it.rng()) })
	for _, x := range slices.Backward(held) {
		if enough() {
			break
		}
		taken = taken.Add(x.Totals())
		e.give(model.CauseInFlight, x)
	}
	return taken
}

// giveNewest gives up what lies in the middle or at the end, where dispatch has to ask from then on.
func (e *eviction) giveNewest(cause model.Cause, x shard.Range) {
	if e.c != nil {
		e.c.older = max(e.c.older, x.Through)
	}
	if x.From <= e.unsure {
		cause = model.CauseInFlight // perhaps
	}
	e.give(cause, x)
}
