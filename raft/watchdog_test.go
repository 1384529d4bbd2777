package raft

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/raft/internal/raftstore"
)

func TestOperationWithoutProgressIsStalledAndThenHung(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var idle, busy raftstore.Operation
		ops := []*raftstore.Operation{&idle, &busy}
		want := func(j health) {
			t.Helper()
			if got := assessHealth(ops, time.Second, 10*time.Second); got != j {
				t.Errorf("got health %d, want %d", got, j)
			}
		}
		time.Sleep(time.Hour)
		want(healthy)
		busy.Begin()
		time.Sleep(time.Second)
		want(healthy)
		time.Sleep(time.Millisecond)
		want(stalled)
		busy.Exempt(time.Second) // excused time still counts as a stall
		time.Sleep(9500 * time.Millisecond)
		want(stalled)
		time.Sleep(time.Second)
		want(hung)
		busy.End()
		want(healthy)
		busy.Exempt(time.Hour) // no effect while idle
		busy.Begin()
		for range 10 { // slow, but advancing
			time.Sleep(9 * time.Second)
			want(stalled)
			busy.Advance()
		}
		time.Sleep(11 * time.Second)
		want(hung)
		busy.Begin()
		time.Sleep(11 * time.Second)
		want(hung)
	})
}

// After the process was paused its disk writes look old, but the disk is not at fault.
func TestExemptTime(t *testing.T) {
	const stall = time.Second
	for _, tc := range []struct {
		name    string
		passed  time.Duration
		waiting bool
		want    time.Duration
	}{
		{"normal tick", 100 * time.Millisecond, false, 0},
		{"late tick on a busy machine", 900 * time.Millisecond, false, 0},
		{"no space", 100 * time.Millisecond, true, 100 * time.Millisecond},
		{"process was paused", time.Minute, false, time.Minute},
	} {
		if got := exemptTime(tc.passed, stall, tc.waiting); got != tc.want {
			t.Errorf("%s: %v, want %v", tc.name, got, tc.want)
		}
	}
}
