package shard

import (
	"cmp"
	"maps"
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
)

// This file has the share of the drop log (G17) in the model, the generator and the checks of
// TestReplicasAgreeWithTheModelInRandomHistories.

// modelDropLog has an entry for each dropped message, and knows nothing of runs.
type modelDropLog struct {
	entries     map[uint64]loggedDrop // by seq
	folded      []loggedDrop
	redelivered uint64
}

type loggedDrop struct {
	seq            uint64
	size           Totals
	time           int64
	cause          model.Cause
	state          DropState
	whileSuspended bool // during a suspension, so the log may have a later time
}

// worth orders the drops for folding, which takes the lowest first.
func (d loggedDrop) worth() int {
	switch {
	case d.state != DropRecoverable:
		return 0
	case d.cause != model.CauseRejected && d.cause != model.CauseMaxDeliveries:
		return 1
	}
	return 2
}

func (k *modelCursor) keeps(seq uint64) bool { return k.log.entries[seq].state == DropRecoverable }

// logDrop records a settled or missed message, if it is a loss.
func (m *reference) logDrop(k *modelCursor, x modelMessage, cause model.Cause) {
	if cause == 0 || cause == model.CauseElsewhere || cause == model.CauseSuperseded || k.retains {
		return
	}
	drop := loggedDrop{seq: x.seq, size: Size(x.size), time: m.now, cause: cause, whileSuspended: k.misses(x.seq)}
	if cause.IsRecoverable() && k.limits.KeepsDropped() {
		drop.state = DropRecoverable
	}
	k.log.entries[x.seq] = drop
}

// logDroppedWhileSuspended records what the suspended cursors have missed in the current command.
func (m *reference) logDroppedWhileSuspended() {
	for _, k := range m.cursors {
		for _, x := range k.feed.messages {
			if k.misses(x.seq) && x.seq > k.loggedThrough {
				m.logDrop(k, x, cmp.Or(k.settled[x.seq], k.suspendCause))
				k.loggedThrough = x.seq
			}
		}
	}
}

func (m *reference) editDrops(x EditDrops) {
	k := m.cursors[x.Sub]
	if k == nil {
		return
	}
	for seq, drop := range k.log.entries {
		named := slices.ContainsFunc(x.Ranges, func(r Range) bool { return r.From <= seq && seq <= r.Through })
		switch {
		case named && x.Moved:
			drop.state = DropMoved
		case named && drop.state == DropRecoverable:
			drop.state = DropErased
		}
		k.log.entries[seq] = drop
	}
}

func (m *reference) redeliver(x Redeliver) {
	k := m.cursors[x.Copy.Sub]
	drop := k.log.entries[x.Original.From]
	drop.state = DropRedelivered
	k.log.entries[drop.seq] = drop
	k.log.redelivered++

	t := k.feed
	original := t.messages[slices.IndexFunc(t.messages, func(y modelMessage) bool { return y.seq == drop.seq })]
	m.seq++
	t.messages = append(t.messages, modelMessage{seq: m.seq, time: m.now, size: original.size, payload: original.payload,
		address: original.address, parts: original.parts, copy: x.Copy, at: t.total().Add(drop.size)})
}

// editDrops erases or moves arbitrary messages, or those that the command drops, as a purge or a dead letter does.
func (h *history) editDrops(c *Command) {
	x := EditDrops{Sub: h.anySub(), Moved: h.rng.IntN(3) == 0}
	k := h.model.cursors[x.Sub]
	switch {
	case len(c.Drop) > 0 && h.rng.IntN(2) == 0:
		x.Sub = c.Drop[0].Sub
		x.Ranges = c.Drop[0].Ranges
	case k != nil && len(k.feed.messages) > 0:
		n := len(k.feed.messages)
		for range h.rng.IntN(3) {
			from := h.rng.IntN(n)
			x.Ranges = append(x.Ranges, h.stretch(k.feed, from, min(n-1, from+h.rng.IntN(6))))
		}
	}
	c.EditDrops = append(c.EditDrops, x)
}

// redeliver copies some kept messages of a subscription, and reports whether it has found any.
func (h *history) redeliver(c *Command) bool {
	k := h.model.cursors[h.anySub()]
	changesSubscriptions := len(c.CreateCursor)+len(c.DeleteCursor) > 0
	if k == nil || k.suspendCause != 0 || changesSubscriptions {
		return false
	}
	t := k.feed
	copies := Range{From: h.model.seq + 1, Through: h.model.seq, Before: t.total(), After: t.total()}
	for i, x := range t.messages {
		// Unlike a leader, the generator also trims kept messages.
		isTrimmed := slices.ContainsFunc(c.Trim, func(y Trim) bool { return y.Range.From <= x.seq && x.seq <= y.Range.Through })
		if !k.keeps(x.seq) || x.deleted || isTrimmed || len(c.Redeliver) == 4 || h.rng.IntN(3) == 0 {
			continue
		}
		c.Redeliver = append(c.Redeliver, Redeliver{Original: t.span(i, i), Address: x.address, Payload: x.payload,
			Copy: Copy{Sub: k.sub, Seq: x.seq, Age: uint64(h.a.now - x.time)}})
		copies.Through++
		copies.After = copies.After.Add(Size(x.size))
	}
	if len(c.Redeliver) == 0 {
		return false
	}
	for _, other := range h.model.cursorsOf(t) {
		if other != k {
			c.Evict = append(c.Evict, Drop{Sub: other.sub, Cause: model.CauseElsewhere, Ranges: []Range{copies}})
		}
	}
	return true
}

// shrink applies a command that shrinks a drop log. Which messages are folded depends on the runs, so the model takes that
// from the replica, after checking the choice.
func (h *history) shrink() {
	k := h.model.cursors[h.anySub()]
	if k == nil {
		return
	}
	h.apply(Command{EditDrops: []EditDrops{{Sub: k.sub}}}) // the implied run may merge with another
	before := h.a.DropLog(k.sub)
	n := 1 + h.rng.IntN(3)
	h.apply(Command{EditDrops: []EditDrops{{Sub: k.sub, Shrink: uint64(n)}}})
	after := h.a.DropLog(k.sub)
	if after.len() != max(before.len()-n, 0) {
		h.t.Fatalf("subscription %d: shrinking %d runs by %d leaves %d", k.sub, before.len(), n, after.len())
	}
	drops := slices.SortedFunc(maps.Values(k.log.entries), func(a, b loggedDrop) int {
		return cmp.Or(cmp.Compare(a.worth(), b.worth()), cmp.Compare(a.seq, b.seq))
	})
	// If the replica has folded anything but the start of this order, compareDropLog misses a run.
	for _, drop := range drops {
		if extent, ok := after.Next(drop.seq); ok && extent.From <= drop.seq {
			break
		}
		k.log.folded = append(k.log.folded, drop)
		delete(k.log.entries, drop.seq)
	}
}

// compareDropLog checks that the log names exactly the dropped messages, each with its cause, state and time.
func (h *history) compareDropLog(k *modelCursor, c Cursor) {
	log := h.a.DropLog(k.sub)
	sizes := map[DropExtent]Totals{}
	var recoverable, all Totals
	for _, x := range k.feed.messages {
		want, isDropped := k.log.entries[x.seq]
		extent, ok := log.Next(x.seq)
		if isNamed := ok && extent.From <= x.seq; isNamed != isDropped || log.IsRecoverable(x.seq) != k.keeps(x.seq) {
			h.t.Fatalf("subscription %d: the next run at message %d is %+v, want %+v", k.sub, x.seq, extent, want)
		}
		if !isDropped {
			continue
		}
		if extent.Cause != want.cause || extent.State != want.state || !want.isBetween(extent.First, extent.Last) {
			h.t.Fatalf("subscription %d: message %d is in run %+v, want %+v", k.sub, x.seq, extent, want)
		}
		sizes[extent] = sizes[extent].Add(want.size)
		if want.state == DropRecoverable {
			recoverable = recoverable.Add(want.size)
		}
	}
	for extent := range log.Extents {
		if size, ok := sizes[extent]; !ok || size != extent.Totals() {
			h.t.Fatalf("subscription %d: run %+v holds %v", k.sub, extent, size)
		}
		all = all.Add(extent.Totals())
	}
	if log.Recoverable != recoverable || c.Recoverable != recoverable || log.Redelivered != k.log.redelivered {
		h.t.Fatalf("subscription %d: the log keeps %v, the cursor %v, and %d are redelivered; want %v and %d",
			k.sub, log.Recoverable, c.Recoverable, log.Redelivered, recoverable, k.log.redelivered)
	}
	all = all.Add(h.compareFolded(k, log.Folded))
	// A seek restarts the counters, but not the log.
	if k.seeks == 0 && !k.retains && all != c.Dropped {
		h.t.Fatalf("subscription %d: the log adds up to %v, but the cursor has dropped %v", k.sub, all, c.Dropped)
	}
}

func (d loggedDrop) isBetween(first, last int64) bool {
	return (first <= d.time || d.whileSuspended) && d.time <= last
}

// compareFolded checks the sums of the folded drops, and returns their total.
func (h *history) compareFolded(k *modelCursor, folded []FoldedDrops) (all Totals) {
	for _, f := range folded {
		var size Totals
		var states [numDropStates]uint64
		for _, drop := range k.log.folded {
			if drop.cause == f.Cause && f.From <= drop.seq && drop.seq <= f.Through && drop.isBetween(f.First, f.Last) {
				size = size.Add(drop.size)
				states[drop.state]++
			}
		}
		if f.Totals != size || f.Redelivered != states[DropRedelivered] || f.Moved != states[DropMoved] {
			h.t.Fatalf("subscription %d: folded %+v, want %v with states %v", k.sub, f, size, states)
		}
		all = all.Add(size)
	}
	if all.Messages != uint64(len(k.log.folded)) {
		h.t.Fatalf("subscription %d: folded %+v, want %+v", k.sub, folded, k.log.folded)
	}
	return all
}

// compareDropUsage checks that the cursors of a feed are together charged at least for the disk that their drops take.
func (h *history) compareDropUsage(t *modelFeed) {
	cursors := h.model.cursorsOf(t)
	var onDisk, charged uint64
	for _, x := range t.messages {
		if !x.deleted && slices.ContainsFunc(cursors, func(k *modelCursor) bool { return k.keeps(x.seq) }) {
			onDisk += Size(x.size).Bytes
		}
	}
	for _, u := range h.a.DropUsages() {
		if h.model.cursors[u.Sub].feed == t {
			charged += u.DiskBytes
		}
	}
	if charged < onDisk {
		h.t.Fatalf("feed %v: kept messages take %d bytes, but %d are charged", t.view, onDisk, charged)
	}
}
