package leader

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/posthouse/posthouse/test/testenv"
)

// Random operations on a deliveryTable, compared with a map after each step.
func TestDeliveryTableAgainstMap(t *testing.T) {
	for seed := range testenv.Seeds(40) {
		rnd := rand.New(rand.NewPCG(seed, 1))
		var f deliveryTable
		want := map[uint64]stage{}
		next := uint64(0)
		for range 3000 {
			switch k := rnd.IntN(10); {
			case k < 5:
				next += uint64(1 + rnd.IntN(3))
				f.add(delivery{seq: next, stage: stageSent})
				want[next] = stageSent
			case k == 5: // insert out of order, as reconciliation does
				seq := uint64(rnd.IntN(int(next) + 1))
				if _, there := want[seq]; there || seq == 0 {
					continue
				}
				f.add(delivery{seq: seq, stage: stageWaiting})
				want[seq] = stageWaiting
			case k < 9:
				for seq := range want {
					to := stage(rnd.IntN(int(stageParked + 1)))
					f.setStage(f.find(seq), to)
					if want[seq] = to; to == stageFree {
						delete(want, seq)
					}
					break
				}
			default:
				from := stage(1 + rnd.IntN(int(stageParked)))
				f.filter(func(it *delivery) bool { return it.stage != from })
				for seq, s := range want {
					if s == from {
						delete(want, seq)
					}
				}
			}
			compareTable(t, &f, want)
		}
	}
}

func compareTable(t *testing.T, f *deliveryTable, want map[uint64]stage) {
	t.Helper()
	var seqs []uint64
	var by [stageParked + 1]int
	firstWaiting := uint64(0)
	for seq, s := range want {
		seqs = append(seqs, seq)
		by[s]++
		if s == stageWaiting && (firstWaiting == 0 || seq < firstWaiting) {
			firstWaiting = seq
		}
		if it := f.find(seq); it == nil || it.stage != s {
			t.Fatalf("delivery %d: got %+v, want stage %d", seq, it, s)
		}
	}
	slices.Sort(seqs)
	var got []uint64
	f.each(func(it *delivery) { got = append(got, it.seq) })
	if !slices.Equal(got, seqs) {
		t.Fatalf("order: got %v, want %v", got, seqs)
	}
	if f.len() != len(want) {
		t.Fatalf("got length %d, want %d", f.len(), len(want))
	}
	for s := stageSent; s <= stageParked; s++ {
		if f.count(s) != by[s] {
			t.Fatalf("stage %d: got %d deliveries, want %d", s, f.count(s), by[s])
		}
	}
	if it := f.firstWaiting(); firstWaiting == 0 && it != nil || firstWaiting != 0 && (it == nil || it.seq != firstWaiting) {
		t.Fatalf("first waiting: got %+v, want %d", it, firstWaiting)
	}
	if f.find(1<<40) != nil || f.find(0) != nil {
		t.Fatal("found an element that was never added")
	}
}
