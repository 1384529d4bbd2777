package sim

import (
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// resumeWithin is G8's bound for a degraded node. All times in this file are simulated.
const resumeWithin = 10 * time.Second

// stallCluster is a cluster of waypoints in which a leads meta and b leads the shard of topic.
type stallCluster struct {
	*Cluster
	t     *testing.T
	topic string

	mu       sync.Mutex
	blocked  step
	released chan struct{}
}

type step struct {
	node  string
	group uint32
	name  string
}

const stalledShard = 1

func startStallCluster(t *testing.T, tune ...func(*waypoint.Config)) *stallCluster {
	return startStallClusterWith(t, nil, tune...)
}

func startStallClusterWith(t *testing.T, tuneStore func(string, *storage.Config), tune ...func(*waypoint.Config)) *stallCluster {
	c := &stallCluster{t: t, released: make(chan struct{})}
	c.Cluster = Start(t, Options{Waypoint: true, Think: 200 * time.Millisecond, Store: tuneStore,
		Tune: func(_ string, rc *raft.Config) { rc.NoBalance, rc.BalanceInterval = false, 0 },
		TuneWaypoint: func(node string, wc *waypoint.Config) {
			wc.Policy.Default.AllowReject = true
			for _, f := range tune {
				f(wc)
			}
			wc.TestHook = func(group uint32, name string) {
				c.mu.Lock()
				blocked := c.blocked == step{node, group, name}
				c.mu.Unlock()
				if blocked {
					<-c.released
				}
			}
		}})
	t.Cleanup(func() { close(c.released) })
	c.Await("leaders are spread", func() bool { return c.leaders() == "abca" })
	for c.topic = "orders"; waypoint.Slot(c.topic)%3+1 != stalledShard; {
		c.topic += "x"
	}
	return c
}

func (c *stallCluster) block(s step) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.blocked = s
}

// leaders returns the leader of each group, or "-".
func (c *stallCluster) leaders() string {
	all := []byte("----")
	for _, name := range c.Names() {
		for _, g := range c.Node(name).Waypoint().Groups() {
			if g.Status.Leader {
				all[g.ID] = name[0]
			}
		}
	}
	return string(all)
}

// stay checks for d that the leaders do not change.
func (c *stallCluster) stay(when, want string, d time.Duration) {
	c.t.Helper()
	for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(100 * time.Millisecond) {
		if got := c.leaders(); got != want {
			c.t.Fatalf("%s: the leaders are %q, want %q", when, got, want)
		}
	}
}

// resumes waits for cond, which must hold within resumeWithin of the fault.
func (c *stallCluster) resumes(what string, fault time.Time, cond func() bool) {
	c.t.Helper()
	for !cond() {
		if time.Since(fault) > resumeWithin {
			c.t.Fatalf("%s did not resume within %v; the leaders are %q", what, resumeWithin, c.leaders())
		}
		time.Sleep(20 * time.Millisecond)
	}
	c.t.Logf("%s resumed after %v", what, time.Since(fault))
}

func (c *stallCluster) reportsStall(node string, group uint32) bool {
	return slices.ContainsFunc(c.Node(node).Waypoint().Stalls(), func(s waypoint.Stall) bool { return s.Group == group })
}

// consume attaches a consumer of topic that stays at one node. It accepts every message.
func (c *stallCluster) consume(node, name string) *link {
	load := &SubscriberLoad{c: c.Cluster, name: name, topic: c.topic, created: make(chan struct{}),
		record: c.Ledger.Subscriber(name, c.topic)}
	l := &link{load: load, ended: make(chan struct{}), ids: map[store.Handle]string{}}
	l.join(c.Node(node).Waypoint().Store())
	await(c.t, "the subscription "+name, load.created)
	return l
}

func (l *link) received() uint64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.got
}

func (l *link) setCredit(n uint32) { l.sub.Credit(l.received(), n, false) }

// checkLedger waits until the consumer has every accepted message, and checks order and duplicates.
func (c *stallCluster) checkLedger(l *link) {
	c.t.Helper()
	c.Await("the consumer has every accepted message", func() bool {
		missing, pending := c.Ledger.Outstanding(l.load.record)
		return missing+pending == 0
	})
	if v := c.Ledger.Verify(); !v.OK() {
		c.t.Error(v)
	}
}

// Node b leads a shard and keeps sending heartbeats. A publisher at a and a consumer at c resume in time.
func TestG08StalledLeaderHandsOver(t *testing.T) {
	for _, x := range []struct {
		name    string
		fault   func(c *stallCluster)
		leaders string // afterwards
	}{
		{"loop", func(c *stallCluster) { c.block(step{"b", stalledShard, "loop"}) }, "acca"},
		{"router", func(c *stallCluster) {
			for _, name := range c.Names() {
				c.Peers.Blackhole("b", name)
			}
		}, "acca"},
		{"path", func(c *stallCluster) { c.Peers.Blackhole("a", "b") }, "cccc"},
		// Pings, probes and handshakes still pass, so only the publishes show this fault, and only while b leads.
		{"large packets", func(c *stallCluster) { c.Peers.DropLarger("a", "b", 200) }, "acca"},
	} {
		t.Run(x.name, func(t *testing.T) {
			bubble(t, func(t *testing.T) {
				c := startStallCluster(t)
				consumer := c.consume("c", "billing")
				publisher := c.StartPublisher("a", c.topic)
				c.Await("messages flow", func() bool { return consumer.received() > 2 })

				x.fault(c)
				fault := time.Now()
				c.stay("before the timeout", "abca", 4*time.Second)
				accepted, received := publisher.accepted.Load(), consumer.received()
				c.resumes("publishing", fault, func() bool { return publisher.accepted.Load() > accepted })
				c.resumes("consuming", fault, func() bool { return consumer.received() > received })
				if !c.reportsStall("b", stalledShard) {
					t.Error("the stalled node does not report the stall")
				}
				c.resumes("every group", fault, func() bool { return c.leaders() == x.leaders })
				c.stay("after the handover", x.leaders, 5*time.Second)
				publisher.Stop()
				c.checkLedger(consumer)
			})
		})
	}
}

// A consumer waits for a backlog, and has no request outstanding that could time out.
func TestG08StalledDeliveryHandsOver(t *testing.T) {
	for name, fault := range map[string]func(c *stallCluster){
		"loop": func(c *stallCluster) { c.block(step{"b", stalledShard, "loop"}) },
		"read": func(c *stallCluster) { c.block(step{"b", stalledShard, "read"}) },
		"path": func(c *stallCluster) { c.Peers.BlackholeOneWay("b", "c") },
	} {
		t.Run(name, func(t *testing.T) {
			bubble(t, func(t *testing.T) {
				c := startStallCluster(t)
				// Messages that arrive while no consumer is attached are not cached, so they have to be read.
				first := c.consume("c", "billing")
				detached := make(chan *amqp.Error, 1)
				first.sub.Detach(store.DetachInfo{Event: store.ConnectionClose}, func(err *amqp.Error) { detached <- err })
				await(t, "the detach", detached)
				publisher := c.StartPublisher("a", c.topic)
				c.Await("there is a backlog", func() bool { return publisher.accepted.Load() > 2 })
				publisher.Stop()
				consumer := &link{load: first.load, number: 1, ended: make(chan struct{}), ids: map[store.Handle]string{}}
				consumer.join(c.Node("c").Waypoint().Store())
				consumer.setCredit(0)
				time.Sleep(time.Second)
				if consumer.received() > 0 {
					t.Fatal("the consumer received messages without credit")
				}

				fault(c)
				consumer.setCredit(linkCredit)
				c.resumes("consuming", time.Now(), func() bool { return consumer.received() > 0 })
				if leaders := c.leaders(); leaders[stalledShard] == 'b' {
					t.Errorf("the leaders are %q: b still leads the shard", leaders)
				}
				c.checkLedger(consumer)
			})
		})
	}
}

func TestG08StalledMetaLeaderHandsOver(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := startStallCluster(t)
		c.block(step{"a", waypoint.MetaGroup, "loop"})
		fault := time.Now()
		time.Sleep(time.Second)
		c.consume("c", "billing")
		if took := time.Since(fault); took > resumeWithin {
			t.Errorf("subscribing took %v", took)
		}
		leaders := c.leaders()
		c.stay("after the handover", leaders, 11*time.Second) // until the handover itself is no longer reported
		if !c.reportsStall("a", waypoint.MetaGroup) || c.reportsStall("b", waypoint.MetaGroup) {
			t.Error("the node whose loop is still stuck, and only that node, must report a stall")
		}
	})
}

// Node c receives nothing from other routers. It hands over its own shard, and its reports move no other group.
func TestG08FaultySenderMovesNoHealthyLeader(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := startStallCluster(t)
		c.consume("a", "billing")
		c.StartPublisher("c", c.topic)
		c.Peers.BlackholeOneWay("a", "c")
		time.Sleep(time.Second)
		c.Peers.BlackholeOneWay("b", "c")
		c.resumes("shard 2", time.Now(), func() bool { return c.leaders() == "abba" })
		c.stay("with a faulty sender", "abba", 5*time.Second)
		if c.reportsStall("b", stalledShard) || !c.reportsStall("c", stalledShard) {
			t.Error("the faulty sender, and not the healthy leader, must report the stall")
		}
		c.Peers.Heal("a", "c")
		c.stay("one path has recovered", "abba", 2*time.Second)
		c.Peers.Heal("b", "c")
		c.stay("both paths have recovered", "abba", 3*time.Second)
	})
}

func TestG08BackpressureAndIdlenessAreNotStalls(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := startStallCluster(t)
		steady := func(when string) {
			t.Helper()
			c.stay(when, "abca", raft.StallTimeout+2*time.Second)
			for _, name := range c.Names() {
				if stalls := c.Node(name).Waypoint().Stalls(); len(stalls) > 0 {
					t.Fatalf("%s: node %s reports %v", when, name, stalls)
				}
			}
		}
		consumer := c.consume("c", "billing")
		steady("idle")

		consumer.setCredit(0)
		w := c.Node("a").Waypoint()
		operator := c.Node("a").Admin()
		full, err := operator.CreateSubscription(t.Context(), anonymous,
			admin.CreateSubscriptionRequest{Owner: "o", Name: "full", Address: c.topic,
				Limits: model.Limits{MaxMessages: 3, Overflow: model.OverflowReject}})
		if err != nil {
			t.Fatal(err)
		}
		paused := c.consume("a", "paused")
		subs, err := operator.Subscriptions(t.Context(), admin.ListSubscriptionsRequest{})
		if err != nil {
			t.Fatal(err)
		}
		pause := admin.PauseRequest{ID: subs[len(subs)-1].ID}
		if _, err := operator.Pause(t.Context(), pause); err != nil {
			t.Fatal(err)
		}
		publisher := c.StartPublisher("a", c.topic)
		steady("no credit, paused and at a reject limit")
		if n, got := publisher.accepted.Load(), consumer.received()+paused.received(); n != 3 || got != 0 {
			t.Fatalf("%d messages were accepted and %d delivered, want 3 and 0", n, got)
		}

		// A leader hands over if it takes its disk for the only full one. So all nodes notice just after a check of the
		// balancer, and have told each other by the next.
		time.Sleep(tick.Until(time.Second) + 10*time.Millisecond)
		for _, name := range c.Names() {
			c.Node(name).FS.SetFree(512 << 10)
			c.Node(name).Store().PollSpace()
		}
		c.Await("the disks are full", func() bool { return w.ClientStatus().Shards[0].Pressure.Level.String() == "full" })
		remove := admin.DeleteSubscriptionRequest{ID: full.ID, Now: true}
		if _, err := operator.DeleteSubscription(t.Context(), remove); err != nil {
			t.Fatal(err)
		}
		steady("the disks are full")
		if n := publisher.accepted.Load(); n != 3 {
			t.Fatalf("%d messages were accepted, want 3", n)
		}
	})
}

// Whichever node leads is stalled. The group moves at most once in 30 s, and not back to a node that stalled.
func TestG08HandoversAreRateLimited(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Tune: func(_ string, rc *raft.Config) { rc.NoBalance = false }})
		stall := func(node string) (next string, at time.Time) {
			c.Node(node).Raft().ReportStalls([]raft.Stall{{Node: node, Group: 1, For: raft.StallTimeout}})
			c.Await(node+" hands over", func() bool { next = c.currentLeader(1); return next != "" && next != node })
			c.Node(node).Raft().ReportStalls(nil)
			return next, time.Now()
		}
		c.Await("b leads", func() bool { return c.currentLeader(1) == "b" })
		second, first := stall("b")
		third, at := stall(second)
		if gap := at.Sub(first); gap < 29*time.Second || gap > 32*time.Second || third == "b" {
			t.Errorf("the second handover came after %v and went to %s, want 30s and not b", gap, third)
		}
	})
}

// The stall shows only while the node leads, so nothing but the penalty keeps the balancer from returning the group.
func TestG08GroupReturnsOnlyAfterThePenalty(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Tune: func(_ string, rc *raft.Config) { rc.NoBalance = false }})
		c.Await("b leads", func() bool { return c.currentLeader(1) == "b" })
		c.Node("b").Raft().ReportStalls([]raft.Stall{{Node: "b", Group: 1, For: raft.StallTimeout}})
		c.Await("b hands over", func() bool { return c.currentLeader(1) != "b" })
		c.Node("b").Raft().ReportStalls(nil)
		time.Sleep(59 * time.Second)
		if c.currentLeader(1) == "b" {
			t.Error("the group returned to b within a minute")
		}
		c.Await("b leads again", func() bool { return c.currentLeader(1) == "b" })
	})
}

// The leader's proposer is stuck, so that it cannot transfer its leadership. The watchdog forces an election.
func TestG08StuckLeaderIsSuspended(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Tune: func(_ string, rc *raft.Config) { rc.NoBalance = false }})
		c.Await("b leads", func() bool { return c.currentLeader(1) == "b" })
		release := make(chan struct{})
		defer close(release)
		g := c.Node("b").Group(1)
		for range 2 {
			g.Propose(g.Leadership().Epoch, command("stuck", 10), func(any, error) { <-release })
		}
		c.Node("b").Raft().ReportStalls([]raft.Stall{{Node: "b", Group: 1, For: raft.StallTimeout}})
		reported := time.Now()
		c.Await("another node leads", func() bool { return c.currentLeader(1) != "" && c.currentLeader(1) != "b" })
		if took := time.Since(reported); took > 4*time.Second {
			t.Errorf("the election came %v after the report", took)
		}
		c.Await("b follows again", func() bool { return !g.Status().Suspended })
	})
}
