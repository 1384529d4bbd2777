package forward

import (
	"cmp"
	"testing"

	goamqp "github.com/Azure/go-amqp"
)

// Copies lost with a link to a peer count as dropped, since a publisher of pre-settled messages gets no other signal.
func TestClosedPeerQueueCountsDrops(t *testing.T) {
	f := newTestForwarder("a", fakeNetwork{})
	for _, node := range []string{"b", ""} {
		o := &SendQueue{fwd: f, Node: node}
		d := newOwnDelivery(noOrigin{}, nil, f.Budget)
		d.source.settled = true
		d.AddPending()
		o.pushLocked(waitingCopy{d: d})
		o.Close(nil)
		d.AddPending()
		o.offer(d, noPath, nil)
		d.Distributed(nil)
		if n := droppedCopies(t, f, dropNoPath); n != 2 {
			t.Errorf("got %v dropped copies after closing the queue to %q, want 2", n, node)
		}
	}
}

// A subscriber that settles nothing gets a bounded number of copies, and one more for each that it settles.
func TestG07UnsettledCopiesAreBounded(t *testing.T) {
	withClients(t, func(t *testing.T, f *Forwarder) {
		lazy := newReceiver(t, f, "news", goamqp.ReceiverOptions{Credit: 100_000})
		acceptAll(t, newReceiver(t, f, "news", goamqp.ReceiverOptions{Credit: 100_000}))
		s := newSender(t, f, "news", nil)
		// A step is smaller than the window, so no copy is dropped merely because the connection lags.
		const step = 64
		var first *goamqp.Message
		for sent := 0; sent < maxUnsettled; sent += step {
			publish(t, s, sent, sent+step)
			for range step {
				first = cmp.Or(first, receive(t, lazy))
			}
		}
		for sent := 0; sent < 500; sent += 50 {
			publish(t, s, sent, sent+50)
		}
		awaitIdle()
		if n := droppedCopies(t, f, dropWindow); n != 400 || lazy.Prefetched() != nil {
			t.Fatalf("%v of 500 further copies are dropped; want 400, and the others to wait", n)
		}
		if err := lazy.AcceptMessage(limited(t), first); err != nil {
			t.Fatal(err)
		}
		receive(t, lazy)
		if awaitIdle(); lazy.Prefetched() != nil {
			t.Error("settling one copy has let more than one through")
		}
	})
}
