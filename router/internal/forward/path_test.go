package forward

import (
	"fmt"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/internal/mesh"
)

// The table must be unlocked while a flush marker waits for a send queue. The queue's holder may be waiting for a
// publisher, which may be waiting for the table.
func TestTableIsUnlockedDuringPathChange(t *testing.T) {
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

// The cache of path labels stays bounded whatever a neighbor sends.
func TestLabelCacheIsBounded(t *testing.T) {
	b := newTestForwarder("b", fakeNetwork{}).Table
	for i := range 100_000 {
		b.transit(fmt.Sprintf("a/x/1 b x%0100d / /", i))
	}
	n := 0
	b.transits.Load().all.Range(func(any, any) bool { n++; return true })
	if n > 50_000 {
		t.Errorf("%d labels are cached, want at most 50000", n)
	}
	if x := b.transit("a/x/1 b nobody / /"); !x.local || x.unreachable != 1 {
		t.Errorf("%+v", x)
	}
}

// A publish with only local subscribers does not take the lock that guards paths. A mutex stops virtual time, so this test
// runs in real time.
func TestLocalCopiesSkipPathLock(t *testing.T) {
	f := newTestForwarder("a", fakeNetwork{})
	r, s := newReceiver(t, f, "news", goamqp.ReceiverOptions{Credit: 2}), newSender(t, f, "news", nil)
	f.Table.pathMu.Lock()
	defer f.Table.pathMu.Unlock()
	for _, settled := range []bool{true, false} { // with and without the shortcut of sendImmediately
		if err := s.Send(limited(t), goamqp.NewMessage([]byte("one")), &goamqp.SendOptions{Settled: settled}); err != nil {
			t.Fatal(err)
		}
		receive(t, r)
	}
}
