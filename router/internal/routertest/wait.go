package routertest

import (
	"context"
	"testing"
	"time"
)

// Timeout bounds every wait. It is long because a busy machine with the race detector is many times slower.
const Timeout = 90 * time.Second

// Eventually waits until the condition holds, or fails after Timeout.
func Eventually(t testing.TB, what string, condition func() bool) {
	t.Helper()
	for deadline := time.Now().Add(Timeout); !condition(); time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("timed out waiting until %s", what)
		}
	}
}

// Background returns a context that ends with the test, or after Timeout.
func Background(t testing.TB) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), Timeout)
	t.Cleanup(cancel)
	return ctx
}

// WaitFor receives from c, or fails after Timeout.
func WaitFor[T any](t *testing.T, c <-chan T, what string) (v T) {
	t.Helper()
	select {
	case v = <-c:
	case <-time.After(Timeout):
		t.Fatalf("timed out waiting for %s", what)
	}
	return v
}
