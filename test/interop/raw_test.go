//go:build external

package interop

import (
	"context"
	"net"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/test/harness/cluster"
)

// rawReceiver accepts every message and passes on its bytes without decoding them.
type rawReceiver struct {
	endpoint.BaseHandler
	attach   amqp.Attach
	attached chan struct{}
	payloads chan []byte
}

// receiveRaw connects to n and attaches a rawReceiver.
func receiveRaw(t *testing.T, n *cluster.Node, container, link string, source amqp.Source) *rawReceiver {
	t.Helper()
	socket, err := net.Dial("tcp", n.AMQP)
	if err != nil {
		t.Fatal(err)
	}
	r := &rawReceiver{attach: amqp.Attach{Name: link, Source: &source, Target: &amqp.Target{}},
		attached: make(chan struct{}), payloads: make(chan []byte, 1<<10)}
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- endpoint.Client(socket, endpoint.Config{ContainerID: container}, r).Run(ctx) }()
	t.Cleanup(func() {
		cancel()
		<-ended
	})
	select {
	case <-r.attached:
	case err := <-ended:
		ended <- err
		t.Fatalf("raw receiver: connection ended: %v", err)
	case <-time.After(timeout):
		t.Fatal("raw receiver: timed out attaching")
	}
	return r
}

func (r *rawReceiver) Opened(c *endpoint.Conn, _ *amqp.Open) {
	session, err := c.Begin()
	if err == nil {
		_, err = session.NewReceiver(r.attach, 100, nil)
	}
	if err != nil {
		c.Close(amqp.Errorf(amqp.ErrCondInternalError, "%v", err))
	}
}

func (r *rawReceiver) Attached(endpoint.Link) { close(r.attached) }

func (r *rawReceiver) Detached(l endpoint.Link, _ endpoint.Detached) { l.Conn().Abort() }

func (r *rawReceiver) Delivered(l *endpoint.Receiver, d *endpoint.Delivery) {
	r.payloads <- append([]byte(nil), d.Message.Bytes()...)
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
