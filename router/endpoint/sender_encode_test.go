package endpoint

import (
	"bytes"
	"testing"
	"testing/synctest"

	"github.com/posthouse/posthouse/router/amqp"
)

// Deliveries that Send encodes keep their order among queued ones, and stay within the session window.
func TestEncodedDeliveriesKeepOrderAndWindow(t *testing.T) {
	runScript(t, Config{}, false, &recorder{}, func(peer *testPeer) {
		s := peer.blockedSender(100)
		var b Batch
		var id uint32
		for _, round := range []struct {
			sizes          []int
			window, queued int
		}{
			{[]int{1, 2, maxEncodedPayload + 1, 3}, 4, 2},
			{[]int{4, 5, 6}, 2, 1},
		} {
			peer.window(id, uint32(round.window))
			synctest.Wait()
			for _, size := range round.sizes {
				if _, err := s.Send(&Outgoing{Tail: make([]byte, size), Settled: true}, &b); err != nil {
					t.Fatal(err)
				}
			}
			if n, _ := s.Queued(); n != round.queued {
				t.Errorf("%d deliveries are queued, want %d", n, round.queued)
			}
			b.Flush()
			for _, size := range round.sizes[:round.window] {
				peer.want(0, &amqp.Transfer{DeliveryID: some(id), DeliveryTag: []byte{0, 0, 0, byte(id)},
					MessageFormat: some(0), Settled: amqp.Some(true)}, make([]byte, size)...)
				id++
			}
			peer.wantIdle()
		}
	})
}

// The frames that Send encodes for a peer that does not read are bounded and charged. runScript checks their release.
func TestG07EncodedFramesAreBounded(t *testing.T) {
	budget := NewBudget(1 << 40)
	runScript(t, Config{IdleTimeout: -1, Budget: budget}, false, &recorder{}, func(peer *testPeer) {
		s := peer.sender()
		peer.write(0, credits(0, 0, 1<<20))
		synctest.Wait()
		peer.pauseReading()
		payload := bytes.Repeat([]byte{1}, 100)
		for n, _ := s.Queued(); n == 0; n, _ = s.Queued() {
			before := budget.Used()
			if _, err := s.Send(&Outgoing{Tail: payload, Settled: true}, nil); err != nil {
				t.Fatal(err)
			}
			synctest.Wait()
			if n, _ := s.Queued(); n > 0 && (before < maxWriteBuffered || before > 2*maxWriteBuffered) {
				t.Errorf("%d bytes were charged when Send began to queue", before)
			}
		}
	})
}
