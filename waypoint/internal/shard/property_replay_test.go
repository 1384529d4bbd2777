package shard

import (
	"maps"
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// This file has the share of retention and seeks in the model and in the generator of TestReplicasAgreeWithTheModelInRandomHistories.

func (m *reference) feedByID(id uint64) *modelFeed {
	for _, t := range m.feeds {
		if t.id == id {
			return t
		}
	}
	return nil
}

// histories returns the cursors that retain the messages of a view, sorted by ID.
func (m *reference) histories(view View) (list []*modelCursor) {
	for _, sub := range slices.Sorted(maps.Keys(m.cursors)) {
		if k := m.cursors[sub]; k.retains && model.Subscribes(k.feed.view.Address, view.Address) {
			list = append(list, k)
		}
	}
	return list
}

// retained returns the totals with which a new feed starts.
func (m *reference) retained() (sum Totals) {
	for _, k := range m.cursors {
		for _, x := range k.feed.messages {
			if k.retains && !x.deleted {
				sum = sum.Add(Size(x.size))
			}
		}
	}
	return sum
}

func (m *reference) prepend(x *Prepend) {
	t, source := m.feedByID(x.Feed), m.feedByID(x.Sources[0].Feed)
	if t == nil || source == nil {
		return
	}
	for _, added := range x.Messages {
		y := source.messages[slices.IndexFunc(source.messages, func(y modelMessage) bool { return y.seq == added.Seq })]
		if y.at, y.shared = t.base, true; !model.IsPattern(t.view.Address) && t.view.Sub == 0 {
			y.address = ""
		}
		t.messages, t.base = slices.Insert(t.messages, 0, y), t.base.Sub(Size(y.size))
	}
	t.begin = x.After
	for _, k := range m.cursorsOf(t) {
		k.start += len(x.Messages)
	}
}

func (m *reference) seek(x Seek, index uint64) {
	k := m.cursors[x.Sub]
	if k == nil {
		return
	}
	var settledCopies []uint64
	for i, y := range k.feed.messages {
		_, done := k.settled[y.seq]
		isSettled := done || i < k.start || k.misses(y.seq)
		if y.copy.Sub != 0 && y.seq > x.To.Seq && isSettled && !k.keeps(y.seq) {
			settledCopies = append(settledCopies, y.seq)
		}
	}
	k.skipped = [model.NumCauses]Totals{}
	k.unacked = slices.DeleteFunc(k.unacked, func(drop modelDrop) bool { return drop.seq > x.To.Seq })
	k.lastSeek = modelDrop{version: k.gapVersion, seq: x.To.Seq}
	maps.DeleteFunc(k.log.entries, func(seq uint64, _ loggedDrop) bool { return seq > x.To.Seq && !slices.Contains(settledCopies, seq) })
	start := 0
	for i, y := range k.feed.messages {
		if y.seq > x.To.Seq {
			break
		}
		start++
		delete(k.failed, y.seq)
		delete(k.annotations, y.seq)
		if _, done := k.settled[y.seq]; i >= k.start && !done {
			cause := model.CauseSeek
			if k.misses(y.seq) {
				cause = k.suspendCause
			} else {
				m.logDrop(k, y, cause)
			}
			k.skipped[cause] = k.skipped[cause].Add(Size(y.size))
			k.gapVersion++
			k.unacked = append(k.unacked, modelDrop{index, k.gapVersion, y.seq, cause, y.size})
		}
	}
	clear(k.settled)
	for _, seq := range settledCopies {
		k.settled[seq] = model.CauseElsewhere
	}
	clear(k.failed)
	k.start, k.suspendCause, k.suspendedAt, k.mark = start, 0, 0, max(k.mark, x.Delivered)
	k.seeks, k.since = k.seeks+1, min(k.since, x.To.Seq)
}

// replay sometimes adds a Prepend and a Seek to a finished command.
func (h *history) replay(c *Command) {
	if k := h.model.cursors[h.anySub()]; k != nil {
		h.prepend(c, k.feed)
	}
	k := h.model.cursors[h.anySub()]
	if k == nil || k.retains || len(c.Redeliver) > 0 || h.rng.IntN(4) != 0 {
		return
	}
	t, _ := h.a.Feed(k.feed.id)
	to, err := h.a.PositionAt(t.ID, t.Contiguous+h.rng.Uint64N(1+t.Head.Seq-t.Contiguous)*h.rng.Uint64N(3)/2)
	if err != nil {
		h.t.Fatal(err)
	}
	if slices.ContainsFunc(k.feed.messages, func(y modelMessage) bool { return y.seq > to.Seq && y.deleted && k.keeps(y.seq) }) {
		return // unlike a leader, the generator also trims kept copies
	}
	hasFoldedLater := slices.ContainsFunc(k.log.folded, func(drop loggedDrop) bool { return drop.seq > to.Seq })
	if k.misses(to.Seq) && hasFoldedLater {
		return // the count would be an upper bound; see droppedWhileSuspendedBefore
	}
	c.Seek = append(c.Seek, Seek{Sub: k.sub, ID: h.rng.Uint64(), To: to, Delivered: h.rng.Uint64N(h.model.seq + 1)})
	// The suspension was chosen for the old position.
	c.SuspendCursor = slices.DeleteFunc(c.SuspendCursor, func(x SuspendCursor) bool { return x.Sub == k.sub })
}

// prepend extends a feed that has never been trimmed with some messages of one of its histories.
func (h *history) prepend(c *Command, t *modelFeed) {
	histories := h.model.histories(t.view)
	if feed, _ := h.a.Feed(t.id); len(histories) == 0 || feed.Trimmed.Seq != t.begin {
		return
	}
	source, _ := h.a.Feed(histories[h.rng.IntN(len(histories))].feed.id)
	if source.Contiguous >= t.begin {
		return
	}
	x := &Prepend{Feed: t.id, After: source.Contiguous + h.rng.Uint64N(t.begin-source.Contiguous)/2, Through: t.begin}
	x.Sources = []*pb.ShardPrepend_Source{{Feed: source.ID}}
	messages, err := h.a.MessagesBefore(source.ID, x.After, x.Through, 1000)
	if err != nil {
		h.t.Fatal(err)
	}
	var size Totals
	for _, y := range messages {
		if y.Copy != nil {
			continue // it is not part of the history
		}
		if (y.Address == "" || model.Subscribes(t.view.Address, y.Address)) && (t.view.Selector == "" || h.rng.IntN(2) == 0) {
			x.Messages, size = append(x.Messages, y.Prepended()), size.Add(y.Range().Totals())
		}
	}
	if t.base.Covers(size) {
		c.Prepend = append(c.Prepend, x)
	}
}

// compareGeneration checks that acknowledged + dropped + backlog = stored since the cursor's last seek.
func (h *history) compareGeneration(k *modelCursor, c Cursor) {
	h.t.Helper()
	var stored Totals
	for _, t := range k.skipped {
		stored = stored.Add(t)
	}
	for _, x := range k.feed.messages[k.start:] {
		if cause := k.settled[x.seq]; cause != model.CauseElsewhere && cause != model.CauseSuperseded {
			stored = stored.Add(Size(x.size))
		}
	}
	if c.Seeks != k.seeks || c.Acknowledged.Add(c.Dropped).Add(c.Backlog) != stored {
		h.t.Fatalf("cursor %+v, want %v stored in generation %d", c, stored, k.seeks)
	}
}
