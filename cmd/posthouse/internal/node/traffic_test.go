package node

import (
	"context"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// The traffic counters include clients that have disconnected.
func TestTrafficIsCounted(t *testing.T) {
	t.Parallel()
	n := start(t)
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	sample := func() admin.NodeTraffic {
		t.Helper()
		var all admin.NetworkTraffic
		if code := n.call("GET", admin.PathTraffic, "", &all); code != 200 || len(all.Nodes) != 1 || len(all.Unreachable) > 0 {
			t.Fatalf("%d %+v", code, all)
		}
		return all.Nodes[0]
	}
	r, err := n.dial(ctx, "screen").NewReceiver(ctx, "news", nil)
	if err != nil {
		t.Fatal(err)
	}
	conn, err := goamqp.Dial(ctx, "amqp://"+n.clientListener.Addr().String(), nil)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	session, err := conn.NewSession(ctx, nil)
	if err != nil {
		t.Fatal(err)
	}
	s, err := session.NewSender(ctx, "news", &goamqp.SenderOptions{SettlementMode: goamqp.SenderSettleModeSettled.Ptr()})
	if err != nil {
		t.Fatal(err)
	}
	for range 10 {
		if err := s.Send(ctx, goamqp.NewMessage(make([]byte, 1000)), nil); err != nil {
			t.Fatal(err)
		}
		if _, err := r.Receive(ctx, nil); err != nil {
			t.Fatal(err)
		}
	}
	now := sample()
	if now.Connections != 2 || now.Links != 2 || now.In.Messages != 10 || now.Out.Messages != 10 ||
		now.In.Bytes < 10_000 ||
		now.Out.Bytes < 10_000 {
		t.Errorf("%+v", now)
	}
	if len(now.Addresses) != 1 ||
		now.Addresses[0] != (admin.AddressTraffic{Address: "news", Publishers: 1, Subscribers: 1,
			In: 10, Out: 10}) {
		t.Errorf("addresses %+v", now.Addresses)
	}
	conn.Close()
	for now.Connections != 1 && ctx.Err() == nil {
		now = sample()
	}
	if now.In.Messages != 10 || now.In.Bytes < 10_000 || !now.At.After(now.Started) {
		t.Errorf("after the publisher disconnected: got %+v", now)
	}
}
