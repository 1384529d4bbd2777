//go:build e2e

package durable

import (
	"fmt"
	"slices"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/plainamqp"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// Five times max-messages are published while the subscriber is detached and the leader is killed. Exactly the newest
// are retained. The drops are counted, and reported with the first delivery. Another subscription on the topic loses
// nothing.
func TestG06DropOldestKeepsTheNewestWithinMaxMessages(t *testing.T) {
	s := beginIsolated(t)
	nodes := s.Cluster.Nodes
	orders := s.Name("orders")
	limited := s.Subscribe("limited", nodes[0], actor.Subscription{Address: orders, MayDrop: true, Limits: map[string]any{plainamqp.PropMaxMessages: 1000}})
	unlimited := s.Subscribe("patient", nodes[1], actor.Subscription{Address: orders, Limits: highLimits})
	if got := limited.Properties()[plainamqp.PropMaxMessages]; got != uint64(1000) {
		t.Errorf("the attach response has max-messages %v", got)
	}
	limited.Leave()
	unlimited.Leave()
	leader := s.LeaderOf(limited.Name())
	others := s.Cluster.Others(leader)
	fill(s, "shop", orders, limited.Name(), leader, actor.Load{Count: 5000, Window: 100}, func(show admin.Subscription) error {
		if show.Messages > 1000 {
			return fmt.Errorf("%d messages", show.Messages)
		}
		return nil
	})

	wantCounts(t, s.MustShow(others[1], limited.Name()), 5000, 0, 4000, 1000, map[string]uint64{"max-messages": 4000})
	wantCounts(t, s.MustShow(others[1], unlimited.Name()), 5000, 0, 0, 5000, nil)

	limited.Attach(others[0])
	limited.CatchUp()
	wantGaps(t, limited, 4000)
	wantCounts(t, s.MustShow(others[1], limited.Name()), 5000, 1000, 4000, 0, map[string]uint64{"max-messages": 4000})
	unlimited.Attach(others[1])
	unlimited.CatchUp()
	if v := s.End(); v.Missing != 4000 || v.Dropped != 4000 {
		t.Errorf("%d missing and %d reported, want 4000 of each", v.Missing, v.Dropped)
	}
}

// The same for max-bytes, with mixed message sizes.
func TestG06DropOldestKeepsTheNewestWithinMaxBytes(t *testing.T) {
	testenv.SoakOnly(t)
	s := beginIsolated(t)
	nodes := s.Cluster.Nodes
	orders := s.Name("orders")
	const limit = 500_000
	limited := s.Subscribe("limited", nodes[0], actor.Subscription{Address: orders, MayDrop: true, Limits: map[string]any{plainamqp.PropMaxBytes: limit}})
	limited.Leave()
	within := func(show admin.Subscription) error {
		if show.Bytes > limit {
			return fmt.Errorf("%d bytes", show.Bytes)
		}
		return nil
	}
	leader := s.LeaderOf(limited.Name())
	others := s.Cluster.Others(leader)
	for i, size := range []int{90_000, 100, 1000, 300, 20_000} { // the leader is killed in the first round, which drops the most
		fill(s, fmt.Sprint("shop", i), orders, limited.Name(), leader, actor.Load{Count: 100, Size: size}, within)
	}
	show := s.MustShow(others[0], limited.Name())
	// The last messages have about 20,300 bytes each, so 24 fit.
	wantCounts(t, show, 500, 0, 476, 24, map[string]uint64{"max-bytes": 476})
	if show.Bytes < limit-21_000 {
		t.Errorf("only %d of %d bytes are retained", show.Bytes, limit)
	}
	limited.Attach(others[1])
	limited.CatchUp()
	wantGaps(t, limited, 476)
	if v := s.End(); v.Missing != 476 {
		t.Errorf("%d missing, want 476", v.Missing)
	}
}

// max-messages leaves messages in flight alone. max-bytes drops them last, and with their own cause, since they may have
// been processed. Their late outcomes change nothing.
func TestG06InFlightMessagesAreDroppedLast(t *testing.T) {
	t.Parallel()
	s := begin(t)
	nodes := s.Cluster.Nodes
	orders := s.Name("orders")
	limited := s.Subscribe("limited", nodes[0], actor.Subscription{
		Address: orders, MayDrop: true, Hold: 50, Credit: 50, Limits: map[string]any{plainamqp.PropMaxMessages: 100, plainamqp.PropMaxInFlight: 50},
	})
	first := s.Publish("first", nodes[1], orders, actor.Load{Count: 50})
	first.Wait()
	limited.Until(50)
	size := s.MustShow(nodes[2], limited.Name()).Bytes / 50
	s.Publish("second", nodes[1], orders, actor.Load{Count: 1000}).Wait()
	wantCounts(t, s.MustShow(nodes[2], limited.Name()), 1050, 0, 900, 150, map[string]uint64{"max-messages": 900})

	s.Step("lower the limit below the number in flight")
	s.Set(nodes[2], limited.Name(), model.Limits{MaxMessages: 20}) // the shard drops the excess in its next batch
	awaitCounts(t, s, limited.Name(), 1050, 0, 980, 70, map[string]uint64{"max-messages": 980})

	s.Step("lower max-bytes to the size of 20 messages")
	s.Set(nodes[2], limited.Name(), model.Limits{MaxBytes: 20*size + size/2})
	causes := map[string]uint64{"max-messages": 980, "max-bytes": 20, "limit-in-flight": 30}
	awaitCounts(t, s, limited.Name(), 1050, 0, 1030, 20, causes)

	limited.CatchUp() // settles all 50, of which 20 still count
	wantCounts(t, s.MustShow(nodes[2], limited.Name()), 1050, 20, 1030, 0, causes)
	s.Publish("third", nodes[1], orders, actor.Load{Count: 10}).Wait()
	limited.CatchUp()
	s.End()
}

func TestG06ConnectedSubscriberGetsABurstAboveItsLimit(t *testing.T) {
	t.Parallel()
	s := begin(t)
	testBurstAboveTheLimit(s, s.Cluster.Nodes[0])
}

// The burst is also larger than the credit that a router passes on before it knows the size of the messages.
func testBurstAboveTheLimit(s *actor.Scenario, at *cluster.Node) {
	orders := s.Name("orders")
	live := s.Subscribe("live", at, actor.Subscription{Address: orders, Credit: 1000, Limits: map[string]any{plainamqp.PropMaxMessages: 1}})
	s.Publish("first", s.Cluster.Nodes[1], orders, actor.Load{Count: 1}).Wait()
	live.Until(1) // so the leader knows of the credit
	s.Publish("burst", s.Cluster.Nodes[1], orders, actor.Load{Count: 900, Window: 900}).Wait()
	live.CatchUp()
	s.End()
}

// max-age drops messages and frees disk space without any publisher or consumer, also under a new leader.
func TestG06MaxAgeEmptiesAnIdleSubscription(t *testing.T) {
	testenv.SoakOnly(t)
	s := beginIsolated(t)
	nodes := s.Cluster.Nodes
	orders := s.Name("orders")
	limited := s.Subscribe("limited", nodes[0], actor.Subscription{Address: orders, MayDrop: true, Limits: map[string]any{plainamqp.PropMaxAge: 3000}})
	unlimited := s.Subscribe("patient", nodes[0], actor.Subscription{Address: s.Name("other"), Limits: highLimits})
	limited.Leave()
	unlimited.Leave()
	const published = 40 << 20 // more than a memtable holds
	before := make([]int64, len(nodes))
	for i, n := range nodes {
		before[i] = n.DiskUsage("state")
	}
	leader := s.LeaderOf(limited.Name())
	others := s.Cluster.Others(leader)
	s.Publish("shop", others[0], orders, actor.Load{Count: 2000, Size: published / 2000}).Wait()
	full := s.MustShow(others[0], limited.Name())
	s.Step("%d messages are stored; restart the leader, node %s", full.Messages, leader.Name)
	leader.Kill()
	leader.Restart()
	s.Eventually(func() bool { return s.MustShow(others[1], limited.Name()).Messages == 0 }, func() string {
		return fmt.Sprintf("max-age has not dropped the backlog: %+v", s.MustShow(others[1], limited.Name()))
	})
	wantCounts(t, s.MustShow(others[1], limited.Name()), 2000, 0, 2000, 0, map[string]uint64{"max-age": 2000})
	for _, n := range nodes {
		s.Eventually(func() bool { return s.MustShow(n, limited.Name()).PinnedBytes == 0 }, func() string {
			return fmt.Sprintf("%d bytes are still pinned on disk", s.MustShow(n, limited.Name()).PinnedBytes)
		})
	}
	for i, n := range nodes {
		s.Eventually(func() bool { return n.DiskUsage("state") < before[i]+published/4 }, func() string {
			return fmt.Sprintf("node %s had %d bytes of state before, and has %d", n.Name, before[i], n.DiskUsage("state"))
		})
	}
	s.Step("all messages are dropped and the space is reclaimed")

	limited.Attach(others[1])
	s.Publish("late", others[0], orders, actor.Load{Count: 1}).Wait()
	limited.CatchUp()
	wantGaps(t, limited, 2000)
	s.End()
}

// fill publishes while it repeatedly checks a subscription's backlog. It kills leader partway through, if that is still
// running.
func fill(s *actor.Scenario, name, address, subscription string, leader *cluster.Node, l actor.Load, check func(admin.Subscription) error) {
	s.T.Helper()
	others := s.Cluster.Others(leader)
	p := s.Publish(name, others[0], address, l)
	var above error
	s.Eventually(func() bool {
		if leader.Running() && p.Accepted() >= l.Count/4 {
			s.Step("kill the leader, node %s, after %d accepted messages", leader.Name, p.Accepted())
			leader.Kill()
		}
		above = check(s.MustShow(others[1], subscription))
		return above != nil || p.Accepted() >= l.Count
	}, func() string { return fmt.Sprintf("%s: %d of %d messages are accepted", name, p.Accepted(), l.Count) })
	if above != nil {
		s.T.Errorf("the backlog is above its limit: %v", above)
	}
	p.Wait()
}

// wantCounts checks a subscription's counters.
func wantCounts(t *testing.T, got admin.Subscription, enqueued, acked, dropped, messages uint64, causes map[string]uint64) {
	t.Helper()
	if got.Enqueued != enqueued || got.Acknowledged != acked || got.Dropped != dropped || got.Messages != messages {
		t.Errorf("%s: enqueued %d, acknowledged %d, dropped %d, backlog %d; want %d, %d, %d, %d", got.Name,
			got.Enqueued, got.Acknowledged, got.Dropped, got.Messages, enqueued, acked, dropped, messages)
	}
	if fmt.Sprint(got.Causes) != fmt.Sprint(causes) {
		t.Errorf("%s: causes %v, want %v", got.Name, got.Causes, causes)
	}
}

// awaitCounts waits for the given backlog, and then checks the other counters.
func awaitCounts(t *testing.T, s *actor.Scenario, name string, enqueued, acked, dropped, messages uint64, causes map[string]uint64) {
	t.Helper()
	var got admin.Subscription
	running := s.Cluster.Nodes[slices.IndexFunc(s.Cluster.Nodes, (*cluster.Node).Running)]
	s.Eventually(func() bool {
		got = s.MustShow(running, name)
		return got.Messages == messages
	}, func() string { return fmt.Sprintf("%s: backlog %d, want %d", name, got.Messages, messages) })
	wantCounts(t, got, enqueued, acked, dropped, messages, causes)
}

// wantGaps checks that the first reported gap has the given number of messages.
func wantGaps(t *testing.T, b *actor.Subscriber, messages uint64) {
	t.Helper()
	gaps := b.Gaps()
	if len(gaps) == 0 || gaps[0].Messages != messages {
		t.Errorf("got gaps %v, want one of %d messages", gaps, messages)
	}
}
