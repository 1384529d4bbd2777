package sim

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage/storagetest"
)

// A follower that was down from the start catches up under load, although it crashes twice on the way.
func TestStoppedFollowerCatchesUp(t *testing.T) {
	rounds(t, 1, func(t *testing.T, rng *rand.Rand) {
		c := Start(t, Options{Think: 20 * time.Millisecond, Tune: func(node string, rc *raft.Config) {
			shortLog(node, rc)
			rc.SnapshotBytes, rc.TrailingBytes = 256<<10, 64<<10
			rc.TransferRate = 1 << 20
		}})
		c.Leader(1)
		c.Crash("c", 0, rng.Uint64())
		l := c.StartLoad(1, "l", 16<<10)
		l.AwaitMore(150)
		for range 2 {
			c.Up("c")
			sleepRandom(rng, 2*time.Second)
			c.Crash("c", survivingPercent(rng), rng.Uint64())
			l.AwaitMore(10)
		}
		c.Up("c")
		l.AwaitMore(50)
		l.Stop()
		c.Settle(1)
		c.Check(1)
		if s := c.Node("c").Group(1).Status(); s.Installed > 1 {
			t.Errorf("c installed %d snapshots in one run: the log after the first was not pinned", s.Installed)
		}
	})
}

// A follower that stays down after a partial transfer does not prevent log truncation.
func TestLostFollowerDoesNotPinLog(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Tune: shortLog, Think: 40 * time.Millisecond})
		l := c.StartLoad(1, "l", 2000)
		l.AwaitMore(10)
		c.Crash("c", 0, 1)
		l.AwaitMore(50)
		c.Up("c")
		// It crashes while catching up.
		fs := await(t, "the snapshot import", c.CrashAt("c", "import.before", 0, 100, 1))
		c.CrashTo("c", fs)
		l.AwaitMore(50)
		leader := c.Leader(1)
		c.Await("the log is truncated again", func() bool {
			s := c.Node(leader).Group(1).Status()
			return s.FirstIndex > 50 && s.LastIndex-s.FirstIndex < 200 && s.LogBytes < 128<<10
		})
		c.Up("c")
		l.AwaitMore(10)
		l.Stop()
		c.Settle(1)
		c.Check(1)
	})
}

// The balancer waits for a snapshot transfer, which a new leader would have to repeat.
func TestLeaderStaysDuringSnapshotTransfer(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, loads := startRoster(t, "abc", func(_ string, rc *raft.Config) { rc.TransferRate = 128 << 10 })
		bulk := c.StartLoad(1, "bulk", 64<<10)
		bulk.AwaitMore(50)
		for _, l := range append(loads, bulk) {
			l.Stop()
		}
		c.change(raft.RosterChange{Drain: []string{"b", "c"}})
		c.Await("a leads", func() bool { return c.currentLeader(1) == "a" })
		term := c.Node("a").Group(1).Status().Term
		c.upEmpty("c")
		time.Sleep(3 * time.Second)
		c.change(raft.RosterChange{Resume: []string{"b"}}) // the group prefers b
		// Leadership may move as soon as the transfer has ended, so the term is checked only before that.
		c.Await("c has the snapshot", func() bool {
			now := c.Node("a").Group(1).Status().Term
			installed := c.Node("c").Group(1).Status().Installed > 0
			if !installed && now != term {
				t.Fatalf("leadership moved during the transfer: the term is %d, was %d", now, term)
			}
			return installed
		})
	})
}

// The log is truncated by size, even after many small entries.
func TestLogIsTruncatedBySize(t *testing.T) {
	bubble(t, func(t *testing.T) {
		const snapshot, trailing, large = 256 << 10, 64 << 10, 16 << 10
		c := Start(t, Options{Tune: func(_ string, rc *raft.Config) {
			rc.SnapshotBytes, rc.TrailingBytes, rc.TrailingMin = snapshot, trailing, 2
		}})
		for _, x := range []struct{ size, count int }{{20, 500}, {large, 28}} {
			l := c.StartLoad(1, fmt.Sprint("l", x.size), x.size)
			l.AwaitMore(x.count)
			l.Stop()
		}
		c.Settle(1)
		for _, name := range c.Names() {
			c.Await("the log is short", func() bool {
				return c.Node(name).Group(1).Status().LogBytes <= snapshot+trailing+3*large
			})
		}
		c.Check(1)
	})
}

// longTail lets a leader append many uncommitted entries, and retains almost no log before a snapshot.
func longTail(node string, rc *raft.Config) {
	shortLog(node, rc)
	rc.MaxInFlight, rc.TrailingMin, rc.TrailingMax, rc.TrailingBytes = 1<<20, 1, 1, 1
	rc.SnapshotBytes = 4 << 10
}

// diverge partitions the leader and makes it append tail entries. The others commit beyond more commands and truncate
// their logs. It returns the old leader, still partitioned.
func (c *Cluster) diverge(l *Load, tail, beyond int) string {
	t := c.T
	t.Helper()
	old := c.Leader(1)
	g := c.Node(old).Group(1)
	c.Net.Partition(old, c.Names()...)
	before := g.Status().LastIndex
	epoch := g.Leadership().Epoch
	completed := make(chan error, tail)
	for range tail {
		g.Propose(epoch, []byte("only here"), func(_ any, err error) { completed <- err })
	}
	for range tail {
		if err := await(t, "an answer", completed); err == nil {
			t.Fatal("a command was accepted without a quorum")
		}
	}
	if got := g.Status().LastIndex; got < before+uint64(tail)/2 {
		t.Fatalf("the log of %s has not grown: %d, was %d", old, got, before)
	}
	l.AwaitMore(beyond)
	c.Await("the others have truncated their logs", func() bool {
		for _, name := range c.Names() {
			if s := c.Node(name).Group(1).Status(); name != old && s.FirstIndex <= before+1 {
				return false
			}
		}
		return true
	})
	return old
}

// A follower with a conflicting log suffix drops it when it installs a snapshot, whether or not the suffix extends past
// the snapshot. hashicorp/raft#697 keeps it, and rejects the leader's entries until they pass its end. So the test adds
// only a few entries before it compares the logs.
func TestDivergentFollowerGetsSnapshot(t *testing.T) {
	for name, sizes := range map[string]func(rng *rand.Rand) (tail, beyond int){
		"shorter": func(rng *rand.Rand) (int, int) { return 1 + rng.IntN(20), 80 + rng.IntN(60) },
		"longer":  func(rng *rand.Rand) (int, int) { return 300 + rng.IntN(200), 40 + rng.IntN(40) },
	} {
		t.Run(name, func(t *testing.T) {
			rounds(t, 5, func(t *testing.T, rng *rand.Rand) {
				c := Start(t, Options{Tune: longTail})
				l := c.StartLoad(1, "l", 50+rng.IntN(500))
				l.AwaitMore(10 + rng.IntN(40))
				tail, beyond := sizes(rng)
				old := c.diverge(l, tail, beyond)
				l.Stop()
				// Let the leader's backoff reach its maximum while the log does not grow.
				time.Sleep(15 * time.Second)
				end := c.Node(old).Group(1).Status().LastIndex
				c.heal()
				c.Await("the snapshot is installed", func() bool { return c.Node(old).Group(1).Status().Installed > 0 })
				if at := c.Node(old).Group(1).Status().SnapshotIndex; end > at != (name == "longer") {
					t.Fatalf("bad setup: the suffix ends at %d, and the snapshot at %d", end, at)
				}
				l = c.StartLoad(1, "after", 100)
				l.AwaitMore(20)
				l.Stop()
				c.Await("all logs have the same last index", func() bool {
					last := map[uint64]bool{}
					for _, n := range c.Names() {
						last[c.Node(n).Group(1).Status().LastIndex], last[c.Node(n).Store().Log(1).Last()] = true, true
					}
					return len(last) == 1
				})
				c.checkLogs(1)
				c.Settle(1)
				c.Check(1)
			})
		})
	}
}

func retainWholeLog(rc *raft.Config) {
	rc.SnapshotBytes = 1 << 30
	rc.TrailingBytes = 1 << 30
	rc.TrailingMin = 1 << 20
	rc.TrailingMax = 1 << 20
}

// stagedFiles returns the number of files that a node has staged for group 1.
func (c *Cluster) stagedFiles(name string) int {
	return len(c.Node(name).FS.Files(c.T, "data/staging/00000001", storagetest.Staging))
}

// stageSnapshot makes node a send a snapshot to c, and calls f when c has it on disk but has not reported that yet. b
// retains its whole log.
func stageSnapshot(t *testing.T, f func(c *Cluster)) (*Cluster, *Load) {
	c := Start(t, Options{Think: 20 * time.Millisecond, Tune: func(node string, rc *raft.Config) {
		shortLog(node, rc)
		if node == "b" {
			retainWholeLog(rc)
		}
	}})
	l := c.StartLoad(1, "l", 2000)
	l.AwaitMore(10)
	c.Crash("c", 0, 1)
	c.Await("a leads", func() bool {
		leader := c.currentLeader(1)
		if leader == "b" {
			_ = c.Node("b").Group(1).TransferLeadership(context.Background(), "a")
		}
		return leader == "a"
	})
	l.AwaitMore(50)
	c.Await("a has truncated its log", func() bool { return c.Node("a").Group(1).Status().FirstIndex > 20 })
	staged := make(chan struct{})
	c.Node("c").FS.At("import.table", 0, func() {
		f(c)
		close(staged)
	})
	c.Up("c")
	await(t, "the snapshot is staged", staged)
	return c, l
}

// The sender of a staged snapshot dies before InstallSnapshot. The replica catches up from the next leader's log, drops
// the snapshot and truncates its log again.
func TestUninstalledSnapshotDoesNotPinLog(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, l := stageSnapshot(t, func(c *Cluster) { c.Net.Unplug("a") })
		c.Await("b leads", func() bool { return c.Node("b").Group(1).Leadership().Leader })
		l.AwaitMore(50)
		c.Await("c truncates its log", func() bool {
			s := c.Node("c").Group(1).Status()
			return s.FirstIndex > 60 && s.LogBytes < 128<<10
		})
		if n := c.Node("c").Group(1).Status().Installed; n != 0 {
			t.Errorf("c installed %d snapshots, want 0", n)
		}
		c.Net.Plug("a")
		l.AwaitMore(20)
		l.Stop()
		c.Settle(1)
		c.Check(1)
	})
}

// A partitioned replica drops its staged snapshot after a while, and gets another when it is reconnected.
func TestStagedSnapshotExpires(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, l := stageSnapshot(t, func(c *Cluster) { c.Net.Partition("c", "a", "b") })
		if c.stagedFiles("c") == 0 {
			t.Error("nothing is staged")
		}
		c.Await("the staged snapshot is dropped", func() bool { return c.stagedFiles("c") == 0 })
		c.heal()
		l.AwaitMore(50)
		l.Stop()
		c.Settle(1)
		c.Check(1)
	})
}

// A restart removes a staged snapshot. The replica then catches up from the next leader's log.
func TestRestartRemovesStagedSnapshot(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, l := stageSnapshot(t, func(c *Cluster) { c.Net.Unplug("a") })
		if c.stagedFiles("c") == 0 {
			t.Fatal("nothing is staged")
		}
		c.Crash("c", 100, 1)
		c.Up("c")
		if n := c.stagedFiles("c"); n != 0 {
			t.Errorf("%d staged files remain after the restart", n)
		}
		l.AwaitMore(50)
		if n := c.Node("c").Group(1).Status().Installed; n != 0 {
			t.Errorf("c installed %d snapshots, want 0", n)
		}
		c.Net.Plug("a")
		l.Stop()
		c.Settle(1)
		c.Check(1)
	})
}

// startSlowTransfer returns when c has received a part of a snapshot from a. The channel receives the chunk at which
// each later attempt starts. b retains its whole log.
func startSlowTransfer(t *testing.T) (*Cluster, <-chan uint64) {
	return startTransfer(t, 80, 512<<10)
}

// startTransfer is like startSlowTransfer, for a snapshot of so many commands of 64 KiB and a rate in bytes per second.
func startTransfer(t *testing.T, commands int, rate int64) (*Cluster, <-chan uint64) {
	return startTransferWith(t, commands, rate, retainWholeLog, nil)
}

func startTransferWith(t *testing.T, commands int, rate int64, tuneB func(*raft.Config),
	tuneMachine func(string, uint32, *Machine)) (*Cluster, <-chan uint64) {
	starts := make(chan uint64, 100)
	recordStart := func(_ []string, a slog.Attr) slog.Attr {
		if a.Key == "from_chunk" {
			starts <- a.Value.Uint64()
		}
		return a
	}
	c := Start(t, Options{Machine: tuneMachine, Tune: func(node string, rc *raft.Config) {
		shortLog(node, rc)
		rc.TransferRate = rate
		switch node {
		case "b":
			tuneB(rc)
		case "c":
			rc.Logger = slog.New(slog.NewTextHandler(io.Discard, &slog.HandlerOptions{ReplaceAttr: recordStart}))
		}
	}})
	c.lead("a")
	c.Crash("c", 0, 1)
	l := c.StartLoad(1, "l", 64<<10)
	l.AwaitMore(commands)
	l.Stop()
	c.Await("a has truncated its log", func() bool { return c.Node("a").Group(1).Status().FirstIndex > 20 })
	c.Up("c")
	await(t, "the transfer starts", starts)
	c.awaitChunks(2)
	return c, starts
}

// awaitChunks waits until c has received n chunks of 1 MiB. Each chunk has its own deadline.
func (c *Cluster) awaitChunks(n int64) {
	c.T.Helper()
	for i := int64(1); i <= n; i++ {
		c.Await(fmt.Sprintf("c has %d chunks", i), func() bool {
			return slices.ContainsFunc(c.Node("c").Group(1).Survey(), func(r raft.Report) bool { return r.Transfer.Received >= i<<20 })
		})
	}
}

// finishTransfer checks that c installs a snapshot, keeps no staged files, and agrees with the others.
func (c *Cluster) finishTransfer() {
	c.T.Helper()
	c.Await("c has the snapshot", func() bool { return c.Node("c").Group(1).Status().Installed > 0 })
	if n := c.stagedFiles("c"); n != 0 {
		c.T.Errorf("%d staged files remain", n)
	}
	c.Settle(1)
	c.Check(1)
}

func TestTransferResumesAfterBrokenConnection(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, starts := startSlowTransfer(t)
		c.Net.Reset("c")
		if chunk := await(t, "the next attempt", starts); chunk < 2 {
			t.Errorf("the transfer resumes at chunk %d, want at least 2", chunk)
		}
		c.finishTransfer()
	})
}

func TestTransferStartsOverAfterRestart(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, starts := startSlowTransfer(t)
		c.Down("c")
		c.Up("c")
		if chunk := await(t, "the next attempt", starts); chunk != 0 {
			t.Errorf("the transfer starts at chunk %d, want 0", chunk)
		}
		c.finishTransfer()
	})
}

// The third copy repeats chunks for longer than a transfer may be idle. It must still resume after a partition.
func TestTransferResumesAfterTwoRestarts(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, starts := startTransfer(t, 230, 256<<10)
		for range 2 {
			c.awaitChunks(12)
			c.Down("c")
			c.Up("c")
		}
		c.awaitChunks(10)
		for len(starts) > 0 {
			<-starts
		}
		c.Net.Partition("c", "a", "b")
		c.Net.Reset("c")
		time.Sleep(time.Second)
		c.heal()
		if chunk := await(t, "the next attempt", starts); chunk < 10 {
			t.Errorf("the transfer resumes at chunk %d, want at least 10", chunk)
		}
		c.finishTransfer()
	})
}

// The files of an interrupted transfer are removed once the replica has caught up from the log.
func TestObsoleteImportIsRemoved(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, _ := startSlowTransfer(t)
		c.Crash("a", 0, 1)
		if c.stagedFiles("c") == 0 {
			t.Fatal("nothing is staged")
		}
		c.Await("the staged files are removed", func() bool { return c.stagedFiles("c") == 0 })
		if n := c.Node("c").Group(1).Status().Installed; n != 0 {
			t.Errorf("c installed %d snapshots, want 0", n)
		}
		c.Up("a")
		c.Settle(1)
		c.Check(1)
	})
}
