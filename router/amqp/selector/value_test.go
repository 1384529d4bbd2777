package selector

import (
	"math"
	"math/rand/v2"
	"testing"
)

func TestRemainderEqualsMod(t *testing.T) {
	numbers := []float64{0, 1, -1, 2.5, math.MaxFloat64, math.SmallestNonzeroFloat64, 3e-310, math.Inf(1), math.Inf(-1), math.NaN()}
	rng := rand.New(rand.NewPCG(1, 2))
	for range 30 {
		numbers = append(numbers, math.Float64frombits(rng.Uint64()), 100*rng.NormFloat64())
	}
	for _, x := range numbers {
		for _, y := range numbers {
			got, want := remainder(x, y), math.Mod(x, y)
			bothNaN := math.IsNaN(got) && math.IsNaN(want)
			if got != want && !bothNaN {
				t.Errorf("%v %% %v = %v, want %v", x, y, got, want)
			}
		}
	}
}

func TestRemainderIsCharged(t *testing.T) {
	if extra := CostOf("a % b = 0").Weight - CostOf("a / b = 0").Weight; extra != int(remainderWork) {
		t.Errorf("%% weighs %d more than /, want %d", extra, remainderWork)
	}
}

// BenchmarkRemainder measures the worst case, for remainderWork.
func BenchmarkRemainder(b *testing.B) {
	for b.Loop() {
		remainder(math.MaxFloat64, 3e-310)
	}
}
