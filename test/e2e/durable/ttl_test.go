//go:build e2e

package durable

import (
	"context"
	"fmt"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/client"
)

// An expired message is dropped when it is the oldest, or when dispatch reaches it, and is reported as a gap. A
// delivered message has its remaining TTL. The leader is killed before anything expires.
func TestExpiredMessagesAreDroppedAndReportedAsGaps(t *testing.T) {
	testenv.SoakOnly(t)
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
	publish("last", 1, time.Second) // once the probe has dropped this, all short messages have expired
	s.Step("node %s, which leads, is killed", leader.Name)
	leader.Kill()
	for _, b := range []*actor.Subscriber{sub, probe} {
		want := map[*actor.Subscriber]uint64{sub: 4}[b]
		s.Eventually(func() bool { return s.MustShow(others[1], b.Name()).Messages == want }, func() string {
			return fmt.Sprintf("expired messages remain: %+v", s.MustShow(others[1], b.Name()))
		})
	}
	wantCounts(t, s.MustShow(others[0], sub.Name()), 7, 0, 3, 4, map[string]uint64{"expired": 3})
	wantCounts(t, s.MustShow(others[0], probe.Name()), 1, 0, 1, 0, map[string]uint64{"expired": 1})

	h := s.AttachManual(sub, others[1])
	long := h.Next()
	wantMessage(t, long, "long/0", true, 0)
	if ttl := long.Header.TTL; ttl <= 0 || ttl >= time.Hour {
		t.Errorf("the remaining TTL is %v, want less than an hour", ttl)
	}
	wantGap(t, long, 3, 3)
	plain := h.Next()
	wantMessage(t, plain, "plain/0", true, 0)
	if plain.Header.TTL != 0 {
		t.Errorf("a message without a time to live has %v", plain.Header.TTL)
	}
	publish("late", 1, 0)
	late := h.Next() // the two messages before it have expired
	wantMessage(t, late, "late/0", true, 0)
	wantGap(t, late, 2, 5)
	for _, m := range []*goamqp.Message{long, plain, late} {
		if err := h.AcceptMessage(context.Background(), m); err != nil {
			t.Fatal(err)
		}
	}
	h.Leave()
	awaitCounts(t, s, sub.Name(), 8, 3, 5, 0, map[string]uint64{"expired": 5})
	s.End()
}

// wantGap checks that a delivery reports the given number of newly expired messages, and their running total.
func wantGap(t *testing.T, m *goamqp.Message, expired, total uint64) {
	t.Helper()
	if g := client.GapOf(m); g == nil || g.Messages != expired || g.Causes["expired"] != expired || g.Total != total {
		t.Errorf("got gap %+v, want %d expired of %d", g, expired, total)
	}
}
