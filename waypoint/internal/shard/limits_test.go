package shard

import (
	"cmp"
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

func TestOverflowingListsTheCursorsAboveTheirLimits(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{MaxMessages: 3})
	r.createCursor(2, "a", model.Limits{MaxBytes: 4 * Overhead})
	r.createCursor(3, "a", model.Limits{})
	r.createCursor(4, "a", model.Limits{MaxMessages: 100, MaxBytes: 1})
	head := func(add ...int) Totals {
		at := r.feed("a").Head.Totals
		for _, size := range add {
			at = at.Add(Size(size))
		}
		return at
	}
	check := func(at Totals, want ...uint64) {
		t.Helper()
		if got := r.Overflowing(r.feedID("a"), at); !slices.Equal(got, want) {
			t.Errorf("overflowing at %v: %v, want %v", at, got, want)
		}
	}
	check(head())
	check(head(0), 4)
	m := r.publish(stream, "a", 0, 0, 0)
	check(head(), 4)
	check(head(0), 1, 4)
	check(head(0, 0), 1, 2, 4)
	check(head(Overhead+1), 1, 2, 4)
	r.ack(1, m[2]) // an out-of-order acknowledgement counts too
	check(head(0), 4)
	check(head(0, 0), 1, 2, 4)
	r.drop(4, model.CauseMaxBytes, over(m[0], m[2]))
	check(head())
	r.mustApply(Command{SetLimits: []SetLimits{{Sub: 1, Limits: model.Limits{MaxMessages: 1}},
		{Sub: 3, Limits: model.Limits{MaxMessages: 2}},
		{Sub: 2, Limits: model.Limits{}}, {Sub: 99}}})
	check(head(), 1, 3)
	r.checkRestore()
	check(head(), 1, 3)
	if r.Overflowing(r.feedID("b"), head()) != nil {
		t.Error("an unknown feed overflows")
	}
	r.mustApply(Command{DeleteCursor: []uint64{1}})
	check(head(), 3)
}

func TestCursorHeapAgreesWithALinearScan(t *testing.T) {
	rng := testenv.Rand(2)
	h := cursorHeap{order: byBytes}
	var in []*cursor
	for i := range 3000 {
		switch {
		case len(in) == 0 || rng.IntN(3) == 0:
			c := &cursor{sub: uint64(i)}
			h.set(c, rng.Uint64N(100))
			in = append(in, c)
		case rng.IntN(3) == 0:
			k := rng.IntN(len(in))
			h.remove(in[k])
			h.remove(in[k])
			in = slices.Delete(in, k, k+1)
		default:
			h.set(in[rng.IntN(len(in))], rng.Uint64N(100))
		}
		limit := rng.Uint64N(110)
		var got, want []uint64
		h.below(limit, func(c *cursor) { got = append(got, c.sub) })
		for _, c := range in {
			if c.heapKey[byBytes] < limit {
				want = append(want, c.sub)
			}
		}
		slices.Sort(got)
		slices.Sort(want)
		if !slices.Equal(got, want) {
			t.Fatalf("below %d: %v, want %v", limit, got, want)
		}
		if len(in) == 0 {
			if h.top() != nil {
				t.Fatal("an empty heap has a top")
			}
			continue
		}
		lowest := slices.MinFunc(in, func(a, b *cursor) int { return cmp.Compare(a.heapKey[byBytes], b.heapKey[byBytes]) })
		if h.top().heapKey[byBytes] != lowest.heapKey[byBytes] {
			t.Fatalf("top %d, want %d", h.top().heapKey[byBytes], lowest.heapKey[byBytes])
		}
	}
}

// expiredAt returns the subscriptions that Due reports as over max-age, asking for limit at a time. It takes all TTLs to
// be far away. Afterwards it lets the subscriptions be checked again at the same time.
func expiredAt(m *Machine, now int64, limit int) (all []uint64, err error) {
	for {
		checks, err := m.Expiries.Due(now, limit)
		if len(checks) == 0 || err != nil {
			m.mu.Lock()
			for _, sub := range all {
				if c := m.cursors[sub]; c != nil {
					m.Expiries.setOldestBound(c, c.expiry.oldestBound)
				}
			}
			m.mu.Unlock()
			slices.Sort(all)
			return all, err
		}
		for _, check := range checks {
			if check.OverAge {
				all = append(all, check.Sub)
			}
			m.Expiries.Checked(check, now, Never)
		}
	}
}

func (r *replica) expired(want ...uint64) {
	r.t.Helper()
	got, err := expiredAt(r.Machine, r.now, 2)
	if err != nil || !slices.Equal(got, want) {
		r.t.Errorf("expired at %d: %v %v, want %v", r.now, got, err, want)
	}
}

func (r *replica) deadline(want int64) {
	r.t.Helper()
	if got, ok := r.Expiries.Next(); !ok || got != want {
		r.t.Errorf("next deadline %d %v, want %d", got, ok, want)
	}
}

func TestMaxAgeDeadlineFollowsTheOldestMessageAndTheLimit(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	if _, ok := r.Expiries.Next(); ok {
		t.Error("a deadline without cursors")
	}
	r.createCursor(1, "a", model.Limits{MaxAgeMS: 10000})
	r.createCursor(2, "a", model.Limits{MaxAgeMS: 20000})
	r.createCursor(3, "a", model.Limits{})
	begin := r.now
	r.deadline(begin + 10_000)
	m := r.publish(stream, "a", 1)
	r.now = begin + 4_000
	m = append(m, r.publish(stream, "a", 1)...)
	r.expired()
	r.now = begin + 9_999
	r.expired()
	r.now = begin + 10_000
	r.expired(1)
	r.expired(1) // reported until the message is dropped
	r.drop(1, model.CauseMaxAge, m[0])
	r.expired()
	r.deadline(begin + 14_000)
	r.ack(1, m[1])
	r.now = begin + 14_000
	r.expired() // subscription 1 has no backlog and is parked
	r.deadline(begin + 20_000)
	r.now = begin + 25_000
	r.ack(2, m[0], m[1])
	r.expired()
	if at, ok := r.Expiries.Next(); ok {
		t.Errorf("got deadline %d, but no cursor has a backlog", at)
	}
	// The next message wakes both.
	r.publish(stream, "a", 1)
	r.deadline(begin + 35_000)
	r.now = begin + 35_000
	r.expired(1)
	// Shorter and longer limits.
	r.mustApply(Command{SetLimits: []SetLimits{{Sub: 1, Limits: model.Limits{MaxAgeMS: 3_600_000}},
		{Sub: 2, Limits: model.Limits{MaxAgeMS: 1000}},
		{Sub: 3, Limits: model.Limits{MaxAgeMS: 1000}}}})
	r.expired(2, 3)
	r.restart()
	r.expired(2, 3)
	r.mustApply(Command{SetLimits: []SetLimits{{Sub: 2}, {Sub: 3}}})
	r.deadline(begin + 25_000 + time.Hour.Milliseconds())
	r.mustApply(Command{DeleteCursor: []uint64{1}})
	if at, ok := r.Expiries.Next(); ok {
		t.Errorf("got deadline %d, but no cursor has a max-age", at)
	}
}

func TestParkedCursorsCanBeDeletedAndChanged(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	for sub := uint64(1); sub <= 4; sub++ {
		r.createCursor(sub, "a", model.Limits{MaxAgeMS: 1000})
	}
	r.now += 5_000
	r.expired()
	if n := len(r.feeds[Unfiltered("a")].parked[ruleMaxAge].cursors); n != 4 {
		t.Fatalf("%d parked, want 4", n)
	}
	r.mustApply(Command{DeleteCursor: []uint64{2}, SetLimits: []SetLimits{{Sub: 3, Limits: model.Limits{MaxAgeMS: 2000}}, {Sub: 4}}})
	r.publish(stream, "a", 1)
	r.deadline(r.now + 1_000)
	r.now += 1_000
	r.expired(1)
	r.now += 1_000
	r.expired(1, 3)
	// Deleting a feed removes its parked cursors.
	r.mustApply(Command{DeleteCursor: []uint64{1, 3, 4}})
	if _, ok := r.Expiries.Next(); ok {
		t.Error("got a deadline for deleted cursors")
	}
}

func TestProjectionMatchesApply(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	r.createCursor(2, "b", model.Limits{})
	r.publish(stream, "a", 1, 2)
	last, _ := r.Stream(stream)
	c := Command{CreateCursor: []CreateCursor{{Sub: 3, Address: "c"}, {Sub: 2, Address: "x"}, {Sub: 4, Address: "d"}},
		DeleteCursor: []uint64{2, 4, 99}}
	f := r.NewProjection()
	for _, x := range c.CreateCursor {
		f.CreateCursor(x.Sub, x.view())
	}
	for _, sub := range c.DeleteCursor {
		f.DeleteCursor(sub)
	}
	type projected struct {
		at Position
		ok bool
	}
	var want []projected
	for i, address := range []string{"a", "b", "c", "a", "d", "c", "x", "none"} {
		p := StreamPublish{Stream: stream, Number: last.Last + 1 + uint64(i), Address: address, Payload: make([]byte, 10*i)}
		at, ok := f.Append(Unfiltered(p.Address), len(p.Payload))
		want = append(want, projected{at, ok})
		c.Publish = append(c.Publish, p)
	}
	for i, got := range r.mustApply(c).Publish {
		if (got.Status == StatusStored) != want[i].ok || got.At != want[i].at {
			t.Errorf("publish %d to %s: got %+v, projected %+v", i, c.Publish[i].Address, got, want[i])
		}
	}
	for _, address := range []string{"a", "b", "c", "d", "x"} {
		at, ok := f.Head(Unfiltered(address))
		if feed, found := r.FindFeed(Unfiltered(address)); found != ok || (found && feed.Head != at) {
			t.Errorf("feed %s: got %+v %v, projected %+v %v", address, feed, found, at, ok)
		}
	}
}

// A command can evict the messages that its own publishes push over a limit, including those publishes.
func TestCommandCanEvictItsOwnPublishes(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{MaxMessages: 2})
	r.createCursor(2, "a", model.Limits{})
	m := r.publish(stream, "a", 1, 1)
	f := r.NewProjection()
	c := Command{}
	for n := uint64(3); n <= 6; n++ {
		at, _ := f.Append(Unfiltered("a"), 5)
		m = append(m, SingleRange(at.Seq, at.Totals, 5))
		c.Publish = append(c.Publish, StreamPublish{Stream: stream, Number: n, Address: "a", Payload: make([]byte, 5)})
	}
	at, _ := f.Head(Unfiltered("a"))
	if got := r.Overflowing(r.feedID("a"), at.Totals); !slices.Equal(got, []uint64{1}) {
		t.Fatalf("overflowing %v", got)
	}
	c.Evict = []Drop{{Sub: 1, Cause: model.CauseMaxMessages, Ranges: []Range{over(m[0], m[3])}}}
	r.mustApply(c)
	if got := r.pending(1, 0); !slices.Equal(got, seqs(m[4:]...)) {
		t.Errorf("pending %v, want %v", got, seqs(m[4:]...))
	}
	if got := r.pending(2, 0); len(got) != 6 {
		t.Errorf("pending %v, want all six", got)
	}
	if g := r.cursor(1).Gap; g.Messages != 4 || len(g.Ranges) != 1 {
		t.Errorf("gap %+v", g)
	}
	r.checkRestore()
}

// An eviction with wrongly projected totals is a fault, because it would corrupt the cursor permanently.
func TestWrongProjectionIsFault(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	r.createCursor(2, "b", model.Limits{})
	m := r.publish(stream, "a", 1, 1)
	c := Command{Publish: []StreamPublish{
		{Stream: stream, Number: 3, Address: "a", Payload: make([]byte, 5)},
		{Stream: stream, Number: 4, Address: "b", Payload: make([]byte, 5)},
		{Stream: stream, Number: 5, Address: "a", Payload: make([]byte, 5)},
		{Stream: stream, Number: 6, Address: "a", Payload: make([]byte, 5)},
	}}
	f := r.NewProjection()
	for _, p := range c.Publish {
		at, _ := f.Append(Unfiltered(p.Address), len(p.Payload))
		m = append(m, SingleRange(at.Seq, at.Totals, len(p.Payload)))
	}
	change := func(x Range, d uint64) Range {
		x.Before.Bytes += d
		x.After.Bytes += d
		return x
	}
	c.Evict = []Drop{
		{Sub: 1, Cause: model.CauseMaxMessages, Ranges: []Range{change(over(m[2], m[4]), 1)}},
		{Sub: 1, Cause: model.CauseMaxMessages,
			Ranges: []Range{{From: m[3].From, Through: m[4].From, Before: m[1].After, After: m[4].After}}},
		{Sub: 1, Cause: model.CauseMaxMessages,
			Ranges: []Range{{From: m[0].From, Through: m[5].From, Before: m[0].Before, After: m[4].After}}},
		{Sub: 1, Cause: model.CauseMaxMessages, Ranges: []Range{over(m[0], m[4])}},
	}
	if got := r.do(c).Faults; len(got) != 3 || got[2].Item != 2 {
		t.Errorf("faults %+v, want one for each of the first three", got)
	}
	if got := r.pending(1, 0); !slices.Equal(got, seqs(m[5])) {
		t.Errorf("pending %v", got)
	}
}
