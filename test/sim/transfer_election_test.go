package sim

import (
	"math/rand/v2"
	"sync/atomic"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// startCopyFromA returns when c has a part of a snapshot from a. No log reaches back far enough for c.
func startCopyFromA(t *testing.T) (*Cluster, <-chan uint64) {
	return startTransferWith(t, 100, 256<<10, func(*raft.Config) {}, nil)
}

// deposeA cuts node a off until b has won an election.
func (c *Cluster) deposeA() {
	c.Net.Partition("a", "b", "c")
	c.Await("b is elected", func() bool { return c.Node("b").Group(1).Status().State == "leader" })
}

func TestG12TransferSurvivesElections(t *testing.T) {
	rounds(t, 1, func(t *testing.T, rng *rand.Rand) {
		c, starts := startCopyFromA(t)
		l := c.StartLoad(1, "during", 100)
		for range 3 {
			c.deposeA()
			sleepRandom(rng, time.Second)
			c.heal()
			if chunk := await(t, "the next attempt", starts); chunk < 2 {
				t.Fatalf("the transfer resumes at chunk %d, want at least 2", chunk)
			}
			l.AwaitMore(20)
		}
		g := c.Node("c").Group(1)
		c.Await("c has the snapshot", func() bool { return g.Status().Installed > 0 })
		c.deposeA() // c still needs the entries that only a has pinned
		c.heal()
		c.Await("c has caught up", g.CaughtUp)
		l.Stop()
		if n := g.Status().Installed; n != 1 {
			t.Errorf("c has installed %d snapshots, want 1", n)
		}
		c.finishTransfer()
	})
}

func TestG08LeadershipDoesNotReturnToASourceThatStallsAgain(t *testing.T) {
	bubble(t, func(t *testing.T) {
		var stalls atomic.Bool
		c, starts := startTransferWith(t, 100, 256<<10, func(*raft.Config) {}, func(node string, _ uint32, m *Machine) {
			m.Hook = func(raft.Entry) {
				if node == "a" && stalls.Swap(false) {
					time.Sleep(3 * time.Second) // simulated
				}
			}
		})
		g := c.Node("a").Group(1)
		stallSource := func() (nextChunk uint64) {
			c.Await("a leads", func() bool { return g.Leadership().Leader })
			stalls.Store(true)
			g.Propose(g.Leadership().Epoch, command("x", 100), func(any, error) {})
			return await(t, "the next attempt", starts)
		}
		if chunk := stallSource(); chunk < 2 {
			t.Fatalf("after one stall, the transfer resumes at chunk %d, want at least 2", chunk)
		}
		stallSource()
		if leader := c.Leader(1); leader != "b" {
			t.Errorf("after two stalls, %s leads, want b", leader)
		}
	})
}

// A source that stays away is soon replaced, and then yields to its replacement.
func TestTransferStartsOverWithoutItsSource(t *testing.T) {
	testenv.SoakOnly(t)
	bubble(t, func(t *testing.T) {
		c, starts := startCopyFromA(t)
		c.awaitChunks(4)
		c.deposeA()
		deposed := time.Now()
		await(t, "the transfer from b", starts)
		if waited := time.Since(deposed); waited > 7*time.Second {
			t.Errorf("b has waited %v for a source that is away", waited)
		}
		c.heal()
		c.Await("b commits", func() bool { return c.currentLeader(1) == "b" })
		c.awaitChunks(2)
		if err := c.Node("b").Group(1).TransferLeadership(t.Context(), "a"); err != nil {
			t.Fatal(err)
		}
		if chunk := await(t, "the next attempt", starts); chunk < 2 {
			t.Errorf("the transfer resumes at chunk %d, want at least 2", chunk)
		}
		c.finishTransfer()
	})
}
