package raft

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestQuorumRange(t *testing.T) {
	for _, tc := range []struct {
		name               string
		clocks             []int64
		voters             int
		reached, notPassed int64
		ok                 bool
	}{
		{"one", []int64{100}, 1, 100, 100, true},
		{"one ahead", []int64{3700, 101, 100}, 3, 101, 101, true},
		{"one behind", []int64{1, 101, 100}, 3, 100, 100, true},
		{"one ahead, one unknown", []int64{3700, 100}, 3, 100, 3700, true},
		{"two unknown", []int64{102}, 3, 0, 0, false},
		{"four", []int64{4, 3, 2, 1}, 4, 2, 3, true},
		{"five", []int64{5, 4, 3, 2, 1}, 5, 3, 3, true},
		{"no voters", nil, 0, 0, 0, false},
	} {
		reached, notPassed, ok := quorumRange(tc.clocks, tc.voters)
		if reached != tc.reached || notPassed != tc.notPassed || ok != tc.ok {
			t.Errorf("%s: got %d, %d, %v; want %d, %d, %v", tc.name, reached, notPassed, ok, tc.reached, tc.notPassed, tc.ok)
		}
	}
}

// A replica that ran on while the quorum was down must not bring that time back into the group, which has recorded it
// as a jump.
func TestElapsedClockIgnoresOtherPositions(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var isolated, restarted elapsedClock
		isolated.applied(position{1, 1, 1000})
		time.Sleep(time.Hour)
		restarted.applied(position{2, 1, 2000})
		restarted.adopt(isolated.report())
		isolated.applied(position{2, 1, 2000})
		if a, b := isolated.now(), restarted.now(); a != 2000 || b != 2000 {
			t.Errorf("elapsed times are %d and %d, want 2000", a, b)
		}
	})
}
