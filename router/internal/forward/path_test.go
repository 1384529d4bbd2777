package forward

import (
	"fmt"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/internal/mesh"
)

// While a mark waits for a link the table is free: who has the link may wait for a publisher, and that one for the table.
func TestTheTableIsFreeWhileAWayChanges(t *testing.T) {
	by := "b"
	a := newTestForwarder("a", fakeNetwork{spread: func(to []string) (next []mesh.Branch) {
		for _, node := range to {
			next = append(next, mesh.Branch{Router: by, Next: []mesh.Branch{{Router: node, Recipient: true}}})
		}
		return next
	}}).Table
	old := &SendQueue{Node: "b", closed: true}
	a.SetPeerQueue("b", old)
	a.SetPeerQueue("c", &SendQueue{Node: "c", closed: true})
	a.SetRemoteInterest("d", "news", 1)
	before := a.epoch
	by = "c"
	old.mu.Lock()
	over := make(chan struct{})
	go func() {
		defer close(over)
		a.Reroute()
	}()
	defer func() { <-over }()
	defer old.mu.Unlock()
	free := func() bool {
		if !a.mu.TryLock() {
			return false
		}
		defer a.mu.Unlock()
		return a.epoch > before
	}
	for deadline := time.Now().Add(time.Minute); !free(); time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatal("the table stays locked while the flush marker waits for a send queue")
		}
	}
}

// What a neighbour makes up takes no memory for long.
func TestMadeUpLabels(t *testing.T) {
	b := newTestForwarder("b", fakeNetwork{}).Table
	for i := range 100_000 {
		b.transit(fmt.Sprintf("a/x/1 b x%0100d / /", i))
	}
	n := 0
	b.transits.Load().all.Range(func(any, any) bool { n++; return true })
	if n > 50_000 {
		t.Errorf("%d labels are kept", n)
	}
	if x := b.transit("a/x/1 b nobody / /"); !x.local || x.unreachable != 1 {
		t.Errorf("%+v", x)
	}
}
