package sim

import (
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage/storagetest"
)

// These tests hold up a leader's sync, and check that nothing relies on its copy meanwhile. Random power losses almost
// never hit that moment.

// startSettled starts a cluster whose replicas have applied some commands, and returns it with its leader's name.
func startSettled(t *testing.T, o Options) (*Cluster, string) {
	c := Start(t, o)
	l := c.StartLoad(1, "l", 100)
	l.AwaitMore(5)
	l.Stop()
	c.Settle(1)
	return c, c.Leader(1)
}

// patientWatchdog keeps a replica connected while its sync hangs.
func patientWatchdog(_ string, c *raft.Config) {
	c.StallLimit = time.Minute
	c.HangLimit = time.Hour
}

// proposeWithHangingSync has a leader append a command whose sync does not return until release is called.
func proposeWithHangingSync(t *testing.T, leader *Node) (index uint64, release func()) {
	hang := make(chan struct{})
	remove := leader.FS.Inject(storagetest.Fault{Classes: []storagetest.Class{storagetest.Segment}, Op: storagetest.Sync, Hang: hang})
	release = sync.OnceFunc(func() {
		remove()
		close(hang)
	})
	t.Cleanup(release)
	g := leader.Group(1)
	index = g.Status().LastIndex + 1
	g.Propose(g.Leadership().Epoch, command("x", 100), func(any, error) {})
	time.Sleep(300 * time.Millisecond) // simulated; ample for replication
	return index, release
}

func TestG01CommitWaitsForTheLeadersSync(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, leader := startSettled(t, Options{})
		c.Down(c.another(leader))
		g := c.Node(leader).Group(1)
		index, release := proposeWithHangingSync(t, c.Node(leader))
		if g.Status().CommitIndex >= index {
			t.Errorf("entry %d is committed, but only one disk has synced it", index)
		}
		release()
		c.Await("the entry is committed", func() bool { return g.Status().CommitIndex >= index })
	})
}

func TestG01SoleVoterCommitsOnlyAfterItsSync(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, leader := startSettled(t, Options{Nodes: []string{"a"}})
		g := c.Node(leader).Group(1)
		index, release := proposeWithHangingSync(t, c.Node(leader))
		if g.Status().CommitIndex >= index {
			t.Errorf("entry %d is committed, but no disk has synced it", index)
		}
		release()
		c.Await("the entry is committed", func() bool { return g.Status().CommitIndex >= index })
	})
}

func TestG01FollowerAcknowledgesOnlyAfterItsSync(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, leader := startSettled(t, Options{})
		for _, name := range c.Names() {
			if name != leader {
				slowSyncs(c.Node(name), 200*time.Millisecond)
			}
		}
		if took := timeProposal(t, c.Node(leader)); took < 200*time.Millisecond {
			t.Errorf("a command was committed after %v, before any follower had synced it", took)
		}
	})
}

// A follower acknowledges the entries that it already has, without storing them again.
func TestG01DeposedLeaderFollowsOnlyAfterItsSync(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, leader := startSettled(t, Options{Tune: patientWatchdog})
		log := c.Node(leader).Store().Log(1)
		term := log.Term()
		_, release := proposeWithHangingSync(t, c.Node(leader))
		c.Net.Partition(leader, c.Names()...)
		c.awaitSuccessor(leader)
		c.Net.Heal(leader, c.Names()...)
		time.Sleep(15 * time.Second) // simulated; the successor reconnects meanwhile
		if log.Term() != term {
			t.Errorf("the deposed leader has entered term %d with an entry that is not synced", log.Term())
		}
		release()
		c.Await("it follows", func() bool { return log.Term() > term })
	})
}

func TestG01LeaderThatLosesAnUnsyncedEntryIsNotDamaged(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, leader := startSettled(t, Options{})
		index, release := proposeWithHangingSync(t, c.Node(leader))
		afterPowerLoss := c.Node(leader).FS.Crash(0, 1)
		c.unplug(leader)
		release()
		c.CrashTo(leader, afterPowerLoss)
		c.Up(leader)
		if log := c.Node(leader).Store().Log(1); log.Damage() != nil || log.Generation() != 0 {
			t.Errorf("a watermark covered entry %d before it was synced: %v", index, log.Damage())
		}
	})
}

func TestG02ResponseThatWasHeldBackDoesNotVerifyALeader(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, leader := startSettled(t, Options{})
		_, release := proposeWithHangingSync(t, c.Node(leader))
		c.Net.Partition(leader, c.Names()...)
		time.Sleep(10 * time.Millisecond) // simulated; responses to heartbeats arrive
		time.AfterFunc(50*time.Millisecond, release)
		if c.Node(leader).Group(1).VerifyLeader(t.Context()) == nil {
			t.Error("a partitioned leader was verified by a response from before the partition")
		}
	})
}

func TestG08LeaderWithAHangingSyncIsReplaced(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, leader := startSettled(t, Options{})
		proposeWithHangingSync(t, c.Node(leader))
		if took := c.awaitSuccessor(leader); took > 3*time.Second {
			t.Errorf("no other leader for %v", took)
		}
	})
}

// awaitSuccessor waits until another node leads group 1, and returns the simulated time that this took.
func (c *Cluster) awaitSuccessor(leader string) time.Duration {
	start := time.Now()
	c.Await("another leader", func() bool {
		for _, name := range c.Names() {
			if name != leader && c.Node(name).Group(1).Leadership().Leader {
				return true
			}
		}
		return false
	})
	return time.Since(start)
}

// slowSyncs delays each sync of a node's log entries.
func slowSyncs(n *Node, delay time.Duration) {
	n.FS.Inject(storagetest.Fault{Classes: []storagetest.Class{storagetest.Segment}, Op: storagetest.Sync, Delay: delay})
}

// timeProposal returns the simulated time until a command is applied at the leader.
func timeProposal(t *testing.T, leader *Node) time.Duration {
	start := time.Now()
	done := make(chan error, 1)
	g := leader.Group(1)
	g.Propose(g.Leadership().Epoch, command("x", 100), func(_ any, err error) { done <- err })
	if err := await(t, "the command", done); err != nil {
		t.Fatal(err)
	}
	return time.Since(start)
}

func TestCommitTakesTheTimeOfOneSync(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, leader := startSettled(t, Options{})
		const delay = 50 * time.Millisecond
		for _, name := range c.Names() {
			slowSyncs(c.Node(name), delay)
		}
		if took := timeProposal(t, c.Node(leader)); took >= 2*delay {
			t.Errorf("a commit took %v with syncs of %v", took, delay)
		}
	})
}
