package storage

import (
	"testing"
	"time"
)

// WaitTimeout is how long a test waits for an expected event.
const WaitTimeout = 20 * time.Second

// Await receives from ch, or fails the test with the description what after WaitTimeout.
func Await[T any](t testing.TB, what string, ch <-chan T) (v T) {
	t.Helper()
	select {
	case v = <-ch:
	case <-time.After(WaitTimeout):
		t.Fatalf("timed out waiting for: %s", what)
	}
	return v
}

// Until polls ok until it returns true, or fails the test after WaitTimeout.
func Until(t testing.TB, what string, ok func() bool) {
	t.Helper()
	for deadline := time.Now().Add(WaitTimeout); !ok(); time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("timed out waiting for: %s", what)
		}
	}
}
