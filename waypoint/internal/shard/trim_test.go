package shard

import (
	"slices"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
)

// stored returns the seqs of a feed's stored messages.
func (r *replica) stored(view View) []uint64 {
	r.t.Helper()
	feed, _ := r.FindFeed(view)
	w, err := r.Messages(feed.ID, 0)
	if err != nil {
		r.t.Fatal(err)
	}
	var seqs []uint64
	for w.Next() {
		seqs = append(seqs, w.Message().Seq)
	}
	if err := w.Close(); err != nil {
		r.t.Fatal(err)
	}
	return seqs
}

func (r *replica) feed(address string) Feed {
	r.t.Helper()
	feed, ok := r.FindFeed(Unfiltered(address))
	if !ok {
		r.t.Fatalf("no feed %s", address)
	}
	return feed
}

func (r *replica) trim(address string, x Range) Totals {
	r.t.Helper()
	return r.mustApply(Command{Trim: []Trim{{Feed: r.feed(address).ID, Range: x}}}).Trimmed
}

func seqs(ranges ...Range) []uint64 {
	var list []uint64
	for _, x := range ranges {
		list = append(list, x.From)
	}
	return list
}

func TestTrimAtTheFrontDeletesOnlyWhatNoCursorNeeds(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	r.createCursor(2, "a", model.Limits{})
	m := r.publish(stream, "a", 1, 2, 3, 4, 5)
	if _, ok := r.front(1); ok || len(trimmable(r.Machine, 1)) != 0 {
		t.Error("unacknowledged messages are trimmable")
	}
	r.ack(1, over(m[0], m[3]))
	r.ack(2, over(m[0], m[1]))
	front, ok := r.front(1)
	if !ok || front.Before != m[0].Before || front.After != m[1].After {
		t.Errorf("trimmable %+v %v", front, ok)
	}
	// An oversized trim deletes only what no cursor needs.
	if got := r.trim("a", over(m[0], m[4])); got != front.Totals() {
		t.Errorf("trimmed %v, want %v", got, front.Totals())
	}
	if got := r.stored(Unfiltered("a")); !slices.Equal(got, seqs(m[2:]...)) {
		t.Errorf("stored %v, want %v", got, seqs(m[2:]...))
	}
	if feed := r.feed("a"); feed.Trimmed.Totals != m[1].After || feed.Stored.Messages != 3 || feed.Floor.Totals != m[1].After {
		t.Errorf("feed %+v", feed)
	}
	r.checkRestore()
	r.ack(2, over(m[2], m[4]))
	r.ack(1, m[4])
	r.trim("a", over(m[0], m[4]))
	if feed := r.feed("a"); feed.Stored != totals(0, 0) || feed.Trimmed != feed.Head || feed.Head.Totals.Messages != 5 {
		t.Errorf("feed %+v", feed)
	}
	// The head survives a restart even if no message is stored.
	r.checkRestore()
	m = append(m, r.publish(stream, "a", 6)...)
	if m[5].Before != m[4].After {
		t.Errorf("the totals were reset: %+v", m[5])
	}
	r.checkRestore()
}

func TestTrimInsideLeavesAHole(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	r.createCursor(2, "a", model.Limits{})
	r.createCursor(3, "b", model.Limits{})
	var m []Range
	for range 8 {
		m = append(m, r.publish(stream, "a", 10)...)
		r.publish(stream, "b", 1)
	}
	r.ack(1, over(m[1], m[4])) // message 0 and those from 5 on remain
	r.ack(2, over(m[2], m[6]), m[0])
	if got := trimmable(r.Machine, 1); len(got) != 1 || got[0].Before != m[2].Before || got[0].After != m[4].After {
		t.Errorf("trimmable %+v", got)
	}
	if got := r.trim("a", over(m[0], m[7])); got.Messages != 3 {
		t.Errorf("trimmed %v, want 3 messages", got)
	}
	if len(trimmable(r.Machine, 1)) != 0 {
		t.Errorf("trimmable again: %+v", trimmable(r.Machine, 1))
	}
	check := func(want ...Range) {
		t.Helper()
		if got := r.stored(Unfiltered("a")); !slices.Equal(got, seqs(want...)) {
			t.Errorf("stored %v, want %v", got, seqs(want...))
		}
		if feed := r.feed("a"); feed.Stored.Messages != uint64(len(want)) {
			t.Errorf("feed %+v, want %d stored messages", feed, len(want))
		}
		r.checkRestore()
	}
	check(m[0], m[1], m[5], m[6], m[7])
	if got := r.pending(1, 0); !slices.Equal(got, seqs(m[0], m[5], m[6], m[7])) {
		t.Errorf("pending %v", got)
	}
	// Holes merge, and disappear when the trimmed position reaches them.
	r.ack(1, m[5])
	r.ack(2, m[1])
	if got := r.trim("a", over(m[5], m[5])); got.Messages != 1 {
		t.Errorf("trimmed %v", got)
	}
	check(m[0], m[1], m[6], m[7])
	if n := r.feeds[Unfiltered("a")].holes.len(); n != 1 {
		t.Errorf("%d holes, want 1", n)
	}
	r.ack(1, m[0])
	front, _ := r.front(1)
	if got := r.trim("a", front); got.Messages != 2 {
		t.Errorf("trimmed %v, want the 2 that were on disk", got)
	}
	check(m[6], m[7])
	if feed := r.feed("a"); r.feeds[Unfiltered("a")].holes.len() != 0 || feed.Trimmed.Totals != m[5].After {
		t.Errorf("feed %+v, holes %v", feed, r.feeds[Unfiltered("a")].holes)
	}
}

func TestHoleAtTheHeadKeepsTheTotals(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	m := r.publish(stream, "a", 1, 2, 3)
	r.ack(1, over(m[1], m[2]))
	r.trim("a", over(m[0], m[2]))
	if feed := r.feed("a"); feed.Head.Totals != m[2].After || feed.Stored.Messages != 1 {
		t.Errorf("feed %+v", feed)
	}
	r.checkRestore()
	next := r.publish(stream, "a", 4)
	if next[0].Before != m[2].After {
		t.Errorf("totals after the hole: %+v", next[0])
	}
	r.checkRestore()
}

func TestInconsistentTrimsAreFaults(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	m := r.publish(stream, "a", 10, 10, 10, 10)
	r.ack(1, over(m[1], m[2]))
	before := r.memory()
	for name, x := range map[string]Range{
		"backwards":            {From: m[2].From, Through: m[1].From, Before: m[1].Before, After: m[2].After},
		"negative":             {From: m[1].From, Through: m[2].From, Before: m[2].After, After: m[1].Before},
		"beyond the head":      {From: m[1].From, Through: m[3].From + 1, Before: m[1].Before, After: m[2].After},
		"totals past the head": {From: m[1].From, Through: m[2].From, Before: m[1].Before, After: totals(9, 9000)},
		"wrong inside": {From: m[1].From, Through: m[2].From, Before: m[1].Before,
			After: totals(m[2].After.Messages, m[1].After.Bytes)},
		"ends early": {From: m[1].From, Through: m[3].From, Before: m[1].Before, After: m[1].After},
	} {
		if result := r.do(Command{Trim: []Trim{{Feed: 1, Range: x}}}); len(result.Faults) != 1 {
			t.Errorf("%s: faults %v, want one", name, result.Faults)
		}
		if got := r.memory(); got != before {
			t.Errorf("%s changed the state:\n%s", name, difference(before, got))
		}
	}
	r.mustApply(Command{Trim: []Trim{{Feed: 99, Range: m[1]}}}) // a deleted feed is not a fault
}

func TestIteratorIsSnapshot(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	m := r.publish(stream, "a", 1, 1, 1, 1)
	w, err := r.Pending(1, m[1].From)
	if err != nil {
		t.Fatal(err)
	}
	defer w.Close()
	r.ack(1, over(m[0], m[3]))
	r.trim("a", over(m[0], m[3]))
	r.publish(stream, "a", 1)
	for _, x := range m[1:] {
		if !w.Next() || w.Message().Range() != x {
			t.Fatalf("message %+v, want %+v", w.Message(), x)
		}
	}
	if w.Next() {
		t.Errorf("one more: %+v", w.Message())
	}
	if _, err := r.Message(1, m[0].From); err != storage.ErrNotFound {
		t.Errorf("a deleted message: %v", err)
	}
}
