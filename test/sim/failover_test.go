package sim

import (
	"math/rand/v2"
	"testing"
	"time"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
	"github.com/posthouse/posthouse/storage/tick"
)

// These tests also pin the behaviour of hashicorp/raft that raft/election.go relies on. Their times are simulated.

func TestG08SilentLeaderIsReplacedWithinASecond(t *testing.T) {
	rounds(t, 20, func(t *testing.T, rng *rand.Rand) {
		c := Start(t, Options{})
		c.Net.DelayAll(time.Millisecond)
		c.StartLoad(1, "l", 100).AwaitMore(5)
		for range 3 {
			if took := c.failOverOnce(rng); took > time.Second {
				t.Errorf("no leader for %v", took)
			}
		}
	})
}

func TestG08SlowVotesDoNotSplitAnElection(t *testing.T) {
	rounds(t, 20, func(t *testing.T, rng *rand.Rand) {
		// Simulated time stands still while a vote waits for the lock of a delayed watermark, so none is written.
		c, _ := startSettled(t, Options{
			Nodes: []string{"a", "b", "c", "d", "e"},
			Store: func(_ string, c *storage.Config) { c.WatermarkInterval = time.Hour },
		})
		c.Net.DelayAll(time.Millisecond)
		for _, name := range c.Names() {
			c.Node(name).FS.Inject(storagetest.Fault{Classes: []storagetest.Class{storagetest.Small}, Op: storagetest.Sync, Delay: 80 * time.Millisecond})
		}
		for range 3 {
			c.failOverOnce(rng)
		}
	})
}

func TestG08ElectionSucceedsIfItsSyncsOutlastTheTimeout(t *testing.T) {
	rounds(t, 20, func(t *testing.T, rng *rand.Rand) {
		c, leader := startSettled(t, Options{Store: func(_ string, c *storage.Config) { c.WatermarkInterval = time.Hour }})
		slowVotes := storagetest.Fault{Classes: []storagetest.Class{storagetest.Small}, Op: storagetest.Sync, Delay: 450 * time.Millisecond}
		for _, name := range c.Names() {
			c.Node(name).FS.Inject(slowVotes)
		}
		sleepRandom(rng, time.Second)
		c.Net.Partition(leader, c.Names()...)
		c.awaitSuccessor(leader)
	})
}

func TestG08SlowNetworkDoesNotSplitAnElection(t *testing.T) {
	rounds(t, 20, func(t *testing.T, rng *rand.Rand) {
		c, _ := startSettled(t, Options{})
		c.Net.DelayAll(70 * time.Millisecond) // more than a turn
		for range 3 {
			c.failOverOnce(rng)
		}
	})
}

// failOverOnce partitions the leader until it has a successor, and returns how long that took. It must take one term.
func (c *Cluster) failOverOnce(rng *rand.Rand) time.Duration {
	time.Sleep(3 * time.Second) // the previous leader catches up
	sleepRandom(rng, time.Second)
	leader := c.Leader(1)
	before := c.Node(leader).Group(1).Status().Term
	c.Net.Partition(leader, c.Names()...)
	took := c.awaitSuccessor(leader)
	if after := c.Node(c.another(leader)).Group(1).Status().Term; after != before+1 {
		c.T.Errorf("the election took %d terms", after-before)
	}
	c.Net.Heal(leader, c.Names()...)
	return took
}

// Just after a failover, the former leader still counts as live, and its log is as long as any.
func TestHandoverAfterAFailoverSkipsTheSilentLeader(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, leader := startSettled(t, Options{
			Nodes: []string{"a", "b", "c", "d", "e"},
			Store: func(_ string, c *storage.Config) { c.WatermarkInterval = time.Hour },
		})
		// Among equal followers, a handover tries the first member.
		silent := c.Node(leader).Group(1).Members()[0].Node
		if leader != silent {
			if err := c.Node(leader).Group(1).TransferLeadership(t.Context(), silent); err != nil {
				t.Fatal(err)
			}
		}
		c.Net.DelayAll(time.Millisecond)
		time.Sleep(3 * time.Second)
		for _, name := range c.Names() {
			slowSyncs(c.Node(name), 5*time.Millisecond) // the successor polls the followers before they have its first entry
		}
		// Fall silent just after the idle nodes have exchanged their status.
		time.Sleep(tick.Until(600*time.Millisecond) + 10*time.Millisecond)
		c.Net.Partition(silent, c.Names()...)
		c.awaitSuccessor(silent)

		successor := c.Leader(1)
		if r := c.Node(successor).Group(1).Reports()[0]; r.Self || !r.Live {
			t.Fatalf("the former leader is no candidate for the handover: %+v", r)
		}
		start := time.Now()
		c.Down(successor)
		c.Leader(1)
		if took := time.Since(start); took > 500*time.Millisecond {
			t.Errorf("the handover took %v; an attempt with a silent node times out after 600 ms", took)
		}
	})
}
