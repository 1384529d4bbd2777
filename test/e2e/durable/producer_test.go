//go:build e2e

package durable

import (
	"context"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// A producer is identified by its user and name, or by its container-id if the policy says so. A resent message, even a
// large one, is stored once. Message-ids of different types or from different producers are distinct.
func TestMessagesAreDeduplicatedPerProducer(t *testing.T) {
	testenv.SoakOnly(t)
	t.Parallel()
	s := begin(t)
	nodes := s.Cluster.Nodes
	named := map[string]any{"posthouse:producer": "shop"}
	alice, bob := actor.User{Name: "alice", Password: "secret-a"}, actor.User{Name: "bob", Password: "secret-b"}
	for _, kind := range []struct {
		address, container, other string
		properties                map[string]any
		maxWindow                 uint64 // the window can be smaller on a node with little memory
	}{
		{s.Name("orders"), "", "", named, 100_000},
		{s.Name("once"), "shop", "store", nil, 5000},
	} {
		sub := s.Create(nodes[0], kind.address, kind.address, model.Limits{}).Name
		send := func(node int, u actor.User, container string, id any, size int) {
			t.Helper()
			ctx := context.Background()
			conn, err := actor.Dial(nodes[node], container, u)
			if err != nil {
				t.Fatal(err)
			}
			defer conn.Close()
			session, err := conn.NewSession(ctx, nil)
			if err != nil {
				t.Fatal(err)
			}
			sender, err := session.NewSender(ctx, kind.address, &goamqp.SenderOptions{Properties: kind.properties})
			if err != nil {
				t.Fatal(err)
			}
			if got, _ := sender.Properties()["posthouse:producer-messages"].(uint64); got < 5000 || got > kind.maxWindow {
				t.Errorf("%s: the window has %d messages, want %d at most", kind.address, got, kind.maxWindow)
			}
			m := goamqp.NewMessage(make([]byte, size))
			m.Properties = &goamqp.MessageProperties{MessageID: id}
			if err := sender.Send(ctx, m, nil); err != nil {
				t.Errorf("%s: message %v is not accepted: %v", kind.address, id, err)
			}
		}
		for node := range nodes {
			send(node, alice, kind.container, uint64(1), 10)
			send(node, alice, kind.container, "1", 10)
			send(node, bob, kind.container, "1", 10)
			send(node, alice, kind.container, "large", 2<<20)
		}
		want := uint64(4)
		if kind.other != "" {
			send(0, alice, kind.other, "1", 10)
			want++
		}
		if got := s.MustShow(nodes[1], sub).Messages; got != want {
			t.Errorf("%s: %d messages are stored, want %d", kind.address, got, want)
		}
	}
	s.End()
}
