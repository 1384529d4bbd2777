package durable

import (
	"fmt"
	"slices"
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/amqpclient"
	"github.com/posthouse/posthouse/test/actor"
	"github.com/posthouse/posthouse/test/proc"
	"github.com/posthouse/posthouse/test/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// A subscriber with a limit on messages is away while five times as many are published and the leader is killed: the newest are kept, to the message; what
// it lost is counted, shown to the operator and told with the first delivery. Another subscriber on the topic loses nothing.
func TestG06DropOldestByMessages(t *testing.T) {
	s := beginIsolated(t)
	nodes := s.Cluster.Nodes
	orders := s.Name("orders")
	limited := s.Subscribe("limited", nodes[0], actor.Subscription{Address: orders, MayDrop: true, Limits: map[string]any{amqpclient.PropMaxMessages: 1000}})
	patient := s.Subscribe("patient", nodes[1], actor.Subscription{Address: orders, Limits: roomy})
	if got := limited.Properties()[amqpclient.PropMaxMessages]; got != uint64(1000) {
		t.Errorf("the attach was answered with max-messages %v", got)
	}
	limited.Leave()
	patient.Leave()
	leader := s.LeaderOf(limited.Name())
	others := s.Cluster.Others(leader)
	fill(s, "shop", orders, limited.Name(), leader, actor.Load{Count: 5000, Window: 100}, func(show admin.Subscription) error {
		if show.Messages > 1000 {
			return fmt.Errorf("%d messages", show.Messages)
		}
		return nil
	})

	wantFigures(t, s.MustShow(others[1], limited.Name()), 5000, 0, 4000, 1000, map[string]uint64{"max-messages": 4000})
	wantFigures(t, s.MustShow(others[1], patient.Name()), 5000, 0, 0, 5000, nil)

	limited.Attach(others[0])
	limited.CatchUp()
	wantGaps(t, limited, 4000)
	wantFigures(t, s.MustShow(others[1], limited.Name()), 5000, 1000, 4000, 0, map[string]uint64{"max-messages": 4000})
	patient.Attach(others[1])
	patient.CatchUp()
	if v := s.End(); v.Missing != 4000 || v.Dropped != 4000 {
		t.Errorf("%d missing, %d told; want 4000 of each", v.Missing, v.Dropped)
	}
}

// The same by bytes, with messages of all sizes: as many of the newest are kept as fit.
func TestG06DropOldestByBytes(t *testing.T) {
	s := beginIsolated(t)
	nodes := s.Cluster.Nodes
	orders := s.Name("orders")
	const limit = 500_000
	limited := s.Subscribe("limited", nodes[0], actor.Subscription{Address: orders, MayDrop: true, Limits: map[string]any{amqpclient.PropMaxBytes: limit}})
	limited.Leave()
	within := func(show admin.Subscription) error {
		if show.Bytes > limit {
			return fmt.Errorf("%d bytes", show.Bytes)
		}
		return nil
	}
	leader := s.LeaderOf(limited.Name())
	others := s.Cluster.Others(leader)
	for i, size := range []int{90_000, 100, 1000, 300, 20_000} { // the leader is killed while there is most to drop
		fill(s, fmt.Sprint("shop", i), orders, limited.Name(), leader, actor.Load{Count: 100, Size: size}, within)
	}
	show := s.MustShow(others[0], limited.Name())
	// The last hundred have some 20,300 bytes each: 24 of them fit.
	wantFigures(t, show, 500, 0, 476, 24, map[string]uint64{"max-bytes": 476})
	if show.Bytes < limit-21_000 {
		t.Errorf("only %d bytes are kept of %d", show.Bytes, limit)
	}
	limited.Attach(others[1])
	limited.CatchUp()
	wantGaps(t, limited, 476)
	if v := s.End(); v.Missing != 476 {
		t.Errorf("%d missing, want 476", v.Missing)
	}
}

// What is in flight is given up last, and is then told so: it may have been processed. Its outcome is taken and changes nothing.
func TestG06DropOldestInFlightLast(t *testing.T) {
	t.Parallel()
	s := begin(t)
	nodes := s.Cluster.Nodes
	orders := s.Name("orders")
	limited := s.Subscribe("limited", nodes[0], actor.Subscription{
		Address: orders, MayDrop: true, Hold: 50, Credit: 50, Limits: map[string]any{amqpclient.PropMaxMessages: 100, amqpclient.PropMaxInFlight: 50},
	})
	first := s.Publish("first", nodes[1], orders, actor.Load{Count: 50})
	first.Wait()
	limited.Until(50)
	s.Publish("second", nodes[1], orders, actor.Load{Count: 1000}).Wait()
	wantFigures(t, s.MustShow(nodes[2], limited.Name()), 1050, 0, 950, 100, map[string]uint64{"max-messages": 950})

	s.Step("the limit is lowered: only what is in flight can go")
	s.Set(nodes[2], limited.Name(), admin.Limits{MaxMessages: 20}) // it is in force; the shard's next turn gives up
	wantFiguresSoon(t, s, limited.Name(), 1050, 0, 1030, 20, map[string]uint64{"max-messages": 1000, "limit-in-flight": 30})

	limited.CatchUp() // settles all 50, 20 of which count
	wantFigures(t, s.MustShow(nodes[2], limited.Name()), 1050, 20, 1030, 0, map[string]uint64{"max-messages": 1000, "limit-in-flight": 30})
	s.Publish("third", nodes[1], orders, actor.Load{Count: 10}).Wait()
	limited.CatchUp()
	s.End()
}

// Age acts with no publish and no consumer, and by a new leader: backlog and disk shrink by themselves, also that of the node that led before.
func TestG06AgeActsAlone(t *testing.T) {
	testenv.SoakOnly(t)
	s := beginIsolated(t)
	nodes := s.Cluster.Nodes
	orders := s.Name("orders")
	limited := s.Subscribe("limited", nodes[0], actor.Subscription{Address: orders, MayDrop: true, Limits: map[string]any{amqpclient.PropMaxAge: 3000}})
	patient := s.Subscribe("patient", nodes[0], actor.Subscription{Address: s.Name("other"), Limits: roomy})
	limited.Leave()
	patient.Leave()
	const published = 40 << 20 // more than a node keeps in memory before it goes to its tables
	before := make([]int64, len(nodes))
	for i, n := range nodes {
		before[i] = n.DiskUsage("state")
	}
	leader := s.LeaderOf(limited.Name())
	others := s.Cluster.Others(leader)
	s.Publish("shop", others[0], orders, actor.Load{Count: 2000, Size: published / 2000}).Wait()
	full := s.MustShow(others[0], limited.Name())
	s.Step("published: %d messages are kept; node %s, which leads, is restarted", full.Messages, leader.Name)
	leader.Kill()
	leader.Restart()
	s.Eventually(func() bool { return s.MustShow(others[1], limited.Name()).Messages == 0 }, func() string {
		return fmt.Sprintf("the backlog does not age: %+v", s.MustShow(others[1], limited.Name()))
	})
	wantFigures(t, s.MustShow(others[1], limited.Name()), 2000, 0, 2000, 0, map[string]uint64{"max-age": 2000})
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
	s.Step("all is given up, and the disks have their space back")

	limited.Attach(others[1])
	s.Publish("late", others[0], orders, actor.Load{Count: 1}).Wait()
	limited.CatchUp()
	wantGaps(t, limited, 2000)
	s.End()
}

// fill publishes at a node while it looks at a subscription's backlog again and again. The leader is killed in the middle, if it still runs.
func fill(s *actor.Scenario, name, address, subscription string, leader *proc.Node, l actor.Load, check func(admin.Subscription) error) {
	s.T.Helper()
	others := s.Cluster.Others(leader)
	p := s.Publish(name, others[0], address, l)
	var above error
	s.Eventually(func() bool {
		if leader.Running() && p.Accepted() >= l.Count/4 {
			s.Step("node %s, which leads, is killed when %d messages are accepted", leader.Name, p.Accepted())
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

// wantFigures compares what the operator is shown.
func wantFigures(t *testing.T, got admin.Subscription, captured, confirmed, givenUp, messages uint64, causes map[string]uint64) {
	t.Helper()
	if got.Enqueued != captured || got.Acknowledged != confirmed || got.Dropped != givenUp || got.Messages != messages {
		t.Errorf("%s: captured %d, confirmed %d, given up %d, backlog %d; want %d, %d, %d, %d", got.Name,
			got.Enqueued, got.Acknowledged, got.Dropped, got.Messages, captured, confirmed, givenUp, messages)
	}
	if fmt.Sprint(got.Causes) != fmt.Sprint(causes) {
		t.Errorf("%s: causes %v, want %v", got.Name, got.Causes, causes)
	}
}

// wantFiguresSoon waits until the backlog is as wanted, and then wants the other figures.
func wantFiguresSoon(t *testing.T, s *actor.Scenario, name string, captured, confirmed, givenUp, messages uint64, causes map[string]uint64) {
	t.Helper()
	var got admin.Subscription
	running := s.Cluster.Nodes[slices.IndexFunc(s.Cluster.Nodes, (*proc.Node).Running)]
	s.Eventually(func() bool {
		got = s.MustShow(running, name)
		return got.Messages == messages
	}, func() string { return fmt.Sprintf("%s: backlog %d, want %d", name, got.Messages, messages) })
	wantFigures(t, got, captured, confirmed, givenUp, messages, causes)
}

// wantGaps wants that deliveries have told of one gap: that many messages.
func wantGaps(t *testing.T, b *actor.Subscriber, messages uint64) {
	t.Helper()
	gaps := b.Gaps()
	if len(gaps) == 0 || gaps[0].Messages != messages {
		t.Errorf("deliveries told of gaps %v, want one of %d messages", gaps, messages)
	}
}
