//go:build external

package interop

import (
	"bytes"
	"context"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
	"github.com/posthouse/posthouse/test/harness/cluster"
)

// rawReceiver accepts every message and passes on its bytes without decoding them.
type rawReceiver struct{ payloads chan []byte }

// receiveRaw connects to n and attaches a rawReceiver.
func receiveRaw(t *testing.T, n *cluster.Node, container, link string, source amqp.Source) *rawReceiver {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), timeout)
	defer cancel()
	c, err := endpointtest.Dial(ctx, n.AMQP, endpoint.Config{ContainerID: container})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(c.Close)
	c.Timeout = timeout
	r := &rawReceiver{payloads: make(chan []byte, 1<<10)}
	attach := amqp.Attach{Name: link, Source: &source, Target: &amqp.Target{}}
	l, err := c.StartReceiver(attach, endpointtest.ReceiverOptions{Credit: 100, OnDelivery: r.accept})
	if err == nil {
		_, err = l.Attached(t.Context())
	}
	if err != nil {
		t.Fatalf("raw receiver: attach: %v", err)
	}
	return r
}

func (r *rawReceiver) accept(l *endpoint.Receiver, d *endpoint.Delivery) {
	r.payloads <- bytes.Clone(d.Message.Bytes())
	l.Settle(d.Ref, amqp.Accepted{}, nil)
	l.Grant(1, nil)
}

// next waits for a message and returns its sections.
func (r *rawReceiver) next(t *testing.T) *amqp.Sections {
	t.Helper()
	select {
	case p := <-r.payloads:
		s := &amqp.Sections{}
		if err := s.Scan(p); err != nil {
			t.Fatalf("raw receiver: invalid message: %v: %x", err, p)
		}
		return s
	case <-time.After(timeout):
		t.Fatal("raw receiver: timed out waiting for a message")
	}
	return nil
}
