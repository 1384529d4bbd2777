package router

import (
	"net"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
)

// dialClient connects a client that can send any attach and any payload. It is closed with the test.
func dialClient(t *testing.T, r *Router) *endpointtest.Client {
	t.Helper()
	return dialEndpoint(t, r.cfg.Clients.Addr(), endpoint.Config{})
}

// dialEndpoint is like dialClient, for any listener.
func dialEndpoint(t *testing.T, to net.Addr, cfg endpoint.Config) *endpointtest.Client {
	t.Helper()
	nc, err := dialListener(background(t), to.String())
	if err != nil {
		t.Fatal(err)
	}
	c, err := endpointtest.New(background(t), nc, cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(c.Abort)
	return c
}

// rawSender attaches a link that sends any bytes as messages.
func rawSender(t *testing.T, c *endpointtest.Client, address string, mode amqp.SenderSettleMode) *endpointtest.Sender {
	t.Helper()
	s, err := c.AttachSender(background(t), amqp.Attach{SndSettleMode: mode, Source: &amqp.Source{}, Target: &amqp.Target{Address: address}})
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// sendRaw sends a payload as soon as the link has credit.
func sendRaw(t *testing.T, s *endpointtest.Sender, payload []byte) endpoint.SendRef {
	t.Helper()
	ref, err := s.Send(background(t), &endpoint.Outgoing{Tail: payload})
	if err != nil {
		t.Fatal(err)
	}
	return ref
}

// outcomeOf sends a payload, and waits for its outcome.
func outcomeOf(t *testing.T, s *endpointtest.Sender, payload []byte) amqp.DeliveryState {
	t.Helper()
	state, err := s.Transfer(background(t), endpoint.Outgoing{Tail: payload})
	if err != nil {
		t.Fatalf("no outcome: %v", err)
	}
	return state
}

func waitFor[T any](t *testing.T, c <-chan T, what string) (v T) {
	t.Helper()
	select {
	case v = <-c:
	case <-time.After(testTimeout):
		t.Fatalf("timed out waiting for %s", what)
	}
	return v
}

// manualStore passes the receipt of each publish to the test.
type manualStore struct {
	*fakeStore
	receipts chan store.Receipt
}

func newManualStore() *manualStore {
	s := &manualStore{&fakeStore{admission: store.Admission{Kind: store.Durable}}, make(chan store.Receipt, 100)}
	s.onPublish = func(p store.Publish) { s.receipts <- p.Receipt }
	return s
}

// attachResponse attaches a receiver, and returns the router's attach.
func attachResponse(t *testing.T, r *Router, a amqp.Attach) *amqp.Attach {
	t.Helper()
	l, err := dialClient(t, r).StartReceiver(a, endpointtest.ReceiverOptions{Credit: 1})
	if err != nil {
		t.Fatal(err)
	}
	response, err := l.Attached(background(t))
	if err != nil {
		t.Fatal(err)
	}
	return response
}
