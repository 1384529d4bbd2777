package sim

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage/storagetest"
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// The watchdog disconnects a leader whose disk hangs, and the others elect a new one (hashicorp/raft#503).
func TestG08HungDiskDeposesLeader(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Tune: shortLog})
		l := c.StartLoad(1, "l", 200)
		l.AwaitMore(20)
		old := c.Leader(1)
		gate := make(chan struct{})
		remove := c.Node(old).FS.Inject(storagetest.Fault{Classes: []storagetest.Class{storagetest.Segment}, Op: storagetest.Sync, Hang: gate})
		start := time.Now()
		c.Await("another node leads", func() bool {
			for _, name := range c.Names() {
				if name != old && c.Node(name).Group(1).Leadership().Leader {
					return true
				}
			}
			return false
		})
		// Allow for the stall limit of 1 s and an election.
		if took := time.Since(start); took > 4*time.Second {
			t.Errorf("no other leader for %v", took)
		}
		if !c.Node(old).Group(1).Status().Suspended {
			t.Error("the watchdog has not suspended the replica")
		}
		// The disk recovers before the hang limit, and so does the replica.
		remove()
		close(gate)
		c.Await("the replica is reconnected", func() bool { return !c.Node(old).Group(1).Status().Suspended })
		l.AwaitMore(20)
		l.Stop()
		c.Settle(1)
		c.Check(1)
	})
}

// The same holds for a hung state machine.
func TestHungApplyDeposesLeader(t *testing.T) {
	bubble(t, func(t *testing.T) {
		var mu sync.Mutex
		var hang chan struct{}
		var where string
		c := Start(t, Options{Machine: func(node string, _ uint32, m *Machine) {
			m.Hook = func(raft.Entry) {
				mu.Lock()
				ch := hang
				if where != node {
					ch = nil
				}
				mu.Unlock()
				if ch != nil {
					<-ch
				}
			}
		}})
		l := c.StartLoad(1, "l", 200)
		l.AwaitMore(20)
		old := c.Leader(1)
		gate := make(chan struct{})
		mu.Lock()
		hang, where = gate, old
		mu.Unlock()
		c.Await("another node leads", func() bool {
			for _, name := range c.Names() {
				if name != old && c.Node(name).Group(1).Leadership().Leader {
					return true
				}
			}
			return false
		})
		mu.Lock()
		hang = nil
		mu.Unlock()
		close(gate)
		l.AwaitMore(20)
		l.Stop()
		c.Settle(1)
		c.Check(1)
	})
}

// A disk that stays hung ends the process. This test cannot use a bubble, because Fatal blocks goroutines forever.
func TestG10HungDiskEndsTheProcess(t *testing.T) {
	testenv.SoakOnly(t)
	fatal := make(chan string, 16)
	var watched atomic.Value
	c := New(t, Options{
		Tune: func(_ string, rc *raft.Config) {
			rc.StallLimit, rc.HangLimit = 500*time.Millisecond, 2*time.Second
		},
		Fatal: func(node, msg string, err error) { fatal <- node + ": " + msg + ": " + err.Error() },
	})
	for _, name := range c.Names() {
		c.Up(name)
	}
	l := c.StartLoad(1, "l", 200)
	l.AwaitMore(5)
	leader := c.Leader(1)
	watched.Store(leader)
	gate := make(chan struct{})
	c.Node(leader).FS.Inject(storagetest.Fault{Classes: []storagetest.Class{storagetest.Segment}, Op: storagetest.Sync, Hang: gate})
	msg := await(t, "the fatal error", fatal)
	if !strings.HasPrefix(msg, leader+": the disk is not responding") {
		t.Errorf("the message is %q", msg)
	}
	c.Node(leader).FS.Clear()
	close(gate)
	l.Stop()
}

// A failed fsync ends the process.
func TestG10FailedSyncEndsTheProcess(t *testing.T) {
	fatal := make(chan string, 16)
	c := New(t, Options{Fatal: func(node, msg string, err error) { fatal <- node + ": " + msg + ": " + err.Error() }})
	for _, name := range c.Names() {
		c.Up(name)
	}
	l := c.StartLoad(1, "l", 200)
	l.AwaitMore(5)
	leader := c.Leader(1)
	c.Node(leader).FS.Inject(storagetest.Fault{Classes: []storagetest.Class{storagetest.Segment}, Op: storagetest.Sync, Err: syscall.EIO})
	msg := await(t, "the fatal error", fatal)
	if !strings.HasPrefix(msg, leader+": ") || !strings.Contains(msg, "input/output error") {
		t.Errorf("the message is %q", msg)
	}
	c.Net.Unplug(leader) // simulate the exit
	l.Stop()
}

// A replica writes to its log before it campaigns. With a failed disk it exits at once, instead of being elected
// repeatedly (hashicorp/raft#614).
func TestG10FailedDiskDoesNotCampaign(t *testing.T) {
	fatal := make(chan string, 16)
	var fails atomic.Bool
	var c *Cluster
	c = New(t, Options{
		Fatal: func(node, msg string, err error) { fatal <- node + ": " + msg + ": " + err.Error() },
		Machine: func(node string, _ uint32, _ *Machine) { // the store is open, but the group is not
			if fails.Load() {
				c.Node(node).FS.Inject(storagetest.Fault{Classes: []storagetest.Class{storagetest.Segment}, Op: storagetest.Sync, Err: syscall.EIO})
			}
		},
	})
	for _, name := range c.Names() {
		c.Up(name)
	}
	l := c.StartLoad(1, "l", 200)
	l.AwaitMore(5)
	l.Stop()
	for _, name := range c.Names() {
		c.Down(name)
	}
	fails.Store(true)
	c.Up("a")
	msg := await(t, "the fatal error from the unwritable log", fatal)
	if !strings.HasPrefix(msg, "a: ") || !strings.Contains(msg, "input/output error") {
		t.Errorf("the message is %q", msg)
	}
}

// On a full disk writes wait without a time limit, and continue when there is space.
func TestG10FullDiskRecovers(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Tune: shortLog, Think: 50 * time.Millisecond})
		l := c.StartLoad(1, "l", 2000)
		l.AwaitMore(20)
		for _, name := range c.Names() {
			c.Node(name).FS.SetFree(0)
		}
		time.Sleep(time.Minute)
		had := l.Acked()
		time.Sleep(time.Minute)
		if l.Acked() != had {
			t.Error("commands were accepted on full disks")
		}
		for _, name := range c.Names() {
			c.Node(name).FS.SetFree(-1)
		}
		l.AwaitMore(50)
		l.Stop()
		c.Settle(1)
		c.Check(1)
	})
}

// blockOnFullDisk fills a node's disk during a log write, which then waits for space. The node must be under load. The
// write fails before the free space drops, because a follower that notices the drop first refuses entries instead.
func (c *Cluster) blockOnFullDisk(name string) {
	c.T.Helper()
	n := c.Node(name)
	segments := []storagetest.Class{storagetest.Segment}
	remove := n.FS.Inject(storagetest.Fault{Classes: segments, Op: storagetest.Write, Err: syscall.ENOSPC})
	defer remove()
	c.Await("a log write of "+name+" waits", func() bool { return n.Store().Space().Waiting })
	n.FS.SetFree(0)
}

// A node with a full disk still votes, but does not campaign. Like the next test, this one cannot use a bubble.
func TestG10FullDiskVotes(t *testing.T) {
	testenv.SoakOnly(t)
	t.Parallel()
	c := Start(t, Options{Groups: []uint32{1, 2}})
	l := c.StartLoad(1, "l", 2000)
	l.AwaitMore(20)
	dead := c.Leader(2)
	others := slices.DeleteFunc(c.Names(), func(name string) bool { return name == dead })
	full, healthy := others[0], others[1]
	c.Await("all replicas have the log of group 2", func() bool {
		return c.Node(full).Group(2).Status().LastIndex == c.Node(dead).Group(2).Status().LastIndex
	})
	c.blockOnFullDisk(full)
	c.Crash(dead, 0, 1)
	c.Await(healthy+" leads group 2 with the vote of "+full, func() bool { return c.Node(healthy).Group(2).Status().State == "leader" })
	c.Node(full).FS.SetFree(-1)
	c.Up(dead)
	l.AwaitMore(20)
	l.Stop()
	c.Await("all replicas have the log of group 2", func() bool {
		last := c.Node(c.Leader(2)).Group(2).Status().LastIndex
		return !slices.ContainsFunc(c.Names(), func(name string) bool { return c.Node(name).Group(2).Status().LastIndex < last })
	})
}

// A node with a full disk closes within its deadline, and leaves its data as a crash would. This test cannot use a
// bubble: writers wait for each other's locks, which stops the bubble's clock.
func TestCloseDoesNotWaitForAFullDisk(t *testing.T) {
	testenv.SoakOnly(t)
	const timeout = 2 * time.Second
	for _, role := range []string{"leader", "follower"} {
		t.Run(role, func(t *testing.T) {
			t.Parallel()
			c := Start(t, Options{Tune: shortLog})
			l := c.StartLoad(1, "l", 2000)
			l.AwaitMore(20)
			name := c.Leader(1)
			if role == "follower" {
				name = c.Names()[(slices.Index(c.Names(), name)+1)%3]
			}
			n := c.Node(name)
			full := n.FS
			c.blockOnFullDisk(name)
			if role == "leader" {
				c.Await("its log is stalled", func() bool { return n.Group(1).Status().Suspended })
			}
			p := n.detach()
			ctx, cancel := context.WithTimeout(context.Background(), timeout)
			defer cancel()
			closed := make(chan error, 1)
			go func() { closed <- errors.Join(p.raft.Close(ctx), p.store.Close()) }()
			select {
			case err := <-closed:
				// A follower's Raft may have had nothing to write, and then closes cleanly.
				if err == nil || !strings.Contains(err.Error(), "storage was not closed cleanly") || (role == "leader" && !strings.Contains(err.Error(), "raft did not stop cleanly because the disk is full")) {
					t.Errorf("Close returned %v, want an error about the full disk", err)
				}
			case <-time.After(10 * timeout):
				full.SetFree(-1)
				t.Fatal("Close is waiting for the disk")
			}
			if err := p.raft.Close(ctx); err != nil {
				t.Errorf("second Close: %v", err)
			}
			c.unplug(name)
			after := full.Crash(0, 1)
			full.SetFree(-1) // unblock the old process, so that it completes the load's proposal
			l.AwaitMore(20)
			c.CrashTo(name, after)
			c.Up(name)
			l.AwaitMore(20)
			l.Stop()
			c.Await("it has all", func() bool {
				return c.Node(name).Group(1).Status().Applied >= c.Node(c.Leader(1)).Group(1).Status().CommitIndex
			})
		})
	}
}

// While its followers' disks hang, a leader refuses proposals beyond its limits at once.
func TestG07LeaderBoundsProposals(t *testing.T) {
	bubble(t, func(t *testing.T) {
		const limit = 1 << 20
		c := Start(t, Options{Tune: func(_ string, rc *raft.Config) { rc.MaxProposalBytes = limit }})
		leader := c.Leader(1)
		g := c.Node(leader).Group(1)
		gate := make(chan struct{})
		for _, name := range c.Names() {
			if name != leader {
				c.Node(name).FS.Inject(storagetest.Fault{Classes: []storagetest.Class{storagetest.Segment}, Op: storagetest.Sync, Hang: gate})
			}
		}
		const size, n = 32 << 10, 2000
		epoch := g.Leadership().Epoch
		before := c.Node(leader).Store().Log(1).Bytes()
		var overloaded, other atomic.Int64
		record := c.Ledger.Publisher("flood", address(1))
		for range n {
			sent, id := record.Send()
			g.Propose(epoch, command(id, size), func(_ any, err error) {
				outcome, ok := outcomeOf(err)
				if !ok {
					t.Errorf("proposal %s: unexpected error %v", id, err)
				}
				record.Settle(sent, outcome)
				if errors.Is(err, raft.ErrOverloaded) {
					overloaded.Add(1)
				} else {
					other.Add(1)
				}
			})
			if _, bytes := g.Status().Proposals, g.Status().ProposalBytes; bytes > limit {
				t.Fatalf("%d bytes are queued, above the limit of %d", bytes, limit)
			}
		}
		if got := overloaded.Load(); got < n-limit/size-10 {
			t.Errorf("only %d of %d commands were refused", got, n)
		}
		// The leader keeps waiting, because it cannot distinguish these disks from slow ones until the followers exit.
		since := time.Now()
		c.Await("the disks have hung for 5 s", func() bool { return time.Since(since) > 5*time.Second })
		if grown := c.Node(leader).Store().Log(1).Bytes() - before; grown > 8*size {
			t.Errorf("the log grew by %d uncommitted bytes", grown)
		}
		for _, name := range c.Names() {
			c.Node(name).FS.Clear()
		}
		close(gate)
		c.Await("all proposals have completed", func() bool { return other.Load()+overloaded.Load() == n })
		l := c.StartLoad(1, "l", 200)
		l.AwaitMore(20)
		l.Stop()
		c.Settle(1)
		c.Check(1)
	})
}

// A replica that has lost acknowledged entries, payloads or its votes stays out until the others have a leader. It then
// rejoins as a new member, even if it crashes on the way.
func TestDamagedLogIsReseeded(t *testing.T) {
	for i, x := range []struct {
		name  string
		apply func(testing.TB, *storagetest.FS)
	}{
		{"end of the log", damage},
		{"votes", func(t testing.TB, fs *storagetest.FS) { fs.Delete(t, "data/votes") }},
		{"segment list", func(t testing.TB, fs *storagetest.FS) { fs.Delete(t, "data/log/00000001.list") }},
		{"older payloads", func(t testing.TB, fs *storagetest.FS) {
			segments := segmentsOf(t, fs)
			fs.Delete(t, segments[max(len(segments)-3, 0)])
		}},
	} {
		t.Run(x.name, func(t *testing.T) { testReseed(t, 2*uint64(i), x.apply) })
	}
}

// testReseed runs the rounds for one kind of damage. They cycle through the crash points from firstPoint on.
func testReseed(t *testing.T, firstPoint uint64, apply func(testing.TB, *storagetest.FS)) {
	t.Parallel()
	seeds(t, 2, func(t *testing.T, seed uint64) {
		rng := random(seed)
		c := Start(t, Options{Tune: shortLog})
		l := c.StartLoad(1, "l", 300)
		l.AwaitMore(100)
		name := pick(rng, c.Names())
		was := c.Node(name).Group(1).Status().Replica
		time.Sleep(time.Second) // let storage write its watermarks
		c.Crash(name, 100, 1)
		apply(t, c.Node(name).FS)
		points := []string{
			"reseed.marked", "reseed.discarded", "list.before", "list.synced", "reseed.done", "vote.written", "append.before",
		}
		point := points[(firstPoint+seed)%uint64(len(points))]
		t.Logf("%s crashes at %s", name, point)
		crashed := c.CrashAt(name, point, 0, survivingPercent(rng), rng.Uint64())
		c.Up(name)
		select {
		case fs := <-crashed:
			c.CrashTo(name, fs)
			c.Up(name)
		case <-time.After(5 * time.Second):
			c.Disarm()
		}
		c.Await("the replica rejoins under a new ID", func() bool { return c.Node(name).Group(1).Status().Replica != was })
		c.awaitReplaced(name)
		l.AwaitMore(20)
		l.Stop()
		c.Settle(1)
		c.Check(1)
	})
}

// Without another leader a damaged log is not discarded, because it may be the best copy.
func TestDamagedLogWaitsForALeader(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Tune: shortLog})
		l := c.StartLoad(1, "l", 300)
		l.AwaitMore(100)
		time.Sleep(time.Second)
		l.Stop()
		c.PowerLoss(100, 1, c.Names()...)
		damage(t, c.Node("a").FS)
		c.Up("a")
		c.Up("b")
		time.Sleep(time.Minute)
		if leader := c.currentLeader(1); leader != "" {
			t.Fatalf("%s leads with the vote of a damaged log", leader)
		}
		if c.Node("a").Store().Log(1).Damage() == nil {
			t.Fatal("the damaged log was discarded without a leader")
		}
		c.Up("c")
		c.awaitReplaced("a")
		c.Settle(1)
		c.Check(1)
	})
}

// A single node with a damaged log reports an error and leaves the log alone.
func TestSingleNodeReportsAndKeepsADamagedLog(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Nodes: []string{"a"}, Tune: shortLog})
		l := c.StartLoad(1, "l", 300)
		l.AwaitMore(100)
		l.Stop()
		time.Sleep(time.Second)
		c.Crash("a", 100, 1)
		damage(t, c.Node("a").FS)
		c.Up("a")
		g := c.Node("a").Group(1)
		c.Await("the replica reports the damage", func() bool { return errors.Is(g.Err(), raft.ErrInconsistent) })
		if c.Node("a").Store().Log(1).Damage() == nil {
			t.Error("the damaged log was discarded")
		}
	})
}

// damage truncates the last segment of group 1 that has entries by more than a torn write would.
func damage(t testing.TB, fs *storagetest.FS) {
	t.Helper()
	for _, f := range slices.Backward(segmentsOf(t, fs)) {
		if size := fs.Size(t, f); size > 300 {
			fs.Truncate(t, f, size/2)
			return
		}
	}
	t.Fatal("no segment has entries")
}

// segmentsOf returns the segments of group 1, oldest first.
func segmentsOf(t testing.TB, fs *storagetest.FS) []string {
	t.Helper()
	return slices.DeleteFunc(fs.Files(t, "data", storagetest.Segment), func(f string) bool {
		return !strings.HasPrefix(f, "data/log/00000001.")
	})
}

// Stuck payloads do not pin their segments. They are readable after their move, also on a replica that got them with a
// snapshot and on one that got them from that replica.
func TestStuckPayloadsOutliveTheirSegments(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Tune: shortLog})
		l := c.StartLoad(1, "l", 400)
		l.AwaitMore(stuckEvery + 10)
		first := c.Leader(1)
		old := segmentsOf(t, c.Node(first).FS)
		c.Await("the segments with the first stuck payload are deleted", func() bool {
			return segmentsOf(t, c.Node(first).FS)[0] > old[len(old)-1]
		})
		for _, name := range c.Names() {
			c.Down(name)
			c.Wipe(name)
			c.Up(name)
			c.awaitReplaced(name)
			l.AwaitMore(20)
		}
		l.Stop()
		c.Settle(1)
		c.Check(1)
	})
}

// Leaders are rebalanced when a node leaves or returns.
func TestLeadersAreSpread(t *testing.T) {
	bubble(t, func(t *testing.T) {
		groups := []uint32{0, 1, 2, 3, 4, 5}
		c := Start(t, Options{Groups: groups, Tune: func(_ string, rc *raft.Config) { rc.NoBalance = false }})
		spread := func() map[string]int {
			n := map[string]int{}
			for _, g := range groups {
				n[c.currentLeader(g)]++
			}
			return n
		}
		c.Await("two leaders per node", func() bool { s := spread(); return s["a"] == 2 && s["b"] == 2 && s["c"] == 2 })
		c.Down("b")
		c.Await("three leaders per node", func() bool { s := spread(); return s["a"] == 3 && s["c"] == 3 })
		c.Up("b")
		c.Await("two leaders per node", func() bool { s := spread(); return s["a"] == 2 && s["b"] == 2 && s["c"] == 2 })
		// They then stay where they are.
		terms := func() (ts []uint64) {
			for _, g := range groups {
				ts = append(ts, c.Node(c.Leader(g)).Group(g).Status().Term)
			}
			return ts
		}
		before := terms()
		time.Sleep(15 * time.Second)
		for i, term := range terms() {
			if term != before[i] {
				t.Errorf("group %d: leadership moved without a reason (term %d, was %d)", groups[i], term, before[i])
			}
		}
	})
}

// The balancer gives no leadership to a node with a full disk.
func TestNoLeadershipMovesToAFullDisk(t *testing.T) {
	bubble(t, func(t *testing.T) {
		groups := []uint32{0, 1, 2}
		c := Start(t, Options{Groups: groups, Tune: func(_ string, rc *raft.Config) { rc.NoBalance = false }})
		led := func() (n int) { // groups led by b
			for _, g := range groups {
				if c.currentLeader(g) == "b" {
					n++
				}
			}
			return n
		}
		c.Await("b leads a group", func() bool { return led() == 1 })
		c.Down("b")
		c.Up("b")
		c.Node("b").FS.SetFree(512 << 10) // enough for this test's writes
		time.Sleep(time.Minute)
		if led() != 0 {
			t.Error("b leads a group, and its disk is full")
		}
		c.Node("b").FS.SetFree(-1)
		c.Await("b leads a group again", func() bool { return led() == 1 })
	})
}

// When the preferred node returns, leadership goes straight back to it, not through the third node.
func TestLeadershipReturnsInOneTransfer(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Tune: func(_ string, rc *raft.Config) { rc.NoBalance, rc.BalanceStable = false, 0 }})
		c.Await("b leads", func() bool { return c.currentLeader(1) == "b" })
		c.Settle(1)
		if err := c.Node("b").Group(1).TransferLeadership(t.Context(), "c"); err != nil { // without b, a is preferred
			t.Fatal(err)
		}
		c.Down("b")
		time.Sleep(3 * time.Second)
		c.Up("b")
		c.Await("b leads again", func() bool {
			if c.currentLeader(1) == "a" {
				t.Fatal("leadership moved to a, although b is back")
			}
			return c.currentLeader(1) == "b"
		})
	})
}

// A leader hands over before it closes, so no election timeout is needed.
func TestCloseHandsOver(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{})
		l := c.StartLoad(1, "l", 200)
		l.AwaitMore(20)
		for range 3 {
			leader := c.Leader(1)
			start := time.Now()
			c.Down(leader)
			c.Leader(1)
			if took := time.Since(start); took > 500*time.Millisecond {
				t.Errorf("no leader for %v after a graceful stop; the election timeout is 600 ms", took)
			}
			l.AwaitMore(5)
			c.Up(leader)
			l.AwaitMore(5)
		}
		l.Stop()
		if l.unknown.Load() > 0 {
			t.Errorf("%d outcomes unknown after graceful stops", l.unknown.Load())
		}
		c.Settle(1)
		c.Check(1)
	})
}

// A second leadership transfer waits for the first. If it were refused, a closing node would stop in the middle of the
// first.
func TestLeadershipTransfersAreSerialized(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{})
		for range 10 {
			leader := c.Leader(1)
			c.Settle(1)
			g, errs := c.Node(leader).Group(1), make(chan error, 2)
			for _, to := range c.Names() {
				if to != leader {
					go func() {
						err := g.TransferLeadership(t.Context(), to)
						if g.Status().State == "leader" {
							t.Errorf("a transfer returned %v, and %s still leads", err, leader)
						}
						errs <- err
					}()
				}
			}
			one, other := <-errs, <-errs
			if (one == nil) == (other == nil) || !errors.Is(errors.Join(one, other), raft.ErrNotLeader) {
				t.Fatalf("concurrent transfers returned %v and %v; want one success and one ErrNotLeader", one, other)
			}
		}
	})
}

// A transfer to a follower that is behind queues a request for an append. If the follower catches up first, that append
// is empty, and the idle pacer must not delay it. The library picks the order at random, so the test has many rounds.
func TestLeadershipTransfersToAFollowerThatIsBehind(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{})
		l := c.StartLoad(1, "l", 200)
		transfer := func(from, to string) {
			l.AwaitMore(2)
			c.Net.Unblock(from, to)
			if err := c.Node(from).Group(1).TransferLeadership(t.Context(), to); err != nil {
				t.Fatal(err)
			}
		}
		for range 20 {
			first := c.Leader(1)
			followers := slices.DeleteFunc(c.Names(), func(name string) bool { return name == first })
			second, behind := followers[0], followers[1]
			c.Net.Block(first, behind)
			c.Net.Block(second, behind)
			transfer(first, second)
			c.Net.Unblock(first, behind)
			transfer(second, behind)
		}
		l.Stop()
	})
}

// After a transfer to an unreachable follower has timed out, a closing leader tries the other follower at once.
func TestLeadershipTransferSucceedsAfterAFailedOne(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{})
		l := c.StartLoad(1, "l", 200)
		for range 10 {
			leader := c.Leader(1)
			followers := slices.DeleteFunc(c.Names(), func(name string) bool { return name == leader })
			c.Net.Block(leader, followers[0])
			l.AwaitMore(2)
			g := c.Node(leader).Group(1)
			if err := g.TransferLeadership(t.Context(), followers[0]); err == nil {
				t.Fatal("leadership moved to an unreachable follower")
			}
			if err := g.TransferLeadership(t.Context(), followers[1]); err != nil {
				t.Fatal(err)
			}
			c.Net.Unblock(leader, followers[0])
			l.AwaitMore(2)
		}
		l.Stop()
	})
}

// hashicorp/raft would never finish the second transfer; see raft/internal/transport/handover.go.
func TestG08RepeatedTransfersToAnUnreachableFollowerDoNotStopTheLeader(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{})
		l := c.StartLoad(1, "l", 200)
		leader := c.Leader(1)
		follower := c.another(leader)
		c.Net.Partition(follower, c.Names()...)
		l.AwaitMore(5)
		g := c.Node(leader).Group(1)
		term := g.Status().Term
		for range 3 {
			if err := g.TransferLeadership(t.Context(), follower); err == nil {
				t.Fatal("leadership moved to an unreachable follower")
			}
			l.AwaitMore(5)
		}
		if g.Status().Term != term {
			t.Fatal("the group continued only after an election")
		}

		c.Net.Heal(follower, c.Names()...)
		c.Await("the follower takes over", func() bool { return g.TransferLeadership(t.Context(), follower) == nil })
		l.Stop()
	})
}

// VerifyLeader fails without a quorum.
func TestVerifyLeaderSucceedsOnlyOnALeaderWithAQuorum(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{})
		leader := c.Leader(1)
		g := c.Node(leader).Group(1)
		if err := g.VerifyLeader(context.Background()); err != nil {
			t.Fatal(err)
		}
		for _, name := range c.Names() {
			if name != leader {
				if err := c.Node(name).Group(1).VerifyLeader(context.Background()); !errors.Is(err, raft.ErrNotLeader) {
					t.Errorf("%s: %v", name, err)
				}
			}
		}
		c.Net.Partition(leader, c.Names()...)
		if err := g.VerifyLeader(context.Background()); err == nil {
			t.Error("VerifyLeader succeeded on a partitioned leader")
		}
	})
}

// The watchdog checks an idle node less often, which must not delay it. The times are simulated.
func TestG08WatchdogIsPunctualAfterIdleness(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c, _ := startSettled(t, Options{})
		for phase := 10 * time.Millisecond; phase < 400*time.Millisecond; phase += 100 * time.Millisecond {
			time.Sleep(4*time.Second + tick.Until(2*time.Second) + phase)
			leader := c.Node(c.Leader(1))
			due := time.After(1100 * time.Millisecond) // the stall limit and one check
			_, release := proposeWithHangingSync(t, leader)
			<-due
			if !leader.Group(1).Status().Suspended {
				t.Errorf("phase %v: the watchdog has not suspended the replica", phase)
			}
			release()
		}
	})
}
