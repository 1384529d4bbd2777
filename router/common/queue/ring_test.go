package queue

import (
	"testing"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

func TestRingBehavesLikeASlice(t *testing.T) {
	rnd := testenv.Rand(2)
	var q Ring[int]
	var want []int
	for i := range 20_000 {
		// Alternate between phases of growing and shrinking.
		if up := i/2000%2 == 0; rnd.IntN(10) < 3 != up || len(want) == 0 {
			q.Push(i)
			want = append(want, i)
		} else {
			if got := q.Pop(); got != want[0] {
				t.Fatalf("popped %d, want %d", got, want[0])
			}
			want = want[1:]
		}
		if q.Len() != len(want) || len(q.buf) > max(minRingSize, 4*len(want)) {
			t.Fatalf("got length %d, want %d, with a buffer of %d", q.Len(), len(want), len(q.buf))
		}
		if len(want) > 0 {
			at := rnd.IntN(len(want))
			if *q.At(at) != want[at] || q.Search(func(v *int) bool { return *v >= want[at] }) != at {
				t.Fatalf("at(%d) = %d, want %d", at, *q.At(at), want[at])
			}
		}
	}
	if q.Search(func(*int) bool { return false }) != q.Len() {
		t.Fatal("found an element that was never added")
	}
}
