package durable

import (
	"context"
	"fmt"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/cmd/posthouse/amqpclient"
	"github.com/posthouse/posthouse/test/actor"
)

// A message whose time to live has passed is given up: by itself at the old end, where it is reached behind one that stays. It is counted
// and told as a gap; what lives says how long it still does. The leader that has taken them is killed before the time comes.
func TestTimeToLive(t *testing.T) {
	s := beginIsolated(t)
	nodes := s.Cluster.Nodes
	orders := s.Name("orders")
	sub := s.Subscribe("billing", nodes[0], actor.Subscription{Address: orders})
	sub.Record.MayMiss()
	sub.Leave()
	leader := s.LeaderOf(sub.Name())
	others := s.Cluster.Others(leader)
	publish := func(name string, count int, ttl time.Duration) {
		s.Publish(name, others[0], orders, actor.Load{Count: count, TTL: ttl}).Wait()
	}
	publish("short", 3, 2*time.Second)
	publish("long", 1, time.Hour)
	publish("plain", 1, 0)
	publish("behind", 1, time.Millisecond)
	probe := s.Subscribe("probe", others[0], actor.Subscription{Address: orders})
	probe.Record.MayMiss()
	probe.Leave()
	publish("last", 1, time.Second) // when the probe has lost it, all of the short ones have expired
	s.Step("node %s, which leads, is killed", leader.Name)
	leader.Kill()
	for _, b := range []*actor.Subscriber{sub, probe} {
		want := map[*actor.Subscriber]uint64{sub: 4}[b]
		s.Eventually(func() bool { return s.MustShow(others[1], b.Name()).Messages == want }, func() string {
			return fmt.Sprintf("what has expired stays: %+v", s.MustShow(others[1], b.Name()))
		})
	}
	wantFigures(t, s.MustShow(others[0], sub.Name()), 7, 0, 3, 4, map[string]uint64{"expired": 3})
	wantFigures(t, s.MustShow(others[0], probe.Name()), 1, 0, 1, 0, map[string]uint64{"expired": 1})

	h := s.AttachManual(sub, others[1])
	long := h.Next()
	wantMessage(t, long, "long/0", true, 0)
	if ttl := long.Header.TTL; ttl <= 0 || ttl >= time.Hour {
		t.Errorf("of its hour %v is left", ttl)
	}
	wantGap(t, long, 3)
	plain := h.Next()
	wantMessage(t, plain, "plain/0", true, 0)
	if plain.Header.TTL != 0 {
		t.Errorf("a message without a time to live has %v", plain.Header.TTL)
	}
	publish("late", 1, 0)
	late := h.Next() // comes next: the two before it are given up
	wantMessage(t, late, "late/0", true, 0)
	wantGap(t, late, 5)
	for _, m := range []*goamqp.Message{long, plain, late} {
		if err := h.AcceptMessage(context.Background(), m); err != nil {
			t.Fatal(err)
		}
	}
	h.Leave()
	wantFiguresSoon(t, s, sub.Name(), 8, 3, 5, 0, map[string]uint64{"expired": 5})
	s.End()
}

// wantGap wants that a delivery tells of so many messages that have expired.
func wantGap(t *testing.T, m *goamqp.Message, expired uint64) {
	t.Helper()
	if g, ok := amqpclient.GapOf(m); !ok || g.Messages != expired || g.Causes["expired"] != expired {
		t.Errorf("a delivery tells of %+v (%v), want %d expired", g, ok, expired)
	}
}
