package router

import (
	"context"
	"fmt"
	"testing"

	goamqp "github.com/Azure/go-amqp"
)

// publishAll sends n messages of size bytes, 50 at a time, and checks that all are accepted.
func publishAll(t *testing.T, s *goamqp.Sender, n, size int) {
	t.Helper()
	ctx := background(t)
	body := make([]byte, size)
	window := make(chan struct{}, 50)
	failed := make(chan error, n)
	for range n {
		window <- struct{}{}
		receipt, err := s.SendWithReceipt(ctx, goamqp.NewMessage(body), nil)
		if err != nil {
			t.Fatal(err)
		}
		go func() {
			state, err := receipt.Wait(ctx)
			if _, ok := state.(*goamqp.StateAccepted); !ok && err == nil {
				err = fmt.Errorf("%T", state)
			}
			failed <- err
			<-window
		}()
	}
	for range n {
		if err := <-failed; err != nil {
			t.Fatalf("not accepted: %v", err)
		}
	}
}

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
	simulate(t, func(t *testing.T) {
		small := func(c *Config) { c.Memory = 8 << 20 }
		routers := start(t, small, small)
		receiveWithoutSettling(t, receiver(t, routers[0], "news", 100_000))
		receiveWithoutSettling(t, receiver(t, routers[1], "news", 100_000))
		acceptAll(t, receiver(t, routers[0], "news", 100))
		reaches(t, routers[0], "news", 3)
		publishAll(t, sender(t, routers[0], "news", nil), 3000, 10_000)
		for _, r := range routers {
			eventually(t, "the payloads are released at "+r.cfg.Node, func() bool { return r.fwd.Budget.Used() < 2<<20 })
		}
	})
}

// A connection that receives its own publishes does not deadlock.
func TestG07LoopbackOnOneConnectionDoesNotDeadlock(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := start(t, func(c *Config) { c.Memory = 4 << 20 })[0]
		s := session(t, r)
		rcv, err := s.NewReceiver(background(t), "loop", &goamqp.ReceiverOptions{Credit: 500})
		if err != nil {
			t.Fatal(err)
		}
		snd, err := s.NewSender(background(t), "loop", nil)
		if err != nil {
			t.Fatal(err)
		}
		acceptAll(t, rcv)
		publishAll(t, snd, 1000, 50_000)
	})
}

// Subscribers share one payload even if the message has delivery annotations, which many routers add.
func TestDeliveryAnnotationsCostNoCopies(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := start(t, plain)[0]
		const subscribers, size = 20, 1 << 20
		for range subscribers {
			receiver(t, r, "news", -1) // no credit, so the copies stay queued
		}
		reaches(t, r, "news", subscribers)
		snd := sender(t, r, "news", &goamqp.SenderOptions{SettlementMode: goamqp.SenderSettleModeSettled.Ptr()})
		m := goamqp.NewMessage(make([]byte, size))
		m.DeliveryAnnotations = goamqp.Annotations{"x-opt-hop": "1"}
		if err := snd.Send(background(t), m, nil); err != nil {
			t.Fatal(err)
		}
		eventually(t, "the message is queued", func() bool { return r.fwd.Budget.Used() > size/2 })
		if used := r.fwd.Budget.Used(); used > 3*size {
			t.Errorf("%d bytes are used for one message of %d", used, size)
		}
	})
}
