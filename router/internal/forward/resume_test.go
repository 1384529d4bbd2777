package forward

import (
	"fmt"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/internal/wire"
)

// However many publishers are lost with however many messages, what is remembered of them has its bounds.
func TestG07DeparturesAreBounded(t *testing.T) {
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
		t.Errorf("%d bytes are counted, %d are taken", used, a.bytes)
	}
	if n := len(a.order); n > 2000 {
		t.Errorf("%d places are kept in the order", n)
	}
	a.expire(time.Now().Add(resumeTTL))
	if used := f.Budget.Used(); used != 0 || len(a.all)+len(a.order)+a.tombstones != 0 {
		t.Errorf("%d bytes, %d containers and %d links are left", used, len(a.all), len(a.order))
	}
}
