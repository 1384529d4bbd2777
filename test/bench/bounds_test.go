package main

import (
	"testing"
	"time"
)

func TestCheckPauses(t *testing.T) {
	const s = time.Second
	for _, tc := range []struct {
		pauses []time.Duration
		bound  time.Duration
		fails  bool
	}{
		{[]time.Duration{s, 3 * s, 4 * s}, 3 * s, false},
		{[]time.Duration{s, 4 * s, 4 * s}, 3 * s, true},
		{[]time.Duration{s, s, 20 * s}, 3 * s, true},
		{[]time.Duration{20 * s}, 0, false},
	} {
		if err := checkPauses("publishing", tc.pauses, tc.bound); (err != nil) != tc.fails {
			t.Errorf("pauses %v, bound %v: got error %v, want failure %t", tc.pauses, tc.bound, err, tc.fails)
		}
	}
}

func TestCheckBytes(t *testing.T) {
	base := result{messages: 10, bytes: 1000}
	for bytes, fails := range map[float64]bool{1050: false, 1200: true, 0: true} {
		if err := checkBytes(result{messages: 10, bytes: bytes}, base, 1.1); (err != nil) != fails {
			t.Errorf("%v bytes against 1000: got error %v, want failure %t", bytes, err, fails)
		}
	}
}

func TestCheckCost(t *testing.T) {
	for n, fails := range map[int]bool{700: false, 600: true, 0: true} {
		if err := checkCost(result{messages: n, took: time.Second}, result{messages: 1000, took: time.Second}, 1.5); (err != nil) != fails {
			t.Errorf("%d messages against 1000: got error %v, want failure %t", n, err, fails)
		}
	}
}
