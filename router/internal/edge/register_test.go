package edge_test

import (
	"errors"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
	. "github.com/posthouse/posthouse/router/internal/routertest"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// An edge that is not registered would be unlisted and outlive its grant, so it can neither receive nor publish.
func TestG13UnregisteredEdgeCanDoNothing(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, Plain)[0]
		ctx := Background(t)
		edge := dialAsEdge(t, r)

		// The edge declares its interest, but never attaches the link that would register it.
		direct := amqp.Attach{Name: wire.LinkDirect, Source: &amqp.Source{}, Target: &amqp.Target{}}
		if _, err := edge.StartReceiver(direct, endpointtest.ReceiverOptions{Credit: 10}); err != nil {
			t.Fatal(err)
		}
		control, err := edge.AttachSender(ctx, amqp.Attach{Name: wire.LinkEdge, Source: &amqp.Source{}, Target: &amqp.Target{}})
		if err != nil {
			t.Fatal(err)
		}
		interest := wire.EncodeControl(&wire.FromEdge{Interest: map[string]bool{"news": true}})
		if _, err := control.Send(ctx, &endpoint.Outgoing{Tail: interest, Settled: true}); err != nil {
			t.Fatal(err)
		}

		_, err = edge.Sender(ctx, "orders")
		if err == nil {
			t.Fatal("the publisher was accepted")
		}
		if refusal, ok := errors.AsType[*amqp.Error](err); !ok || refusal.Condition != amqp.ErrCondNotAllowed {
			t.Errorf("the publisher ended with %v, want amqp:not-allowed", err)
		}
		if r.Forwarder.Table.Find("news") != nil {
			t.Error("the edge's interest was accepted")
		}
	})
}

func dialAsEdge(t *testing.T, r *Router) *endpointtest.Client {
	t.Helper()
	nc, err := DialPort(t, r.Config.Nodes)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { nc.Close() })
	nc.Write([]byte(wire.EdgePreface))
	local := &wire.Local{Node: "ghost", Cluster: "test", IdleTimeout: time.Minute, Budget: endpoint.NewBudget(1 << 24)}
	edge, err := endpointtest.New(Background(t), nc, local.EdgeConfig())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(edge.Abort)
	return edge
}

// Otherwise an edge could send an outcome for a copy that the router has forgotten.
func TestG15EdgeCannotChooseHowItsCopiesAreSettled(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		edge := dialAsEdge(t, Start(t, Plain)[0])
		direct := amqp.Attach{Name: wire.LinkDirect, SndSettleMode: amqp.SenderUnsettled, Source: &amqp.Source{}, Target: &amqp.Target{}}
		link, err := edge.StartReceiver(direct, endpointtest.ReceiverOptions{})
		if err != nil {
			t.Fatal(err)
		}
		if response, err := link.Attached(Background(t)); err != nil || response.SndSettleMode != amqp.SenderMixed {
			t.Errorf("the response is %+v, %v; want the settle mode mixed", response, err)
		}
	})
}
