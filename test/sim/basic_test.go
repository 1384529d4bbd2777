package sim

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

var roundsFlag = flag.Int("rounds", 0, "rounds of each random scenario (0 for its default)")

// rounds runs a scenario with n seeds, each in its own synctest bubble.
func rounds(t *testing.T, n int, f func(t *testing.T, rng *rand.Rand)) {
	t.Helper()
	seeds(t, n, func(t *testing.T, seed uint64) { f(t, random(seed)) })
}

// seeds is like rounds but passes the seed to f. Outside the soak it uses at most three seeds, unless -rounds is set.
func seeds(t *testing.T, n int, f func(t *testing.T, seed uint64)) {
	t.Helper()
	n = testenv.Size(min(n, 3), n)
	if *roundsFlag > 0 {
		n = *roundsFlag
	}
	for seed := range testenv.Seeds(n) {
		t.Run(fmt.Sprintf("seed=%d", seed), func(t *testing.T) {
			bubble(t, func(t *testing.T) { f(t, seed) })
		})
	}
}

func random(seed uint64) *rand.Rand { return rand.New(rand.NewPCG(seed, 7)) }

func bubble(t *testing.T, f func(t *testing.T)) {
	t.Helper()
	t.Parallel()
	synctest.Test(t, f)
}

// shortLog limits the log, so that snapshots, truncation and transfers are frequent.
func shortLog(_ string, c *raft.Config) {
	c.SnapshotBytes = 16 << 10
	c.TrailingBytes = 4 << 10
	c.TrailingMin = 2
	c.TrailingMax = 32
}

// sleepRandom sleeps for a random time below limit.
func sleepRandom(rng *rand.Rand, limit time.Duration) {
	time.Sleep(time.Duration(rng.Int64N(int64(limit))))
}

// survivingPercent picks the percentage of unsynced blocks that survive a crash. It is usually 0, which exposes missing
// syncs, and otherwise random, which exposes assumptions about write order.
func survivingPercent(rng *rand.Rand) int {
	if rng.IntN(5) < 3 {
		return 0
	}
	return rng.IntN(101)
}

func TestGroupKeepsCommittingWhileEachNodeRestarts(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{})
		l := c.StartLoad(1, "l", 200)
		l.AwaitMore(50)
		for _, name := range c.Names() {
			c.Down(name)
			l.AwaitMore(20)
			c.Up(name)
			l.AwaitMore(20)
		}
		l.Stop()
		c.Settle(1)
		c.Check(1)
	})
}

// A single node forms a cluster at once.
func TestSingleNodeFormsAClusterAndSurvivesACrash(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Nodes: []string{"a"}, Tune: shortLog})
		l := c.StartLoad(1, "l", 500)
		l.AwaitMore(200)
		c.Crash("a", 0, 1)
		c.Up("a")
		l.AwaitMore(200)
		l.Stop()
		c.Settle(1)
		c.Check(1)
	})
}

// Several groups share the listener and the log.
func TestGroupsThatShareALogSurviveACrash(t *testing.T) {
	bubble(t, func(t *testing.T) {
		groups := []uint32{0, 1, 2}
		c := Start(t, Options{Groups: groups, Tune: shortLog, Think: 30 * time.Millisecond})
		var loads []*Load
		for _, g := range groups {
			loads = append(loads, c.StartLoad(g, "l", 300))
		}
		for _, l := range loads {
			l.AwaitMore(30)
		}
		c.Crash("b", 50, 3)
		for _, l := range loads {
			l.AwaitMore(30)
		}
		c.Up("b")
		for i, l := range loads {
			l.AwaitMore(30)
			l.Stop()
			c.Settle(groups[i])
			c.Check(groups[i])
		}
	})
}
