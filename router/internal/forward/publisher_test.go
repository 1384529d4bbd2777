package forward

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/endpoint"
)

// A link's share of the window by what is done to it: the numbers are places that the link gets.
func TestShare(t *testing.T) {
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
	answered := func(n int, now float64) (locations int) {
		for range n {
			if s.finish(at(now)) {
				locations++
			}
		}
		return locations
	}
	for i, step := range []struct{ got, want int }{
		{take(20, 0), 20},
		{s.refundIfStuck(5, at(0.9)), 0}, // not for long enough
		{answered(2, 0.95), 2},
		{s.refundIfStuck(5, at(1.9)), 0}, // something was answered
		{s.refundIfStuck(5, at(2)), 13},  // all but a quarter
		{s.refundIfStuck(5, at(3)), 0},   // once
		{take(1, 3), 0},
		{answered(1, 3.5), 0}, // it had no place any more
		{take(1, 3.6), 0},     // and more have none
		{answered(12, 3.7), 0},
		{take(3, 3.8), 3}, // it is down to a quarter, and answers
		{s.refundIfStuck(5, at(5)), 3},
		{answered(8, 5.1), 5},
		{s.refundIfStuck(5, at(9)), 0}, // nothing is open
		{take(5, 9), 5},
		{s.refundIfStuck(5, at(10)), 0}, // a quarter may wait for ever
		{take(1, 10), 0},
	} {
		if step.got != step.want {
			t.Errorf("step %d: %d, want %d", i, step.got, step.want)
		}
	}
}

// What a publisher in mode second never settles takes its place for ever; what it settles first, or asks to be settled at once, does not.
func TestModeSecondUnsettled(t *testing.T) {
	for name, x := range map[string]struct{ second, early, free bool }{
		"to be settled last": {true, false, false}, "settled before": {true, true, true}, "to be settled at once": {false, false, true}, "and settled before": {false, true, true},
	} {
		p := &Publisher{awaiting: map[endpoint.DeliveryRef]bool{}, settledEarly: map[endpoint.DeliveryRef]struct{}{}}
		d := &Delivery{settleSecond: x.second}
		if x.early {
			p.clientSettled(d.ref, nil)
		}
		if p.awaitSettlement(d, true) != x.free || len(p.settledEarly) != 0 || (len(p.awaiting) == 0) != x.free {
			t.Errorf("%s: %d are waited for, and %d were settled before", name, len(p.awaiting), len(p.settledEarly))
		}
	}
}
