package testenv

import (
	"runtime"
	"testing"
)

type errorCounter struct {
	testing.TB
	errors int
}

func (c *errorCounter) Error(...any) { c.errors++ }

func TestLimitCostIsProportionalToTheInput(t *testing.T) {
	allocation := 2 * baseAllocation
	if RaceEnabled {
		allocation *= raceFactor
	}
	for size, want := range map[int]int{10: 1, 1 << 20: 0} {
		var counter errorCounter
		t.Run("", func(t *testing.T) {
			counter.TB = t
			LimitCost(&counter, size)
			runtime.KeepAlive(make([]byte, allocation))
		})
		if counter.errors != want {
			t.Errorf("an input of %d bytes: got %d errors, want %d", size, counter.errors, want)
		}
	}
}
