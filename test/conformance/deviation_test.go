//go:build e2e

package conformance

import (
	"fmt"
	"runtime"
	"strings"
	"testing"
)

// deviation runs a check that Posthouse deliberately fails; see "Interpretations and deviations" in package endpoint.
// Against Posthouse, the check must fail with a message that contains symptom, so that a fixed deviation is noticed.
// Against a foreign target it runs as a normal check.
func deviation(t *testing.T, reason, symptom string, check func(t testing.TB)) {
	t.Helper()
	if foreign() {
		check(t)
		return
	}
	x := &failureRecorder{TB: t}
	done := make(chan struct{})
	go func() {
		defer close(done)
		check(x)
	}()
	<-done
	if x.failure == "" {
		t.Fatalf("the check passed, but is listed as a deviation: %s", reason)
	}
	if !strings.Contains(x.failure, symptom) {
		t.Fatalf("the check failed without the symptom %q: %s", symptom, x.failure)
	}
	t.Logf("known deviation: %s\n(%s)", reason, x.failure)
}

// failureRecorder is a testing.TB that records a failure instead of reporting it.
type failureRecorder struct {
	testing.TB
	failure string
}

func (x *failureRecorder) fail(failure string) {
	x.failure = failure
	runtime.Goexit()
}

func (x *failureRecorder) Fatal(args ...any)                 { x.fail(fmt.Sprint(args...)) }
func (x *failureRecorder) Fatalf(format string, args ...any) { x.fail(fmt.Sprintf(format, args...)) }
func (x *failureRecorder) Error(args ...any)                 { x.fail(fmt.Sprint(args...)) }
func (x *failureRecorder) Errorf(format string, args ...any) { x.fail(fmt.Sprintf(format, args...)) }
func (x *failureRecorder) FailNow()                          { x.fail("failed") }
func (x *failureRecorder) Failed() bool                      { return x.failure != "" }
