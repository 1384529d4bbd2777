package publisher

import (
	"testing"
	"time"
)

// Each step's result is the amount of credit that the link gets back.
func TestWindowShare(t *testing.T) {
	at := func(s float64) time.Time {
		return time.Unix(1000, 0).Add(time.Duration(s * float64(stuckTimeout)))
	}
	var s windowShare
	take := func(n int, now float64) (taken int) {
		for range n {
			if s.take(5, at(now)) {
				taken++
			}
		}
		return taken
	}
	answered := func(n int, now float64) (refunded int) {
		for range n {
			if s.finish(at(now)) {
				refunded++
			}
		}
		return refunded
	}
	for i, step := range []struct{ got, want int }{
		{take(20, 0), 20},
		{s.refundIfStuck(5, at(0.9)), 0}, // not stuck for long enough
		{answered(2, 0.95), 2},
		{s.refundIfStuck(5, at(1.9)), 0}, // an outcome restarted the timer
		{s.refundIfStuck(5, at(2)), 13},  // all but a quarter of the window
		{s.refundIfStuck(5, at(3)), 0},   // refunded only once
		{take(1, 3), 0},
		{answered(1, 3.5), 0}, // its credit was already refunded
		{take(1, 3.6), 0},     // still over its share
		{answered(12, 3.7), 0},
		{take(3, 3.8), 3}, // back within its quarter, and making progress
		{s.refundIfStuck(5, at(5)), 3},
		{answered(8, 5.1), 5},
		{s.refundIfStuck(5, at(9)), 0}, // nothing is outstanding
		{take(5, 9), 5},
		{s.refundIfStuck(5, at(10)), 0}, // a quarter may stay outstanding indefinitely
		{take(1, 10), 0},
	} {
		if step.got != step.want {
			t.Errorf("step %d: got %d, want %d", i, step.got, step.want)
		}
	}
}
