//go:build e2e

package chaos

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// These faults put a node's free space between its thresholds. They use max-free because the cluster is shared: at any
// time a node may delete files that an earlier test wrote, which would otherwise raise the level.
const (
	belowFull = "max-free 30000000" // below disk.full, but enough to acknowledge and delete messages
	belowLow  = "max-free 50000000" // between disk.full and disk.low
	belowWarn = "max-free 90000000" // between disk.low and disk.warn
)

// A follower's disk fills up gradually, and publishers to stored addresses are warned. They get less credit when a
// second disk is low, but nothing is refused. Credit returns with the space.
func TestG10LowDisksReduceCreditButRefuseNothing(t *testing.T) {
	testenv.SoakOnly(t)
	s := begin(t)
	orders := s.Name("orders")
	nodes := s.Cluster.Nodes
	billing := s.Subscribe("billing", nodes[0], actor.Subscription{Address: orders, Limits: highLimits})
	leader := s.LeaderOf(billing.Name())
	constrained := s.Cluster.Others(leader)[0]
	shop := s.Publish("shop", nodes[1], orders, actor.Load{Window: 200})
	shop.More(300)
	narrowed := func() float64 {
		n, _ := nodes[1].Metric(`posthouse_router_credit_reduced_total{reason="disk"}`)
		return n
	}
	before := narrowed()
	drive(t, constrained, belowWarn)
	defer tryDrive(constrained, "free off")
	s.Eventually(func() bool { return diskPressure(nodes[1]) == 1 }, func() string { return "the publisher's node is not warned" })
	s.Eventually(func() bool { return diskOf(nodes[2], constrained) == "warn" }, func() string { return "the disk is " + diskOf(nodes[2], constrained) })
	if n := narrowed() - before; n != 0 {
		t.Errorf("%v publishers have less credit", n)
	}
	drive(t, constrained, belowLow)
	drive(t, leader, belowLow)
	defer tryDrive(leader, "free off")
	s.Eventually(func() bool { return diskOf(nodes[2], constrained) == "low" }, func() string { return "the disk is " + diskOf(nodes[2], constrained) })
	s.Eventually(func() bool { return diskPressure(nodes[1]) == 2 }, func() string { return "the publisher's node does not report low space" })
	s.Eventually(func() bool { return narrowed() > before }, func() string { return "the publisher has all its credit" })
	s.Step("the disks of %s and %s are low; the publisher has less credit", constrained.Name, leader.Name)
	shop.More(200)
	drive(t, leader, "free off")
	drive(t, constrained, "free off")
	s.Eventually(func() bool { return diskPressure(nodes[1]) == 0 }, func() string { return "the publisher's credit has not returned" })
	s.Step("there is space")
	shop.More(500)
	shop.Stop()
	billing.CatchUp()
	s.End()
}

// diskPressure returns the highest disk pressure level that a node sees on any shard: 1 for warn, 2 for low, 3 for
// full, or -1 if it is unknown.
func diskPressure(n *cluster.Node) float64 {
	worst := -1.0
	for _, shard := range []string{"1", "2", "3"} {
		if level, ok := n.Metric(fmt.Sprintf(`posthouse_store_client_shard_pressure{reason="disk",shard=%q}`, shard)); ok {
			worst = max(worst, level)
		}
	}
	return worst
}

// diskOf returns the disk level of node of, as seen by node at.
func diskOf(at, of *cluster.Node) string {
	var view admin.Cluster
	if err := at.Get(admin.PathCluster, &view); err != nil {
		return err.Error()
	}
	for _, n := range view.Nodes {
		if n.Name == of.Name {
			return n.Disk
		}
	}
	return "unknown"
}

// One follower's disk is nearly full, and publishing continues. When the other's is too, stored publishes are rejected
// with the reason, direct traffic continues, and the backlog can be consumed. Service returns with the space.
func TestG10TwoNearlyFullDisksRejectStoredPublishes(t *testing.T) {
	s := begin(t)
	orders, prices := s.Name("orders"), s.Name("prices")
	nodes := s.Cluster.Nodes
	billing := s.Subscribe("billing", nodes[0], actor.Subscription{Address: orders, Limits: highLimits, Second: true})
	leader := s.LeaderOf(billing.Name())
	constrained, other := s.Cluster.Others(leader)[0], s.Cluster.Others(leader)[1]
	billing.Leave()
	screen := s.Receive("screen", constrained, prices, 0)
	direct := s.Publish("direct", other, prices, actor.Load{Topic: true, Window: 50, Every: time.Millisecond})
	shop := s.Publish("shop", other, orders, actor.Load{Window: 50, Every: time.Millisecond, MayBeRefused: true})
	shop.More(300)
	pids := []int{leader.PID(), constrained.PID(), other.PID()}

	drive(t, constrained, belowFull)
	s.Step("the disk of %s is nearly full", constrained.Name)
	s.Eventually(func() bool { return diskOf(leader, constrained) == "full" },
		func() string { return "the disk is " + diskOf(leader, constrained) })
	shop.More(300)
	refused := shop.Refused() // not zero if the balancer has just made that node the leader
	drive(t, other, belowFull)
	s.Step("the disk of %s is nearly full too", other.Name)
	s.Eventually(func() bool { return shop.Refused() > refused }, func() string { return "nothing is refused" })
	if e := shop.Refusal(); e == nil || e.Info["reason"] != "disk" || !strings.Contains(e.Description, "is full on") {
		t.Errorf("refused with %v, want the reason disk and the names of the nodes", e)
	}
	accepted := shop.Accepted()
	direct.More(300)
	screen.More(100)
	s.Step("publishes are refused and direct traffic flows; attach the subscriber")
	billing.Attach(other)
	billing.Until(accepted)
	billing.WaitEmpty()
	if more := shop.Accepted() - accepted; more > 0 {
		t.Errorf("%d messages were accepted while the disk was full", more)
	}

	drive(t, constrained, "free off")
	drive(t, other, "free off")
	s.Step("there is space")
	shop.More(500)
	direct.More(100)
	shop.Stop()
	direct.Stop()
	for i, n := range []*cluster.Node{leader, constrained, other} {
		if n.PID() != pids[i] {
			t.Errorf("node %s was restarted", n.Name)
		}
	}
	awaitCaughtUp(s, constrained)
	billing.CatchUp()
	s.End()
}

// A publisher with default settings keeps its connection, and gets no rejection, while the disks are full.
func TestG16PublisherWaitsForDiskSpace(t *testing.T) {
	s := begin(t)
	orders := s.Name("orders")
	nodes := s.Cluster.Nodes
	billing := s.Subscribe("billing", nodes[0], actor.Subscription{Address: orders, Limits: highLimits})
	shop := s.Publish("shop", nodes[1], orders, actor.Load{Window: 50, Every: time.Millisecond})
	shop.More(100)
	for _, n := range nodes {
		drive(t, n, belowFull)
	}
	s.Step("all disks are nearly full")
	s.Eventually(func() bool {
		links, _ := nodes[1].Command("link", "ls", "--stalled", "--output", "json")
		return strings.Contains(links, "waiting for an outage to end (disk)")
	}, func() string { return "the publisher does not wait" })
	for _, n := range nodes {
		drive(t, n, "free off")
	}
	s.Step("there is space")
	shop.More(100)
	shop.Stop()
	billing.CatchUp()
	s.End()
}

// Writes to the log, or to the state's tables, fail with ENOSPC on all nodes. Direct traffic continues. Service returns
// with the space, without a restart or a loss.
func TestG10WritesWaitForSpace(t *testing.T) {
	testenv.SoakOnly(t)
	for what, fault := range map[string]string{"log": "fail class=segment op=write err=ENOSPC", "state": "fail class=state-table op=write err=ENOSPC"} {
		t.Run(what, func(t *testing.T) {
			s := begin(t)
			orders, prices := s.Name("orders"), s.Name("prices")
			nodes := s.Cluster.Nodes
			billing := s.Subscribe("billing", nodes[0], actor.Subscription{Address: orders, Limits: highLimits, MayBreak: nodes})
			billing.Leave()
			screen := s.Receive("screen", nodes[0], prices, 0)
			direct := s.Publish("direct", nodes[0], prices, actor.Load{Topic: true, Window: 50, Every: time.Millisecond, MayBeRefused: true})
			shop := s.Publish("shop", nodes[1], orders, actor.Load{Window: 20, Size: 300_000, MayBeRefused: true, MayBreak: true})
			shop.More(20)
			var pids []int
			var logged []func() string
			for _, n := range nodes {
				pids, logged = append(pids, n.PID()), append(logged, logFromNow(n))
				drive(t, n, fault)
			}
			s.Step("nothing more can be written")
			s.Eventually(func() bool {
				return slices.ContainsFunc(logged, func(log func() string) bool { return strings.Contains(log(), "writes are waiting for space") })
			}, func() string { return "no node waits for space" })
			s.Step("writes wait")
			screen.More(200)
			for _, n := range nodes {
				drive(t, n, "clear")
			}
			s.Step("there is space")
			shop.More(50)
			shop.Stop()
			direct.Stop()
			s.Cluster.WaitReady(actor.Timeout)
			for i, n := range nodes {
				if n.PID() != pids[i] || !n.Running() {
					t.Errorf("node %s has ended", n.Name)
				}
				awaitCaughtUp(s, n)
			}
			billing.Attach(nodes[2])
			billing.CatchUp()
			s.End()
		})
	}
}

// The leader's log is full. Another node takes over, and publishing and consuming continue. The node catches up when
// there is space, without a restart.
func TestG10LeaderWithAFullLogIsDeposedAndCatchesUp(t *testing.T) {
	testenv.SoakOnly(t)
	s := begin(t)
	orders := s.Name("orders")
	nodes := s.Cluster.Nodes
	billing := s.Subscribe("billing", nodes[0], actor.Subscription{Address: orders, Limits: highLimits, MayBreak: nodes})
	leader := s.LeaderOf(billing.Name())
	others := s.Cluster.Others(leader)
	billing.Leave()
	shop := s.Publish("shop", others[1], orders, actor.Load{Window: 100, Size: 2000, Every: time.Millisecond, MayBeRefused: true})
	shop.More(500)
	logged, pid := logFromNow(leader), leader.PID()
	drive(t, leader, "fail class=segment op=write err=ENOSPC")
	s.Step("the log of %s is full", leader.Name)
	awaitLog(s, logged, "writes are waiting for space")
	shop.More(500)
	billing.Attach(others[0])
	billing.Until(500)
	if now := s.LeaderOf(billing.Name()); now == leader {
		t.Errorf("node %s still leads although it cannot write", leader.Name)
	}
	s.Step("another node leads, and the subscriber receives messages")

	drive(t, leader, "clear")
	shop.More(500)
	s.Step("there is space")
	awaitCaughtUp(s, leader)
	if leader.PID() != pid || !leader.Running() {
		t.Errorf("node %s has ended", leader.Name)
	}
	shop.Stop()
	billing.CatchUp()
	s.End()
}

// A node starts on a disk that has only its reserve left, or no space at all. It logs that and waits, and rejoins
// without a restart when there is space.
func TestG10NodeStartedOnAFullDiskWaitsForSpace(t *testing.T) {
	testenv.SoakOnly(t)
	for _, x := range []struct{ name, full, space string }{
		{"reserve left", "free 0", "free off"},
		{"no space at all", "fail op=write err=ENOSPC", "clear"},
	} {
		t.Run(x.name, func(t *testing.T) {
			s := begin(t)
			orders := s.Name("orders")
			nodes := s.Cluster.Nodes
			billing := s.Subscribe("billing", nodes[0], actor.Subscription{Address: orders, Limits: highLimits, MayBreak: nodes})
			leader := s.LeaderOf(billing.Name())
			others := s.Cluster.Others(leader)
			billing.Attach(others[0])
			shop := s.Publish("shop", others[1], orders, actor.Load{Window: 100, Every: time.Millisecond, MayBeRefused: true})
			shop.More(200)
			leader.Kill()
			shop.More(200)
			logged := logFromNow(leader)
			driveAtStart(t, leader, x.full)
			leader.Restart()
			pid := leader.PID()
			s.Step("%s starts with a full disk", leader.Name)
			awaitLog(s, logged, "disk is full")
			settled := shop.Accepted() + shop.Refused()
			s.Eventually(func() bool { return shop.Accepted()+shop.Refused() > settled+200 }, func() string { return "publishes get no outcome" })
			if e := shop.Refusal(); e != nil && e.Info["reason"] != "disk" {
				t.Errorf("refused with %v, want the reason disk", e)
			}
			drive(t, leader, x.space)
			s.Step("there is space")
			s.Cluster.WaitReady(actor.Timeout)
			awaitCaughtUp(s, leader)
			shop.More(100)
			if leader.PID() != pid || !leader.Running() {
				t.Errorf("node %s has ended", leader.Name)
			}
			shop.Stop()
			billing.CatchUp()
			s.End()

			// The node has sized its logs for the tiny volume that it saw at start. Later tests share it.
			driveAtStart(t, leader, "clear")
			leader.Kill()
			leader.Restart()
			s.Cluster.WaitReady(actor.Timeout)
		})
	}
}
