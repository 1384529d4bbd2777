package forward

import (
	"fmt"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/internal/wire"
)

// Saved outcomes stay bounded however many publishers disconnect.
func TestG07SavedOutcomesAreBounded(t *testing.T) {
	f := newTestForwarder("a", fakeNetwork{})
	a := &f.resume
	for i := range 10_000 {
		outcomes := map[string]*savedOutcome{}
		for j := range 10 {
			outcomes[fmt.Sprint(j)] = &savedOutcome{}
		}
		name := wire.DigestOf(fmt.Sprint(i % 5000))
		a.mu.Lock()
		a.saveLocked(wire.DigestOf("container"), name, mergeOutcomes(a.takeLocked(wire.DigestOf("container"), name), outcomes))
		a.mu.Unlock()
	}
	if used := f.Budget.Used(); used > 1<<20 || used < 1<<19 || used != a.bytes {
		t.Errorf("the budget has %d bytes and the table %d, want equal and at most 1 MiB", used, a.bytes)
	}
	if n := len(a.order); n > 2000 {
		t.Errorf("the expiry order has %d entries, want at most 2000", n)
	}
	a.expire(time.Now().Add(resumeTTL))
	if used := f.Budget.Used(); used != 0 || len(a.all)+len(a.order)+a.tombstones != 0 {
		t.Errorf("after expiry: %d bytes, %d containers and %d links, want none", used, len(a.all), len(a.order))
	}
}
