package router

import (
	"context"
	"net"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/store"
)

// rawPublisher publishes to "a" through package endpoint.
type rawPublisher struct {
	endpoint.BaseHandler
	t      *testing.T
	attach amqp.Attach
	link   chan *endpoint.Sender
	credit chan struct{}
}

func connectPublisher(t *testing.T, r *Router) *rawPublisher {
	t.Helper()
	nc, err := net.Dial("tcp", r.cfg.Clients.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	x := &rawPublisher{
		t: t, link: make(chan *endpoint.Sender, 1), credit: make(chan struct{}, 1),
		attach: amqp.Attach{Name: "road", SndSettleMode: amqp.SenderMixed, Source: &amqp.Source{}, Target: &amqp.Target{Address: "a"}},
	}
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		_ = endpoint.Client(nc, endpoint.Config{ContainerID: "traveller", CloseTimeout: time.Millisecond}, x).Run(ctx)
	}()
	t.Cleanup(func() { nc.Close(); cancel(); <-ended })
	return x
}

func (x *rawPublisher) Opened(c *endpoint.Conn, _ *amqp.Open) {
	if s, err := c.Begin(); err == nil {
		_, _ = s.NewSender(x.attach, nil)
	}
}

func (x *rawPublisher) Attached(l endpoint.Link) {
	x.link <- l.(*endpoint.Sender)
}

func (x *rawPublisher) Credit(*endpoint.Sender) {
	select {
	case x.credit <- struct{}{}:
	default:
	}
}

// attached waits for the link and its credit.
func (x *rawPublisher) attached() *endpoint.Sender {
	x.t.Helper()
	l := waitFor(x.t, x.link, "the link")
	waitFor(x.t, x.credit, "credit")
	return l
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

// sendWithCredit sends a message as soon as the link has credit.
func (x *rawPublisher) sendWithCredit(l *endpoint.Sender, body string) endpoint.SendRef {
	x.t.Helper()
	for l.Credit() == 0 {
		waitFor(x.t, x.credit, "credit")
	}
	ref, err := l.Send(&endpoint.Outgoing{Tail: payload(body)}, nil)
	if err != nil {
		x.t.Fatal(err)
	}
	return ref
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

// attachingReceiver attaches one link, and passes on the response.
type attachingReceiver struct {
	endpoint.BaseHandler
	attach   amqp.Attach
	response chan *amqp.Attach
}

func (x *attachingReceiver) Opened(c *endpoint.Conn, _ *amqp.Open) {
	if s, err := c.Begin(); err == nil {
		_, _ = s.NewReceiver(x.attach, 1, nil)
	}
}

func (x *attachingReceiver) Attached(l endpoint.Link) { x.response <- l.Remote() }

// attachResponse attaches a receiver, and returns the router's attach.
func attachResponse(t *testing.T, r *Router, a amqp.Attach) *amqp.Attach {
	t.Helper()
	socket, err := net.Dial("tcp", r.cfg.Clients.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	x := &attachingReceiver{attach: a, response: make(chan *amqp.Attach, 1)}
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		_ = endpoint.Client(socket, endpoint.Config{ContainerID: "reader"}, x).Run(ctx)
	}()
	t.Cleanup(func() { cancel(); <-ended })
	return waitFor(t, x.response, "the attach response")
}
