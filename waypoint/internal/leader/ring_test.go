package leader

import (
	"testing"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

func TestRingAgainstSlice(t *testing.T) {
	rnd := testenv.Rand(2)
	var q ring[int]
	var want []int
	for i := range 20_000 {
		// Alternate between phases of growing and shrinking.
		if up := i/2000%2 == 0; rnd.IntN(10) < 3 != up || len(want) == 0 {
			q.push(i)
			want = append(want, i)
		} else {
			if got := q.pop(); got != want[0] {
				t.Fatalf("popped %d, want %d", got, want[0])
			}
			want = want[1:]
		}
		if q.len() != len(want) || len(q.buf) > max(minRingSize, 4*len(want)) {
			t.Fatalf("got length %d, want %d, with a buffer of %d", q.len(), len(want), len(q.buf))
		}
		if len(want) > 0 {
			at := rnd.IntN(len(want))
			if *q.at(at) != want[at] || q.search(func(v *int) bool { return *v >= want[at] }) != at {
				t.Fatalf("at(%d) = %d, want %d", at, *q.at(at), want[at])
			}
		}
	}
	if q.search(func(*int) bool { return false }) != q.len() {
		t.Fatal("found an element that was never added")
	}
}
