package raft

import (
	"testing"
	"time"
)

// Under steady load, the required index lags the commit index by the allowed time.
func TestRequiredIndexLagsTheCommitIndexByTheAllowedTime(t *testing.T) {
	p := commitHistory{lag: 600 * time.Millisecond}
	start := time.Now()
	for ms := 0; ms < 5000; ms += 50 {
		now, commit := start.Add(time.Duration(ms)*time.Millisecond), uint64(1000+5*ms) // 5000 entries per second
		minIndex := p.minIndex(now, commit)
		if ms >= 600 && (minIndex > commit-5*600 || minIndex < commit-5*800) {
			t.Fatalf("after %d ms: minIndex = %d with commit index %d", ms, minIndex, commit)
		}
		if ms < 600 && minIndex != commit {
			t.Fatalf("after %d ms: minIndex = %d, want the commit index", ms, minIndex)
		}
		if len(p.samples) > 12 {
			t.Fatalf("%d samples retained", len(p.samples))
		}
	}
}
