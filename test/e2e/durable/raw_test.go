//go:build e2e

package durable

import (
	"context"
	"net"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/plainamqp"
)

// raw is a client for what go-amqp cannot send: null sources, non-closing detaches and default outcomes. Any error
// fails the test.
type raw struct {
	*endpointtest.Client
	t      *testing.T
	socket *stallConn
}

// rawLink is a receiving link of a raw client.
type rawLink struct {
	*endpointtest.Receiver
	t *testing.T
}

// dialRaw opens a connection and a session. It is closed with the test.
func dialRaw(t *testing.T, n *cluster.Node, container string) *raw {
	t.Helper()
	nc, err := net.Dial("tcp", n.AMQP)
	if err != nil {
		t.Fatal(err)
	}
	socket := newStallConn(nc)
	ctx, cancel := context.WithTimeout(t.Context(), actor.Timeout)
	defer cancel()
	c, err := endpointtest.New(ctx, socket, endpoint.Config{ContainerID: container, SASL: &endpoint.Credentials{}})
	if err != nil {
		t.Fatal(err)
	}
	c.Timeout = actor.Timeout
	t.Cleanup(func() {
		if socket.isStalled() {
			socket.Close() // it could not read the close response
		}
		c.Close()
	})
	return &raw{Client: c, t: t, socket: socket}
}

// acceptInTransaction accepts a message in a transaction of its own, and waits for the commit.
func (r *raw) acceptInTransaction(m *endpointtest.Message) {
	r.t.Helper()
	ctx, cancel := context.WithTimeout(r.t.Context(), actor.Timeout)
	defer cancel()
	if r.Coordinator == nil {
		if err := r.AttachCoordinator(ctx); err != nil {
			r.t.Fatal(err)
		}
	}
	txn, err := r.Declare(ctx)
	if err != nil {
		r.t.Fatal(err)
	}
	txn.Accept(m)
	if err := txn.Commit(ctx); err != nil {
		r.t.Fatal(err)
	}
}

// lookup attaches by name with a null source.
func (r *raw) lookup(name string) *rawLink {
	r.t.Helper()
	return r.attach(amqp.Attach{Name: name, Target: &amqp.Target{}}, 0)
}

// durable attaches to a durable subscription.
func (r *raw) durable(name, address string, credit uint32, change func(*amqp.Source)) *rawLink {
	r.t.Helper()
	source := &amqp.Source{Address: address, Durable: amqp.DurabilityUnsettledState, ExpiryPolicy: amqp.ExpireNever}
	if change != nil {
		change(source)
	}
	return r.attach(amqp.Attach{Name: name, Source: source, Target: &amqp.Target{}}, credit)
}

// named attaches to a durable subscription by name, or without durability if name is empty.
func (r *raw) named(name, address string, credit uint32) *rawLink {
	r.t.Helper()
	a := amqp.Attach{Name: "link " + name, Source: &amqp.Source{Address: address}, Target: &amqp.Target{}}
	if name != "" {
		a.Source.Durable, a.Source.ExpiryPolicy = amqp.DurabilityUnsettledState, amqp.ExpireNever
		a.Properties = map[amqp.Symbol]any{plainamqp.PropSubscription: name}
	}
	return r.attach(a, credit)
}

// attach does not wait for the response.
func (r *raw) attach(a amqp.Attach, credit uint32) *rawLink {
	r.t.Helper()
	l, err := r.StartReceiver(a, endpointtest.ReceiverOptions{Credit: credit})
	if err != nil {
		r.t.Fatal(err)
	}
	return &rawLink{Receiver: l, t: r.t}
}

// wantAttached waits for the attach response.
func (l *rawLink) wantAttached() *amqp.Attach {
	l.t.Helper()
	response, err := l.Attached(l.t.Context())
	if err != nil {
		l.t.Fatalf("not attached: %v", err)
	}
	return response
}

// wantRefused waits for a refusal with a condition.
func (l *rawLink) wantRefused(condition amqp.Symbol) {
	l.t.Helper()
	if response, err := l.Attached(l.t.Context()); err == nil {
		l.t.Fatalf("attached: %+v", response)
	}
	if d := l.wantDetached(); d.Err == nil || d.Err.Condition != condition || !d.Closed {
		l.t.Fatalf("refused with closed=%t, %v; want %s", d.Closed, d.Err, condition)
	}
}

// wantDetached waits until the link has ended.
func (l *rawLink) wantDetached() endpoint.Detached {
	l.t.Helper()
	d, err := l.Detached(l.t.Context())
	if err != nil {
		l.t.Fatalf("the link has not ended: %v", err)
	}
	return d
}

// wantDrained waits for the response to a drain.
func (l *rawLink) wantDrained() {
	l.t.Helper()
	if err := l.Drained(l.t.Context()); err != nil {
		l.t.Fatalf("no drain response: %v", err)
	}
}

// detach ends the link and waits for the response.
func (l *rawLink) detach(closed bool, reason *amqp.Error) {
	l.t.Helper()
	if !l.Link.Detach(closed, reason) {
		l.t.Fatal("the link is gone")
	}
	if d := l.wantDetached(); d.Err != nil || d.Closed != closed {
		l.t.Errorf("the detach response has closed=%t, %v", d.Closed, d.Err)
	}
}

// next waits for a message.
func (l *rawLink) next() *endpointtest.Message {
	l.t.Helper()
	m, err := l.Receive(l.t.Context())
	if err != nil {
		l.t.Fatalf("no message: %v", err)
	}
	return m
}

// take waits for messages and checks their ids.
func (l *rawLink) take(ids ...string) []*endpointtest.Message {
	l.t.Helper()
	var all []*endpointtest.Message
	for _, id := range ids {
		m := l.next()
		if m.Properties == nil || m.Properties.MessageID != id {
			l.t.Fatalf("got message %v, want %s", m.Properties, id)
		}
		all = append(all, m)
	}
	return all
}
