package router

import (
	"net"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// halfEdge never attaches the link that registers an edge. It declares interest in "news", and then attaches a publisher.
type halfEdge struct {
	endpoint.BaseHandler
	session *endpoint.Session
	sent    bool
	refused chan *amqp.Error
}

func (e *halfEdge) Opened(c *endpoint.Conn, _ *amqp.Open) {
	e.session, _ = c.Begin()
	e.session.NewReceiver(amqp.Attach{Name: wire.LinkDirect, Source: &amqp.Source{}, Target: &amqp.Target{}}, 10, nil)
	e.session.NewSender(amqp.Attach{Name: wire.LinkEdge, Source: &amqp.Source{}, Target: &amqp.Target{}}, nil)
}

func (e *halfEdge) Attached(endpoint.Link) {}

func (e *halfEdge) Credit(s *endpoint.Sender) {
	if !e.sent {
		e.sent = true
		s.Send(&endpoint.Outgoing{Tail: wire.EncodeControl(&wire.FromEdge{Interest: map[string]bool{"news": true}}), Settled: true}, nil)
		e.session.NewSender(amqp.Attach{Name: "publish", Source: &amqp.Source{}, Target: &amqp.Target{Address: "orders"}}, nil)
	}
}

func (e *halfEdge) Detached(_ endpoint.Link, d endpoint.Detached) { e.refused <- d.Err }

// An edge that is not registered would be unlisted and outlive its grant, so it can neither receive nor publish.
func TestG13UnregisteredEdgeCanDoNothing(t *testing.T) {
	r := start(t, plain)[0]
	nc, err := net.Dial("tcp", r.cfg.Nodes.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer nc.Close()
	nc.Write([]byte(wire.EdgePreface))
	local := &wire.Local{Node: "ghost", Cluster: "test", IdleTimeout: time.Minute, Budget: endpoint.NewBudget(1 << 24)}
	e := &halfEdge{refused: make(chan *amqp.Error, 3)}
	go endpoint.Client(nc, local.EdgeConfig(), e).Run(t.Context())
	select {
	case err := <-e.refused:
		if err == nil || err.Condition != amqp.ErrCondNotAllowed {
			t.Errorf("the publisher ended with %v, want amqp:not-allowed", err)
		}
	case <-background(t).Done():
		t.Fatal("the publisher was accepted")
	}
	if r.fwd.Table.Find("news") != nil {
		t.Error("the edge's interest was accepted")
	}
}
