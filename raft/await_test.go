package raft

import (
	"testing"
	"time"
)

// await receives from ch, and fails the test after a timeout.
func await[T any](t testing.TB, what string, ch <-chan T) (v T) {
	t.Helper()
	select {
	case v = <-ch:
	case <-time.After(20 * time.Second):
		t.Fatalf("timed out waiting for %s", what)
	}
	return v
}
