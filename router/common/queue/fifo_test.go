package queue

import (
	"slices"
	"testing"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

func TestFIFOBehavesLikeASlice(t *testing.T) {
	rng := testenv.Rand(6)
	var q FIFO[int]
	var want []int
	peak := 0
	for i := 1; i < 10_000; i++ {
		switch step := rng.IntN(100); {
		case step < 40 || len(want) == 0:
			q.Push(i)
			want = append(want, i)
		case step < 55:
			at := rng.IntN(len(want) + 1)
			q.Insert(at, i)
			want = slices.Insert(want, at, i)
		case step < 56:
			want = want[:rng.IntN(len(want))]
			q.Truncate(len(want))
		default:
			if got := q.Pop(); got != want[0] {
				t.Fatalf("popped %d, want %d", got, want[0])
			}
			want = want[1:]
		}
		if q.Len() != len(want) || !slices.Equal(q.All(), want) {
			t.Fatalf("got %v of length %d, want %v", q.All(), q.Len(), want)
		}
		peak = max(peak, len(want))
		if cap(q.items) > 4*peak {
			t.Fatalf("got capacity %d for at most %d elements", cap(q.items), peak)
		}
		unused := slices.Concat(q.items[:q.head], q.items[len(q.items):cap(q.items)])
		if slices.ContainsFunc(unused, func(v int) bool { return v != 0 }) {
			t.Fatalf("the array keeps removed elements: %v", unused)
		}
	}
}
