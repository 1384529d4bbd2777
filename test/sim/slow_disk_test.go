package sim

import (
	"context"
	"log/slog"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// uncontended avoids the writes that would wait for the lock of a delayed sync, during which simulated time stands still.
func uncontended(_ string, c *storage.Config) {
	c.WatermarkInterval = time.Hour
	c.CollectInterval = time.Hour
	c.SpaceInterval = time.Second
}

// slowDisks delays all syncs of the nodes.
func (c *Cluster) slowDisks(sync time.Duration, names ...string) {
	for _, name := range names {
		c.Node(name).FS.Inject(storagetest.Fault{Op: storagetest.Sync, Delay: sync})
	}
}

func TestSlowDisksGiveSlowService(t *testing.T) {
	for _, sync := range []time.Duration{700 * time.Millisecond, 1500 * time.Millisecond, 3 * time.Second} {
		t.Run(sync.String(), func(t *testing.T) {
			rounds(t, testenv.Size(1, 10), func(t *testing.T, rng *rand.Rand) {
				c, leader := startSettled(t, Options{Store: uncontended})
				term := c.Node(leader).Group(1).Status().Term
				sleepRandom(rng, time.Second)
				c.slowDisks(sync, c.Names()...)
				l := c.StartLoad(1, "slow", 3000) // the fourth command starts a segment, which takes several syncs
				l.AwaitMore(5)
				if now := c.Node(leader).Group(1).Status().Term; now != term {
					t.Fatalf("slow disks have caused %d elections", now-term)
				}

				sleepRandom(rng, sync)
				c.Net.Partition(leader, c.Names()...)
				c.awaitSuccessor(leader)
				l.AwaitMore(1)
				if now := c.Node(c.another(leader)).Group(1).Status().Term; now != term+1 {
					t.Errorf("the election took %d terms", now-term)
				}

				for _, name := range c.Names() {
					c.Node(name).FS.Clear()
				}
				time.Sleep(sync) // simulated; the last slow syncs end
				c.heal()
				l.AwaitMore(10)
				l.Stop()
				c.Settle(1)
				c.Check(1)
				leader = c.Leader(1)
				proposeWithHangingSync(t, c.Node(leader))
				if took := c.awaitSuccessor(leader); took > 3*time.Second {
					t.Errorf("the disks are fast again, but a hung leader stayed for %v", took)
				}
			})
		})
	}
}

func TestG08OneSlowDiskGetsNoAllowance(t *testing.T) {
	rounds(t, testenv.Size(1, 10), func(t *testing.T, rng *rand.Rand) {
		c := Start(t, Options{Store: uncontended, Think: 200 * time.Millisecond, Tune: func(_ string, rc *raft.Config) { rc.NoBalance = false }})
		c.Await("the preferred node leads", func() bool { return c.currentLeader(1) == "b" })
		sleepRandom(rng, time.Second)
		slowSyncs(c.Node("b"), 2*time.Second)
		l := c.StartLoad(1, "l", 100)
		if took := c.awaitSuccessor("b"); took > 3*time.Second {
			t.Errorf("no other leader for %v", took)
		}
		l.AwaitMore(5)
		l.Stop()
		for end := time.Now().Add(12 * time.Second); time.Now().Before(end); time.Sleep(100 * time.Millisecond) {
			if c.Node("b").Group(1).Status().State == "leader" {
				t.Fatal("the balancer has returned the leadership to the slow node")
			}
		}
		c.Node("b").FS.Clear()
	})
}

func TestG08PastSlowSyncGivesNoAllowance(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, leader := startSettled(t, Options{Store: uncontended})
		follower := c.Node(c.another(leader))
		slowSyncs(follower, 1500*time.Millisecond)
		timeProposal(t, c.Node(leader))
		time.Sleep(10 * time.Second) // simulated; the cluster is idle
		follower.FS.Clear()
		proposeWithHangingSync(t, c.Node(leader))
		if took := c.awaitSuccessor(leader); took > 3*time.Second {
			t.Errorf("a hung leader stayed for %v", took)
		}
	})
}

func TestIdleClusterKeepsABoundedAllowance(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, leader := startSettled(t, Options{Store: uncontended})
		for _, name := range c.Names() {
			slowSyncs(c.Node(name), 6*time.Second)
		}
		timeProposal(t, c.Node(leader))
		timeProposal(t, c.Node(leader))
		time.Sleep(15 * time.Second) // simulated; the cluster is idle
		if got := c.Node(leader).Group(1).DiskAllowance(); got < 39*time.Second || got > 40*time.Second {
			t.Errorf("the allowance is %v, want the maximum of about 40s", got)
		}
	})
}

// A follower responds to heartbeats during a sync, but not to those of a leader that it has helped to replace.
func TestG02SyncingFollowerDoesNotVerifyADeposedLeader(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, _ := startSettled(t, Options{Store: uncontended, Tune: func(node string, rc *raft.Config) {
			patientWatchdog(node, rc)
			if node == "a" {
				rc.HeartbeatTimeout = 3 * time.Second // its lease outlasts the election
			}
		}})
		c.lead("a")
		c.Net.Partition("a", c.Names()...)
		c.Net.Reset("a")
		c.awaitSuccessor("a")
		successor, follower := "b", "c"
		if !c.Node("b").Group(1).Leadership().Leader {
			successor, follower = "c", "b"
		}
		slowSyncs(c.Node(follower), 5*time.Second)
		proposeWithHangingSync(t, c.Node(successor))
		deposed := c.Node("a").Group(1)
		if !deposed.Leadership().Leader {
			t.Fatal("bad setup: the lease has ended")
		}
		c.Net.Heal("a", follower)
		if deposed.VerifyLeader(t.Context()) == nil {
			t.Error("a deposed leader was verified")
		}
	})
}

// A sync takes longer than a router's lease, and two take longer than the limit for a stalled leader.
func TestSlowDisksKeepLeadersAndLeases(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := startStallClusterWith(t, uncontended)
		for _, name := range c.Names() {
			slowSyncs(c.Node(name), 3*time.Second)
		}
		consumer := c.consume("c", "billing")
		publisher := c.StartPublisher("a", c.topic)
		c.Await("messages flow", func() bool {
			for _, name := range c.Names() {
				if problems := c.Node(name).Waypoint().Status().NotReady; len(problems) > 0 {
					t.Fatalf("%s is not ready: %v", name, problems)
				}
			}
			if leaders := c.leaders(); leaders != "abca" {
				t.Fatalf("the leaders have changed to %q", leaders)
			}
			return consumer.received() > 16
		})
		publisher.Stop()
		c.checkLedger(consumer)
	})
}

func TestVerifyLeaderDoesNotWaitForSlowSyncs(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, leader := startSettled(t, Options{Store: uncontended})
		for _, name := range c.Names() {
			slowSyncs(c.Node(name), 3*time.Second)
		}
		timeProposal(t, c.Node(leader))
		c.StartLoad(1, "first", 100)
		c.StartLoad(1, "second", 100)
		time.Sleep(100 * time.Millisecond) // simulated; both have proposed
		ctx, cancel := context.WithTimeout(t.Context(), 500*time.Millisecond)
		defer cancel()
		if err := c.Node(leader).Group(1).VerifyLeader(ctx); err != nil {
			t.Error(err)
		}
	})
}

func TestCutWaitsForSlowCommits(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, leader := startSettled(t, Options{Store: uncontended})
		for _, name := range c.Names() {
			slowSyncs(c.Node(name), 3*time.Second)
		}
		c.StartLoad(1, "slow", 100).AwaitMore(1)
		time.Sleep(100 * time.Millisecond) // simulated; the next command is in flight
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		if _, err := c.Node(leader).Raft().Cut(ctx); err != nil {
			t.Error(err)
		}
	})
}

// Each group's first term needs a watermark. This test cannot use a bubble, because the groups wait for each other's locks.
func TestManyGroupsFormOnSlowDisks(t *testing.T) {
	testenv.SoakOnly(t)
	t.Parallel()
	var groups []uint32
	for id := range uint32(25) {
		groups = append(groups, id)
	}
	c := New(t, Options{Groups: groups, Log: slog.LevelError})
	for _, name := range c.Names() {
		c.unplug(name)
		c.Up(name)
	}
	c.slowDisks(700*time.Millisecond, c.Names()...)
	for _, name := range c.Names() {
		c.Net.Plug(name)
	}
	for _, id := range groups {
		c.Leader(id)
	}
}
