package sim

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage/storagetest"
)

// A leader whose disk hangs does not stay leader: the watchdog cuts its streams, and the others go on (hashicorp/raft#503).
func TestG08HangingDiskCostsTheLeadership(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Tune: small})
		l := c.StartLoad(1, "l", 200)
		l.AwaitMore(20)
		old := c.Leader(1)
		gate := make(chan struct{})
		remove := c.Node(old).FS.Inject(storagetest.Fault{Classes: []storagetest.Class{storagetest.LogWAL}, Op: storagetest.Sync, Hang: gate})
		began := time.Now()
		c.Await("another node leads", func() bool {
			for _, name := range c.Names() {
				if name != old && c.Node(name).Group(1).Leadership().Leader {
					return true
				}
			}
			return false
		})
		// The stall limit of a second, and an election.
		if took := time.Since(began); took > 4*time.Second {
			t.Errorf("no other leader for %v", took)
		}
		if !c.Node(old).Group(1).Status().Suspended {
			t.Error("the watchdog has not cut the streams")
		}
		// In less than the hang limit the disk is back, and so is the replica.
		remove()
		close(gate)
		c.Await("the streams are back", func() bool { return !c.Node(old).Group(1).Status().Suspended })
		l.AwaitMore(20)
		l.Stop()
		c.Settle(1)
		c.Check(1)
	})
}

// The same for a state machine that hangs.
func TestHangingApplyCostsTheLeadership(t *testing.T) {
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

// A disk that does not come back ends the process, with a message. (Not in a bubble: where a process would end, goroutines
// stand still for ever.)
func TestG10HungDiskEndsTheProcess(t *testing.T) {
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
	c.Node(leader).FS.Inject(storagetest.Fault{Classes: []storagetest.Class{storagetest.LogWAL}, Op: storagetest.Sync, Hang: gate})
	msg := await(t, "the end of the process", fatal)
	if !strings.HasPrefix(msg, leader+": the disk is not responding") {
		t.Errorf("the message is %q", msg)
	}
	c.Node(leader).FS.Clear()
	close(gate)
	l.Stop()
}

// A failed fsync ends the process, and nothing of what was being written is acknowledged.
func TestG10FailedSyncEndsTheProcess(t *testing.T) {
	fatal := make(chan string, 16)
	c := New(t, Options{Fatal: func(node, msg string, err error) { fatal <- node + ": " + msg + ": " + err.Error() }})
	for _, name := range c.Names() {
		c.Up(name)
	}
	l := c.StartLoad(1, "l", 200)
	l.AwaitMore(5)
	leader := c.Leader(1)
	c.Node(leader).FS.Inject(storagetest.Fault{Classes: []storagetest.Class{storagetest.LogWAL}, Op: storagetest.Sync, Err: syscall.EIO})
	msg := await(t, "the end of the process", fatal)
	if !strings.HasPrefix(msg, leader+": ") || !strings.Contains(msg, "input/output error") {
		t.Errorf("the message is %q", msg)
	}
	c.Net.Unplug(leader) // the process would be gone
	l.Stop()
}

// A replica that is opened again writes to its log before it may stand for election: one whose disk does not take it ends at once, alone as
// it is, and not when it was elected. (The others would elect it again and again, hashicorp/raft#614.)
func TestG10FailedDiskStandsForNothing(t *testing.T) {
	fatal := make(chan string, 16)
	var fails atomic.Bool
	var c *Cluster
	c = New(t, Options{
		Fatal: func(node, msg string, err error) { fatal <- node + ": " + msg + ": " + err.Error() },
		Machine: func(node string, _ uint32, _ *Machine) { // the store is open, the group is not
			if fails.Load() {
				c.Node(node).FS.Inject(storagetest.Fault{Classes: []storagetest.Class{storagetest.LogWAL}, Op: storagetest.Sync, Err: syscall.EIO})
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
	msg := await(t, "the end of a process whose log can't be written", fatal)
	if !strings.HasPrefix(msg, "a: ") || !strings.Contains(msg, "input/output error") {
		t.Errorf("the message is %q", msg)
	}
}

// A full disk is no error: writes wait, the leadership moves, and when there is space everything goes on, however long it
// took (time waiting for space counts for no hang).
func TestG10FullDiskHeals(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Tune: small, Think: 50 * time.Millisecond})
		l := c.StartLoad(1, "l", 2000)
		l.AwaitMore(20)
		for _, name := range c.Names() {
			c.Node(name).FS.SetFree(0)
		}
		time.Sleep(time.Minute)
		had := l.Acked()
		time.Sleep(time.Minute)
		if l.Acked() != had {
			t.Error("commands are accepted without any space")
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

// A node whose disk somebody else has filled to the last byte still votes, for one that can write. It does not stand for election
// itself: it would win, and then wait with its first entry. (Not in a bubble, as the next one.)
func TestG10FullDiskVotes(t *testing.T) {
	t.Parallel()
	c := Start(t, Options{Groups: []uint32{1, 2}})
	l := c.StartLoad(1, "l", 2000)
	l.AwaitMore(20)
	dead := c.Leader(2)
	others := slices.DeleteFunc(c.Names(), func(name string) bool { return name == dead })
	full, sound := others[0], others[1]
	c.Await("all have all of group 2", func() bool {
		return c.Node(full).Group(2).Status().LastIndex == c.Node(dead).Group(2).Status().LastIndex
	})
	c.Node(full).FS.SetFree(0)
	c.Await("writes to group 1 wait", func() bool { return c.Node(full).Store().Space().Waiting })
	c.Crash(dead, 0, 1)
	c.Await(sound+" leads group 2, by the vote of "+full, func() bool { return c.Node(sound).Group(2).Status().State == "leader" })
	c.Node(full).FS.SetFree(-1)
	c.Up(dead)
	l.AwaitMore(20)
	l.Stop()
	c.Await("all have all of group 2", func() bool {
		last := c.Node(c.Leader(2)).Group(2).Status().LastIndex
		return !slices.ContainsFunc(c.Names(), func(name string) bool { return c.Node(name).Group(2).Status().LastIndex < last })
	})
}

// A node whose disk is full can be stopped, in the time that it is given; it leaves what a crash would leave. (Not in a bubble: one whose
// goroutines wait for a lock stands still, and behind a full disk writers wait for each other.)
func TestCloseDoesNotWaitForAFullDisk(t *testing.T) {
	const patience = 2 * time.Second
	for _, whose := range []string{"leader", "follower"} {
		t.Run(whose, func(t *testing.T) {
			t.Parallel()
			c := Start(t, Options{Tune: small})
			l := c.StartLoad(1, "l", 2000)
			l.AwaitMore(20)
			name := c.Leader(1)
			if whose == "follower" {
				name = c.Names()[(slices.Index(c.Names(), name)+1)%3]
			}
			n := c.Node(name)
			full := n.FS
			full.SetFree(0)
			c.Await("its writes wait", func() bool { return n.Store().Space().Waiting })
			if whose == "leader" {
				// So far only a background write may be waiting, while the log still reuses an old file.
				c.Await("its log is stalled", func() bool { return n.Group(1).Status().Suspended })
			}
			p := n.take()
			ctx, cancel := context.WithTimeout(context.Background(), patience)
			defer cancel()
			closed := make(chan error, 1)
			go func() { closed <- errors.Join(p.raft.Close(ctx), p.store.Close()) }()
			select {
			case err := <-closed:
				// A follower whose log has nothing to write when it is closed has a Raft that waits for nothing.
				if err == nil || !strings.Contains(err.Error(), "storage is left as it is") || whose == "leader" && !strings.Contains(err.Error(), "raft did not stop cleanly because the disk is full") {
					t.Errorf("it does not say why: %v", err)
				}
			case <-time.After(10 * patience):
				full.SetFree(-1)
				t.Fatal("it waits for its disk")
			}
			if err := p.raft.Close(ctx); err != nil {
				t.Errorf("closed again: %v", err)
			}
			c.darken(name)
			after := full.Crash(0, 1)
			full.SetFree(-1) // what stands still there is nobody's any more, and tells the load so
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

// A leader takes no more than its bounds while its followers' disks stand still, and says so at once.
func TestG07LeaderTakesNoMoreThanItsBounds(t *testing.T) {
	bubble(t, func(t *testing.T) {
		const most = 1 << 20
		c := Start(t, Options{Tune: func(_ string, rc *raft.Config) { rc.MaxProposalBytes = most }})
		leader := c.Leader(1)
		g := c.Node(leader).Group(1)
		gate := make(chan struct{})
		for _, name := range c.Names() {
			if name != leader {
				c.Node(name).FS.Inject(storagetest.Fault{Classes: []storagetest.Class{storagetest.LogWAL}, Op: storagetest.Sync, Hang: gate})
			}
		}
		const size, n = 32 << 10, 2000
		turn := g.Leadership().Epoch
		before := c.Node(leader).Store().Log(1).Bytes()
		var overloaded, other atomic.Int64
		page := c.Ledger.Publisher("flood", address(1))
		for range n {
			sent, id := page.Send()
			g.Propose(turn, command(id, size), func(_ any, err error) {
				outcome, ok := outcomeOf(err)
				if !ok {
					t.Errorf("proposal %s: %v is none of the classes", id, err)
				}
				page.Settle(sent, outcome)
				if errors.Is(err, raft.ErrOverloaded) {
					overloaded.Add(1)
				} else {
					other.Add(1)
				}
			})
			if _, bytes := g.Status().Proposals, g.Status().ProposalBytes; bytes > most {
				t.Fatalf("%d bytes wait, the bound is %d", bytes, most)
			}
		}
		if got := overloaded.Load(); got < n-most/size-10 {
			t.Errorf("only %d of %d commands were refused", got, n)
		}
		c.Await("the others are answered", func() bool { return other.Load()+overloaded.Load() == n })
		if grown := c.Node(leader).Store().Log(1).Bytes() - before; grown > 8*size {
			t.Errorf("the log grew by %d bytes that nobody else has", grown)
		}
		for _, name := range c.Names() {
			c.Node(name).FS.Clear()
		}
		close(gate)
		l := c.StartLoad(1, "l", 200)
		l.AwaitMore(20)
		l.Stop()
		c.Settle(1)
		c.Check(1)
	})
}

// A replica that has lost entries that it had acknowledged, or its votes, neither votes nor serves; when the others demonstrably go on without it,
// it comes back as a new member, and catches up. It may crash on the way.
func TestDamagedLogIsSeededAgain(t *testing.T) {
	rounds(t, 4, func(t *testing.T, rng *rand.Rand) {
		c := Start(t, Options{Tune: small})
		l := c.StartLoad(1, "l", 300)
		l.AwaitMore(100)
		name := pick(rng, c.Names())
		was := c.Node(name).Group(1).Status().Replica
		time.Sleep(time.Second) // the marks are written
		c.Crash(name, 100, 1)
		if rng.IntN(2) == 0 {
			damage(t, c.Node(name).FS)
		} else {
			c.Node(name).FS.Delete(t, "data/votes")
		}
		points := []string{"reseed.marked", "reseed.before", "reseed.synced", "reseed.done", "vote.written", "append.before"}
		point := points[rng.IntN(len(points))]
		t.Logf("%s crashes at %s", name, point)
		crashed := c.CrashAt(name, point, 0, survives(rng), rng.Uint64())
		c.Up(name)
		select {
		case fs := <-crashed:
			c.CrashTo(name, fs)
			c.Up(name)
		case <-time.After(5 * time.Second):
			c.Disarm()
		}
		c.Await("it comes back under another id", func() bool { return c.Node(name).Group(1).Status().Replica != was })
		c.replaced(name)
		l.AwaitMore(20)
		l.Stop()
		c.Settle(1)
		c.Check(1)
	})
}

// While nobody else leads, a damaged log is left alone: it may be the best there is.
func TestDamagedLogWaitsForALeader(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Tune: small})
		l := c.StartLoad(1, "l", 300)
		l.AwaitMore(100)
		time.Sleep(time.Second)
		l.Stop()
		c.PowerLoss(100, 1, c.Names()...)
		damage(t, c.Node("a").FS)
		c.Up("a")
		c.Up("b")
		time.Sleep(time.Minute)
		if leader := c.leaderNow(1); leader != "" {
			t.Fatalf("%s leads with the vote of a damaged log", leader)
		}
		if c.Node("a").Store().Log(1).Damage() == nil {
			t.Fatal("discarded the damaged log, with nobody to take its place")
		}
		c.Up("c")
		c.replaced("a")
		c.Settle(1)
		c.Check(1)
	})
}

// A cluster of one with a damaged log has nobody to be seeded by: it says so, and touches nothing.
func TestDamagedLogOfOne(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Nodes: []string{"a"}, Tune: small})
		l := c.StartLoad(1, "l", 300)
		l.AwaitMore(100)
		l.Stop()
		time.Sleep(time.Second)
		c.Crash("a", 100, 1)
		damage(t, c.Node("a").FS)
		c.Up("a")
		g := c.Node("a").Group(1)
		c.Await("it says so", func() bool { return errors.Is(g.Err(), raft.ErrInconsistent) })
		if c.Node("a").Store().Log(1).Damage() == nil {
			t.Error("discarded the damaged log")
		}
	})
}

// damage cuts the end off the write-ahead log in use, further back than a torn write would.
func damage(t testing.TB, fs *storagetest.FS) {
	t.Helper()
	var last string
	for _, f := range fs.Files(t, "data", storagetest.LogWAL) {
		if strings.HasPrefix(f, "data/log/") {
			last = f
		}
	}
	size := fs.Size(t, last)
	if size < 4096 {
		t.Fatalf("%s has %d bytes only", last, size)
	}
	fs.Cut(t, last, size-size/3)
}

// Leaders are spread over the nodes, and again when a node goes or comes.
func TestLeadersAreSpread(t *testing.T) {
	bubble(t, func(t *testing.T) {
		groups := []uint32{0, 1, 2, 3, 4, 5}
		c := Start(t, Options{Groups: groups, Tune: func(_ string, rc *raft.Config) { rc.NoBalance = false }})
		spread := func() map[string]int {
			n := map[string]int{}
			for _, g := range groups {
				n[c.leaderNow(g)]++
			}
			return n
		}
		c.Await("two leaders a node", func() bool { s := spread(); return s["a"] == 2 && s["b"] == 2 && s["c"] == 2 })
		c.Down("b")
		c.Await("three leaders a node", func() bool { s := spread(); return s["a"] == 3 && s["c"] == 3 })
		c.Up("b")
		c.Await("two leaders a node", func() bool { s := spread(); return s["a"] == 2 && s["b"] == 2 && s["c"] == 2 })
		// And there they stay.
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
				t.Errorf("group %d: the leadership moved for nothing (term %d, was %d)", groups[i], term, before[i])
			}
		}
	})
}

// A node whose disk is full gets no leadership: it could soon write nothing of what it leads.
func TestNoLeadershipMovesToAFullDisk(t *testing.T) {
	bubble(t, func(t *testing.T) {
		groups := []uint32{0, 1, 2}
		c := Start(t, Options{Groups: groups, Tune: func(_ string, rc *raft.Config) { rc.NoBalance = false }})
		led := func() (n int) { // by b
			for _, g := range groups {
				if c.leaderNow(g) == "b" {
					n++
				}
			}
			return n
		}
		c.Await("b leads a group", func() bool { return led() == 1 })
		c.Down("b")
		c.Up("b")
		c.Node("b").FS.SetFree(512 << 10) // enough for what is written here
		time.Sleep(time.Minute)
		if led() != 0 {
			t.Error("b leads a group, and its disk is full")
		}
		c.Node("b").FS.SetFree(-1)
		c.Await("b leads a group again", func() bool { return led() == 1 })
	})
}

// A node is back soon after another has taken over. The leadership goes straight back to it, not to the third, which has been there for longer.
func TestALeadershipReturnsInOneMove(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Tune: func(_ string, rc *raft.Config) { rc.NoBalance, rc.BalanceStable = false, 0 }})
		c.Await("b leads", func() bool { return c.leaderNow(1) == "b" })
		c.Settle(1)
		if err := c.Node("b").Group(1).TransferLeadership(t.Context(), "c"); err != nil { // without b, a is preferred
			t.Fatal(err)
		}
		c.Down("b")
		time.Sleep(3 * time.Second)
		c.Up("b")
		c.Await("b leads again", func() bool {
			if c.leaderNow(1) == "a" {
				t.Fatal("the leadership has gone to a, though b is back")
			}
			return c.leaderNow(1) == "b"
		})
	})
}

// Closing a leader hands the leadership over first: nobody has to notice its absence.
func TestCloseHandsOver(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{})
		l := c.StartLoad(1, "l", 200)
		l.AwaitMore(20)
		for range 3 {
			leader := c.Leader(1)
			began := time.Now()
			c.Down(leader)
			c.Leader(1)
			if took := time.Since(began); took > 500*time.Millisecond {
				t.Errorf("no leader for %v after a graceful stop; the election time-out is 600 ms", took)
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

// A node may be closed while it hands a leadership over. The second transfer must wait for the first: were it refused, the node
// would go in the middle of that.
func TestTransfersOfLeadershipTakeTurns(t *testing.T) {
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
							t.Errorf("a transfer has ended with %v, and %s leads still", err, leader)
						}
						errs <- err
					}()
				}
			}
			one, other := <-errs, <-errs
			if (one == nil) == (other == nil) || !errors.Is(errors.Join(one, other), raft.ErrNotLeader) {
				t.Fatalf("two transfers at once: %v, and %v; want one to succeed, and the other to find no leader", one, other)
			}
		}
	})
}

// VerifyLeader says no when a majority is out of reach.
func TestVerifyLeader(t *testing.T) {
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
			t.Error("an isolated leader is confirmed")
		}
	})
}
