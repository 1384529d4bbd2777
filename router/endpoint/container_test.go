package endpoint

import (
	"fmt"
	"maps"
	"runtime"
	"slices"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// TestIDTable compares idTable with a map, using ids that wrap around and ranges of all sizes.
func TestIDTable(t *testing.T) {
	rng := testenv.Rand(2)
	var table idTable[uint32]
	model := map[uint32]*uint32{}
	base := ^uint32(0) - 3000
	next := base
	for range 40_000 {
		switch rng.IntN(10) {
		case 0, 1, 2, 3:
			v := new(uint32)
			*v = next
			table.put(next, v)
			model[next] = v
			next += 1 + uint32(rng.IntN(3))*uint32(rng.IntN(200))
		case 4, 5, 6, 7:
			for id := range model {
				table.remove(id)
				delete(model, id)
				break
			}
			table.remove(next + 77)
		case 8:
			if len(model) > 2000 {
				// Remove the oldest ids in one range, as a peer would settle them.
				first := base
				last := next - 500
				table.each(first, last, func(id uint32, v *uint32) {
					if model[id] != v || serialLess(last, id) {
						t.Fatalf("%d is not in the model", id)
					}
					table.remove(id)
					delete(model, id)
				})
			}
		default:
			first := base + uint32(rng.Int32N(1<<20))
			last := first + uint32(rng.Uint64N(1<<uint(rng.IntN(31))))
			var got []uint32
			table.each(first, last, func(id uint32, v *uint32) { got = append(got, id) })
			want := slices.Collect(maps.Keys(model))
			want = slices.DeleteFunc(want, func(id uint32) bool { return id-first > last-first })
			slices.SortFunc(want, func(a, b uint32) int { return int(int32(a - b)) })
			if !slices.Equal(got, want) {
				t.Fatalf("from %d to %d: got %d entries, want %d", first, last, len(got), len(want))
			}
		}
		if table.len() != len(model) {
			t.Fatalf("%d entries, want %d", table.len(), len(model))
		}
	}
	if len(table.pages) > len(model) {
		t.Errorf("%d pages for %d entries", len(table.pages), len(model))
	}
}

// The peer chooses delivery-ids, so sparse ones must not cost much more than consecutive ones.
func TestSparseIDsCostLittle(t *testing.T) {
	const n = 5000
	v := new(uint32)
	for _, apart := range []uint32{1, 300, 1 << 16} {
		var before, after runtime.MemStats
		var table idTable[uint32]
		runtime.GC()
		runtime.ReadMemStats(&before)
		for i := range uint32(n) {
			table.put(i*apart, v)
		}
		runtime.GC()
		runtime.ReadMemStats(&after)
		if each := (int64(after.HeapAlloc) - int64(before.HeapAlloc)) / n; each > recordSize {
			t.Errorf("ids %d apart take %d bytes each", apart, each)
		}
		runtime.KeepAlive(&table)
	}
}

// TestDispositionRanges compares dispositionRanges with a map of the last disposition per id.
func TestDispositionRanges(t *testing.T) {
	type input struct {
		settled bool
		state   amqp.DeliveryState
	}
	errs := []*amqp.Error{amqp.Errorf("a", ""), amqp.Errorf("b", "")}
	states := []amqp.DeliveryState{
		amqp.Accepted{}, amqp.Accepted{}, amqp.Accepted{}, amqp.Released{}, nil,
		amqp.Rejected{Error: errs[0]}, amqp.Rejected{Error: errs[1]}, amqp.Modified{DeliveryFailed: true},
	}
	rng := testenv.Rand(4)
	for round := range 300 {
		var r dispositionRanges
		model := map[uint32]input{}
		base := ^uint32(0) - 20
		for range 200 {
			id := base + uint32(rng.IntN(60))
			s := input{rng.IntN(4) > 0, states[rng.IntN(len(states))]}
			r.add(id, s.settled, s.state)
			model[id] = s
			if rng.IntN(60) == 0 && !r.empty() {
				for id := r.front().first; ; id++ {
					delete(model, id)
					if id == r.front().last {
						break
					}
				}
				r.pop()
			}
		}
		got := map[uint32]input{}
		var previous *deliveryRange
		for !r.empty() {
			e := *r.front()
			r.pop()
			if e.last < e.first {
				t.Fatalf("round %d: range %d to %d wraps around", round, e.first, e.last)
			}
			if previous != nil && (!serialLess(previous.last, e.first) || previous.extendsTo(e.first, e.settled, e.state)) {
				t.Fatalf("round %d: %v and %v overlap, are out of order, or should be merged", round, *previous, e)
			}
			previous = &e
			for id := e.first; ; id++ {
				got[id] = input{e.settled, e.state}
				if id == e.last {
					break
				}
			}
		}
		if !maps.EqualFunc(got, model, func(a, b input) bool { return a.settled == b.settled && sameState(a.state, b.state) }) {
			t.Fatalf("round %d: got %v\nwant %v", round, got, model)
		}
	}
}

func TestFreeListTrimDropsUnusedEntries(t *testing.T) {
	var f freeList[int]
	for i := range 10 {
		if f.put(&i, 8) != (i < 8) {
			t.Errorf("put %d", i)
		}
	}
	want := func(n int) {
		t.Helper()
		if len(f.items) != n {
			t.Errorf("%d cached, want %d", len(f.items), n)
		}
	}
	f.trim(false) // all entries were added since the last trim
	want(8)
	for range 3 {
		f.put(f.get(), 8)
	}
	a, b := f.get(), f.get()
	f.put(a, 8)
	f.put(b, 8)
	f.trim(false)
	want(2)
	f.trim(false)
	want(0)
	if f.get() != nil {
		t.Error("get on an empty list is not nil")
	}
	f.put(a, 8)
	f.trim(true)
	want(0)
}

type testOwner struct{ released int }

func (l *testOwner) Release() { l.released++ }

func TestMessageHoldsItsMemoryUntilTheLastRelease(t *testing.T) {
	b := NewBudget(1000)
	m := NewMessage(make([]byte, 10, 20), b)
	if b.Used() != 20 {
		t.Errorf("got used %d", b.Used())
	}
	m.Retain()
	m.Release()
	if b.Used() != 20 {
		t.Errorf("got used %d", b.Used())
	}
	m.Release()
	if b.Used() != 0 {
		t.Errorf("got used %d", b.Used())
	}
	func() {
		defer func() {
			if recover() == nil {
				t.Error("an extra Release did not panic")
			}
		}()
		m.Release()
	}()
	l := new(testOwner)
	m = NewBorrowedMessage([]byte("lent"), l)
	m.Retain().Release()
	if string(m.Bytes()) != "lent" || l.released != 0 {
		t.Error("borrowed bytes were released early")
	}
	if m.Release(); l.released != 1 {
		t.Errorf("owner was released %d times, want 1", l.released)
	}
	for _, size := range []int{0, 1, 255, 256, 257, 1000, 70000, 1 << 20, 1<<20 + 1} {
		m := CopyMessage(make([]byte, size), nil)
		if len(m.Bytes()) != size || cap(m.buf) < size || cap(m.buf) > max(256, 2*size) {
			t.Errorf("%d bytes in %d", len(m.Bytes()), cap(m.buf))
		}
		if m.Release(); size > 1<<maxClass && m.buf != nil {
			t.Errorf("a released message retains its %d-byte buffer", size)
		}
	}
}

func TestListKeepsOrder(t *testing.T) {
	var l list[inDelivery, *inDelivery]
	var all []*inDelivery
	for i := range uint32(5) {
		d := &inDelivery{id: i}
		all = append(all, d)
		l.pushBack(d)
	}
	l.remove(all[2])
	l.remove(all[0])
	l.remove(all[4])
	var got []uint32
	for d := l.first; d != nil; d = d.next {
		got = append(got, d.id)
	}
	if fmt.Sprint(got) != "[1 3]" || l.last != all[3] {
		t.Errorf("got %v", got)
	}
	l.remove(all[1])
	l.remove(all[3])
	if l.first != nil || l.last != nil {
		t.Error("not empty")
	}
}
