package forward_test

import (
	"context"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// acceptAll accepts every message that r receives, until the test ends.
func acceptAll(t *testing.T, r *goamqp.Receiver) {
	t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	go func() {
		defer close(done)
		for {
			m, err := r.Receive(ctx, nil)
			if err != nil || r.AcceptMessage(ctx, m) != nil {
				return
			}
		}
	}()
	t.Cleanup(func() { cancel(); <-done })
}

// receiveWithoutSettling receives every message and settles none, until the test ends.
func receiveWithoutSettling(t *testing.T, r *goamqp.Receiver) {
	t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	go func() {
		defer close(done)
		for {
			if _, err := r.Receive(ctx, nil); err != nil {
				return
			}
		}
	}()
	t.Cleanup(func() { cancel(); <-done })
}

// A subscriber that receives everything and settles nothing pins no payloads, so it affects neither publishers nor
// other subscribers, on any node.
func TestG07UnsettledCopiesPinNoPayload(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		small := func(c *router.Config) { c.Memory = 8 << 20 }
		routers := Start(t, small, small)
		receiveWithoutSettling(t, Receiver(t, routers[0], "news", 100_000))
		receiveWithoutSettling(t, Receiver(t, routers[1], "news", 100_000))
		acceptAll(t, Receiver(t, routers[0], "news", 100))
		Reaches(t, routers[0], "news", 3)
		PublishAll(t, Sender(t, routers[0], "news", nil), 3000, 10_000)
		for _, r := range routers {
			Eventually(t, "the payloads are released at "+r.Config.Node, func() bool { return r.Forwarder.Budget.Used() < 2<<20 })
		}
	})
}

// A connection that receives its own publishes does not deadlock.
func TestG07LoopbackOnOneConnectionDoesNotDeadlock(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, func(c *router.Config) { c.Memory = 4 << 20 })[0]
		s := Session(t, r)
		rcv, err := s.NewReceiver(Background(t), "loop", &goamqp.ReceiverOptions{Credit: 500})
		if err != nil {
			t.Fatal(err)
		}
		snd, err := s.NewSender(Background(t), "loop", nil)
		if err != nil {
			t.Fatal(err)
		}
		acceptAll(t, rcv)
		PublishAll(t, snd, 1000, 50_000)
	})
}

// Subscribers share one payload even if the message has delivery annotations, which many routers add.
func TestDeliveryAnnotationsCostNoCopies(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, Plain)[0]
		const subscribers, size = 20, 1 << 20
		for range subscribers {
			Receiver(t, r, "news", -1) // no credit, so the copies stay queued
		}
		Reaches(t, r, "news", subscribers)
		snd := Sender(t, r, "news", &goamqp.SenderOptions{SettlementMode: goamqp.SenderSettleModeSettled.Ptr()})
		m := goamqp.NewMessage(make([]byte, size))
		m.DeliveryAnnotations = goamqp.Annotations{"x-opt-hop": "1"}
		if err := snd.Send(Background(t), m, nil); err != nil {
			t.Fatal(err)
		}
		Eventually(t, "the message is queued", func() bool { return r.Forwarder.Budget.Used() > size/2 })
		if used := r.Forwarder.Budget.Used(); used > 3*size {
			t.Errorf("%d bytes are used for one message of %d", used, size)
		}
	})
}
