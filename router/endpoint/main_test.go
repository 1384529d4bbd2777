package endpoint

import (
	"testing"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// checkLeaks verifies, after all cleanups registered later, that the test leaked no goroutine and left b empty. It
// cannot be used in parallel tests.
func checkLeaks(t testing.TB, b *Budget) {
	before := goleak.IgnoreCurrent()
	t.Cleanup(func() {
		goleak.VerifyNone(t, before)
		if b.Used() != 0 {
			t.Errorf("%d bytes are left in the budget", b.Used())
		}
	})
}
