package client

import (
	"net"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

// acceptAll returns a script that accepts every message, after it has passed the message's body to onMessage.
func acceptAll(onMessage func(body string)) script {
	return func(frame amqp.Frame) []byte {
		performative, payload, _ := amqp.DecodePerformative(frame.Body)
		switch p := performative.(type) {
		case *amqp.Attach:
			if p.Role == amqp.RoleSender {
				const plenty = 1 << 20
				zero := amqp.Some[uint32](0)
				flow := amqp.Flow{
					NextIncomingID: zero, IncomingWindow: plenty,
					Handle: amqp.Some(p.Handle), DeliveryCount: zero, LinkCredit: amqp.Some[uint32](plenty),
				}
				return amqp.AppendFrame(answer(frame, ignoreCredit), frame.Channel, &flow)
			}
		case *amqp.Transfer:
			m, _ := Decode(payload)
			onMessage(string(m.GetData()))
			id := int(p.DeliveryID.Value)
			return amqp.AppendFrame(nil, frame.Channel, settle(id, id, amqp.Accepted{}))
		}
		return answer(frame, ignoreCredit)
	}
}

func TestBusyPublisherSurvivesHundredsOfBrokenConnections(t *testing.T) {
	const breaks = 500
	var connections atomic.Int32
	var received sync.Map
	c := connectToServer(t, func(listener net.Listener) {
		for {
			nc, err := listener.Accept()
			if err != nil {
				return
			}
			number := connections.Add(1)
			untilBreak := 1 + number%20
			go serveScript(nc, acceptAll(func(body string) {
				received.Store(body, true)
				if untilBreak--; untilBreak == 0 && number <= breaks {
					nc.Close()
				}
			}))
		}
	})
	defer c.Close()
	p, err := c.NewPublisher(t.Context(), "orders", &PublisherOptions{Window: 100})
	if err != nil {
		t.Fatal(err)
	}
	sent := 0
	for ; connections.Load() <= breaks; sent++ {
		if _, err := p.PublishAsync(t.Context(), Message{Body: []byte(strconv.Itoa(sent))}); err != nil {
			t.Fatalf("on connection %d: %v", connections.Load(), err)
		}
	}
	if err := p.Flush(t.Context()); err != nil {
		t.Fatal(err)
	}
	for i := range sent {
		if _, ok := received.Load(strconv.Itoa(i)); !ok {
			t.Fatalf("message %d of %d was never received", i, sent)
		}
	}
}

func TestG11LinkBeyondMaxSessionsFailsAlone(t *testing.T) {
	const maxSessions = 3 // for the link to $quorum, a publisher and a consumer
	node := acceptAll(func(string) {})
	c := connectToScript(t, func(frame amqp.Frame) []byte {
		if code, _ := amqp.PerformativeCode(frame.Body); code == amqp.CodeOpen {
			return amqp.AppendFrame(nil, 0, &amqp.Open{ContainerID: "node", MaxFrameSize: maxFrameSize, ChannelMax: maxSessions - 1})
		}
		return node(frame)
	})
	defer c.Close()
	ctx := t.Context()
	p, err := c.NewPublisher(ctx, "orders", nil)
	if err != nil {
		t.Fatal(err)
	}
	for range 50 { // each consumer needs the session of the one that has just been closed
		consumer, err := c.Subscribe(ctx, Subscription{Address: "orders"})
		if err != nil {
			t.Fatal(err)
		}
		_, consumerErr := c.Subscribe(ctx, Subscription{Address: "orders"})
		_, publisherErr := c.NewPublisher(ctx, "orders", nil)
		for _, err := range []error{consumerErr, publisherErr} {
			if !IsTemporary(err) || !strings.Contains(err.Error(), "amqp.max-sessions") {
				t.Fatalf("got %v, want a temporary error that names the limit", err)
			}
		}
		if err := p.Publish(ctx, Message{}); err != nil {
			t.Fatal(err)
		}
		if err := consumer.Close(); err != nil {
			t.Fatal(err)
		}
	}
}
