package sim

import (
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// A replica that was down for a long time catches up as soon as it returns, without waiting for the library's backoff.
func TestReturningReplicaCatchesUpAtOnce(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{})
		l := c.StartLoad(1, "l", 200)
		for i, name := range append(c.Names(), c.Names()...) {
			l.AwaitMore(50)
			if name == c.Leader(1) {
				continue
			}
			c.Crash(name, 0, 1)
			time.Sleep(25*time.Second + time.Duration(i)*time.Second) // the library's backoff has reached 10 s
			c.Up(name)
			start := time.Now()
			c.Await("the replica has caught up", func() bool {
				g := c.Node(name).Group(1)
				return g != nil && g.CaughtUp()
			})
			if took := time.Since(start); took > 1500*time.Millisecond {
				t.Errorf("%s caught up only after %v", name, took)
			}
		}
		l.Stop()
		c.Settle(1)
		c.Check(1)
	})
}

// The same holds for a replica that crashed during a snapshot transfer, which starts over.
func TestSnapshotStartsOverAtOnceAfterCrash(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Tune: shortLog})
		l := c.StartLoad(1, "l", 200)
		l.AwaitMore(50)
		c.Crash("c", 0, 1)
		c.Wipe("c")
		l.AwaitMore(200)
		dead := c.CrashAt("c", "import.before", 0, 100, 1)
		c.Up("c")
		c.CrashTo("c", await(t, "the snapshot import", dead))
		time.Sleep(63 * time.Second) // a 10 s backoff has just begun
		c.Up("c")
		start := time.Now()
		c.Await("c has caught up", func() bool { return c.Node("c").Group(1).CaughtUp() })
		if took := time.Since(start); took > 1500*time.Millisecond {
			t.Errorf("c caught up only after %v", took)
		}
		c.Await("no staged files remain", func() bool { return c.stagedFiles("c") == 0 })
		l.Stop()
		c.Settle(1)
		c.Check(1)
	})
}

// The leader warns about a failed snapshot transfer while the follower is still down, and does not warn again when the follower
// returns.
func TestFailedSnapshotTransferIsLoggedWhenItFails(t *testing.T) {
	bubble(t, func(t *testing.T) {
		var warnings atomic.Int64
		c := Start(t, Options{Tune: shortLog, Logged: func(line string) {
			if strings.Contains(line, "cannot transfer a snapshot") {
				warnings.Add(1)
			}
		}})
		l := c.StartLoad(1, "l", 200)
		l.AwaitMore(50)
		c.Crash("c", 0, 1)
		c.Wipe("c")
		l.AwaitMore(200)
		l.Stop()
		time.Sleep(time.Minute) // so that an earlier warning cannot make the rate limit suppress the next one
		warnings.Store(0)
		dead := c.CrashAt("c", "import.before", 0, 100, 1)
		c.Up("c")
		c.CrashTo("c", await(t, "the snapshot import", dead))
		time.Sleep(2 * time.Minute)
		if warnings.Swap(0) == 0 {
			t.Error("got no warning while c was down")
		}
		c.Up("c")
		c.Await("c has caught up", func() bool { return c.Node("c").Group(1).CaughtUp() })
		if got := warnings.Load(); got != 0 {
			t.Errorf("got %d warnings after c returned, want none", got)
		}
	})
}

// A new replica is partitioned, in one or both directions, during its snapshot transfer, and may crash meanwhile. It
// catches up afterwards.
func TestReplicaCatchesUpAfterAPartitionedSnapshotTransfer(t *testing.T) {
	testenv.SoakOnly(t)
	rounds(t, 2, func(t *testing.T, rng *rand.Rand) {
		c := Start(t, Options{Groups: []uint32{1, 2}, Think: 20 * time.Millisecond, Tune: func(node string, rc *raft.Config) {
			shortLog(node, rc)
			rc.TransferRate = 2 << 20
		}})
		loads := []*Load{c.StartLoad(1, "large", 4000), c.StartLoad(2, "small", 20)}
		loads[0].AwaitMore(100)
		c.Crash("c", 0, rng.Uint64())
		c.Wipe("c")
		for range 1 + rng.IntN(3) {
			c.Up("c")
			sleepRandom(rng, []time.Duration{200 * time.Millisecond, 3 * time.Second}[rng.IntN(2)])
			switch rng.IntN(3) {
			case 0:
				c.Net.Partition("c", "a", "b")
			case 1:
				c.Net.Block("a", "c")
				c.Net.Block("b", "c")
			case 2:
				c.Net.Block("c", "a")
				c.Net.Block("c", "b")
			}
			sleepRandom(rng, 20*time.Second)
			if rng.IntN(4) > 0 {
				c.Crash("c", survivingPercent(rng), rng.Uint64())
				sleepRandom(rng, 10*time.Second)
			} else {
				c.Down("c")
			}
			c.Net.Heal("c", "a", "b")
		}
		c.Up("c")
		for i, l := range loads {
			c.Await("the replica has caught up", func() bool { return c.Node("c").Group(uint32(i + 1)).CaughtUp() })
			l.Stop()
			c.Settle(uint32(i + 1))
			c.Check(uint32(i + 1))
		}
	})
}

// A replica that loses its connections while catching up continues at full speed, even if nothing new is proposed.
func TestIdleGroupCatchesUpAfterReset(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Think: time.Millisecond})
		l := c.StartLoad(1, "l", 20)
		l.AwaitMore(10)
		c.Crash("c", 0, 1)
		l.AwaitMore(1000)
		l.Stop()
		c.Net.Delay(c.Leader(1), "c", 10*time.Millisecond) // slow it down enough to interrupt it
		c.Up("c")
		g := c.Node("c").Group(1)
		c.Await("c has started to catch up", func() bool { return g.Status().Applied > 100 })
		if g.CaughtUp() {
			t.Fatal("c caught up before it could be interrupted")
		}
		c.Net.Reset("c")
		start := time.Now()
		c.Await("the replica has caught up", g.CaughtUp)
		if took := time.Since(start); took > 2*time.Second {
			t.Errorf("c caught up only after %v", took)
		}
		c.Net.DelayAll(delay)
		c.Settle(1)
		c.Check(1)
	})
}

// A follower with high latency keeps up with many small commands.
func TestSlowFollowerKeepsUp(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Think: time.Millisecond})
		leader := c.Leader(1)
		far := c.another(leader)
		c.Net.Delay(leader, far, 50*time.Millisecond)
		l := c.StartLoad(1, "l", 20)
		l.AwaitMore(1000)
		has := c.Node(far).Group(1).Status().Applied
		if lag := c.Node(leader).Group(1).Status().Applied - has; lag > 200 { // 35 entries arrive during one append
			t.Errorf("%s lacks %d of 1000 entries", far, lag)
		}
		l.Stop()
		c.Net.DelayAll(delay)
		c.Settle(1)
		c.Check(1)
	})
}

// Dead pooled connections from an earlier term do not delay an election.
func TestStaleConnectionsDoNotDelayElection(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{})
		first := c.Leader(1)
		second := c.another(first)
		move := func(from, to string) {
			t.Helper()
			time.Sleep(time.Second)
			start := time.Now()
			if err := c.Node(from).Group(1).TransferLeadership(t.Context(), to); err != nil {
				t.Fatal(err)
			}
			c.Await(to+" leads", func() bool { return c.currentLeader(1) == to })
			if took := time.Since(start); took > 300*time.Millisecond {
				t.Errorf("%s became leader only after %v", to, took)
			}
		}
		move(first, second)
		time.Sleep(time.Second)
		c.Net.Reset(first)
		move(second, first)
	})
}

// another returns any node other than name.
func (c *Cluster) another(name string) string {
	return slices.DeleteFunc(c.Names(), func(n string) bool { return n == name })[0]
}
