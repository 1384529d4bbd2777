package durable

import (
	"context"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/actor"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// Who a producer is: a user with a name, or, where the policy says so, with a container-id. What one sends again, at any node, is kept once, also if
// it is large; the types of message-ids count, and nobody's message is taken for another's.
func TestProducers(t *testing.T) {
	t.Parallel()
	s := begin(t)
	nodes := s.Cluster.Nodes
	named := map[string]any{"posthouse:producer": "shop"}
	alice, bob := actor.User{Name: "alice", Password: "secret-a"}, actor.User{Name: "bob", Password: "secret-b"}
	for _, kind := range []struct {
		address, container, other string
		properties                map[string]any
		most                      uint64 // less where a node has little memory
	}{
		{s.Name("orders"), "", "", named, 100_000},
		{s.Name("once"), "shop", "store", nil, 5000},
	} {
		sub := s.Create(nodes[0], kind.address, kind.address, admin.Limits{}).Name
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
			if got, _ := sender.Properties()["posthouse:producer-messages"].(uint64); got < 5000 || got > kind.most {
				t.Errorf("%s: the window has %d messages, want %d at most", kind.address, got, kind.most)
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
			t.Errorf("%s: %d messages are kept, want %d", kind.address, got, want)
		}
	}
	s.End()
}
