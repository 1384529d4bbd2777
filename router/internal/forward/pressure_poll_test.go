package forward

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/store"
)

func TestMemoryIsPolledFasterOnceIdlenessEnds(t *testing.T) {
	withClients(t, func(t *testing.T, f *Forwarder) {
		time.Sleep(time.Second + time.Millisecond) // just after a poll
		f.Budget.Charge(1)
		defer f.Budget.Release(1)
		time.Sleep(idleMemoryPollInterval)

		f.Budget.Charge(f.Budget.Limit())
		defer f.Budget.Release(f.Budget.Limit())
		time.Sleep(memoryPollInterval)
		if level := f.memory.Level(); level != store.PressureFull {
			t.Errorf("the level is %v, want full", level)
		}
	})
}
