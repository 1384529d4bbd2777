package sim

import (
	"errors"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage/storagetest"
)

// voters returns the sorted IDs of a group's voters.
func voters(g *raft.Group) []string {
	var v []string
	for _, m := range g.Members() {
		if m.Voter {
			v = append(v, m.Replica)
		}
	}
	slices.Sort(v)
	return v
}

// awaitReplaced waits until the node's current replica is a voter, and its only member.
func (c *Cluster) awaitReplaced(name string) {
	c.T.Helper()
	c.Await(name+" is a voter under its new ID", func() bool {
		me := c.Node(name).Group(1).Status().Replica
		leader := c.currentLeader(1)
		if leader == "" {
			return false
		}
		ms := c.Node(leader).Group(1).Members()
		mine := 0
		ok := false
		for _, m := range ms {
			if m.Node == name {
				mine++
				ok = ok || (m.Replica == me && m.Voter)
			}
		}
		return ok && mine == 1
	})
}

// The cluster forms exactly once, even if nodes start in any order and crash meanwhile.
func TestClusterFormsOnceDespiteCrashes(t *testing.T) {
	points := []string{
		"create.state", "create.votes", "create.complete", "append.before", "append.synced", "term.before", "term.synced",
	}
	rounds(t, 10, func(t *testing.T, rng *rand.Rand) {
		c := New(t, Options{})
		crashed := map[string]<-chan *storagetest.FS{}
		names := c.Names()
		rng.Shuffle(3, func(i, j int) { names[i], names[j] = names[j], names[i] })
		for _, name := range names {
			if rng.IntN(2) == 0 {
				crashed[name] = c.CrashAt(name, points[rng.IntN(len(points))], rng.IntN(3), survivingPercent(rng), rng.Uint64())
			}
			c.Up(name)
			sleepRandom(rng, time.Second)
		}
		l := c.StartLoad(1, "l", 100)
		c.Await("the cluster forms and works", func() bool {
			for name, ch := range crashed {
				select {
				case fs := <-ch:
					c.CrashTo(name, fs)
					sleepRandom(rng, time.Second)
					c.Up(name)
				default:
				}
			}
			return l.Acked() >= 20
		})
		c.Disarm()
		for name, ch := range crashed {
			select {
			case fs := <-ch:
				c.CrashTo(name, fs)
				c.Up(name)
			default:
			}
		}
		l.Stop()
		c.Settle(1)
		c.Check(1)
		for _, name := range names {
			if v := voters(c.Node(name).Group(1)); len(v) != 3 {
				t.Errorf("%s knows the voters %v", name, v)
			}
		}
	})
}

// An emptied directory becomes a new voter once it has caught up, and can then complete a quorum.
func TestEmptiedDirectoryIsANewReplica(t *testing.T) {
	rounds(t, 2, func(t *testing.T, rng *rand.Rand) {
		c := Start(t, Options{Tune: shortLog})
		l := c.StartLoad(1, "l", 300)
		l.AwaitMore(50)
		name := pick(rng, c.Names())
		was := c.Node(name).Group(1).Status().Replica
		c.Crash(name, 100, 1)
		c.Wipe(name)
		c.Up(name)
		c.awaitReplaced(name)
		if now := c.Node(name).Group(1).Status().Replica; now == was {
			t.Fatalf("%s rejoined under its old ID %s", name, now)
		}
		l.AwaitMore(20)
		for _, other := range c.Names() {
			if other != name {
				c.Crash(other, 0, rng.Uint64())
				l.AwaitMore(10)
				c.Up(other)
				l.AwaitMore(10)
			}
		}
		l.Stop()
		c.Settle(1)
		c.Check(1)
	})
}

// An emptied directory does not vote or acknowledge as its predecessor, so with another node down nothing is committed.
func TestEmptiedDirectoryDoesNotVote(t *testing.T) {
	rounds(t, 2, func(t *testing.T, rng *rand.Rand) {
		c := Start(t, Options{})
		l := c.StartLoad(1, "l", 100)
		l.AwaitMore(20)
		names := c.Names()
		rng.Shuffle(3, func(i, j int) { names[i], names[j] = names[j], names[i] })
		survivor, down, emptied := names[0], names[1], names[2]
		c.PowerLoss(100, 1, down, emptied)
		c.Wipe(emptied)
		c.Up(emptied)
		time.Sleep(2 * time.Second)
		had := l.Acked()
		commit := c.Node(survivor).Group(1).Status().CommitIndex
		time.Sleep(30 * time.Second)
		if got := l.Acked(); got != had {
			t.Fatalf("%d commands were accepted by one intact and one emptied replica", got-had)
		}
		if got := c.Node(survivor).Group(1).Status().CommitIndex; got != commit {
			t.Fatalf("commit index of %s went from %d to %d", survivor, commit, got)
		}
		c.Up(down)
		c.awaitReplaced(emptied)
		l.AwaitMore(20)
		l.Stop()
		c.Settle(1)
		c.Check(1)
	})
}

// Two emptied directories of three do not form a second cluster, whether or not the third is up.
func TestTwoEmptiedDirectoriesDoNotForm(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{})
		l := c.StartLoad(1, "l", 100)
		l.AwaitMore(20)
		l.Stop()
		c.PowerLoss(100, 1, "a", "b", "c")
		c.Wipe("b")
		c.Wipe("c")
		c.Up("b")
		c.Up("c")
		time.Sleep(time.Minute)
		for _, name := range []string{"b", "c"} {
			select {
			case <-c.Node(name).Raft().Formed():
				t.Fatalf("%s has formed a cluster without the data", name)
			default:
			}
		}
		c.Up("a")
		await(t, "b joins", c.Node("b").Raft().Formed())
		time.Sleep(time.Minute)
		if leader := c.currentLeader(1); leader != "" {
			t.Fatalf("%s leads with only one intact replica", leader)
		}
	})
}

// A directory that was replaced while it was down detects its removal, and is not added again.
func TestReplacedDirectoryStops(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{Tune: shortLog})
		l := c.StartLoad(1, "l", 300)
		l.AwaitMore(20)
		c.Crash("c", 100, 1)
		old := c.Node("c").FS
		c.Wipe("c")
		c.Up("c")
		c.awaitReplaced("c")
		newer := c.Node("c").Group(1).Status().Replica
		c.Down("c")
		c.Node("c").FS = old
		c.Up("c")
		c.Await("the old directory detects its removal", func() bool { return errors.Is(c.Node("c").Group(1).Err(), raft.ErrRemoved) })
		if got := c.Node("c").Group(1).Err().Error(); !strings.Contains(got, "move the data directory away") {
			t.Errorf("the message does not say what to do: %s", got)
		}
		c.Await("the old directory is excluded", func() bool { return c.Node("c").Raft().Excluded().Err() != nil })
		l.AwaitMore(200)
		if v := voters(c.Node(c.Leader(1)).Group(1)); !slices.Contains(v, newer) || len(v) != 3 {
			t.Errorf("voters are %v; the replacement was %s", v, newer)
		}
		// The removal is persisted.
		c.Down("c")
		c.Up("c")
		if err := c.Node("c").Group(1).Err(); !errors.Is(err, raft.ErrRemoved) {
			t.Errorf("after a restart: %v", err)
		}
		l.Stop()
		c.Settle(1)
		c.Check(1)
	})
}

// A directory restored from an older copy detects the rollback and stays out.
func TestRestoredCopyStops(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := Start(t, Options{})
		l := c.StartLoad(1, "l", 300)
		l.AwaitMore(20)
		c.Down("c")
		backup := c.Node("c").FS.Kill()
		c.Up("c")
		l.AwaitMore(50)
		c.Down("c")
		c.Node("c").FS = backup
		c.Up("c")
		c.Await("the rollback is detected", func() bool { return errors.Is(c.Node("c").Group(1).Err(), raft.ErrRemoved) })
		if got := c.Node("c").Group(1).Err().Error(); !strings.Contains(got, "older copy") {
			t.Errorf("the replica stopped with %q, which does not give the reason", got)
		}
		// It stays out even if it is needed for a quorum.
		c.Crash("b", 100, 1)
		time.Sleep(2 * time.Second)
		had := l.Acked()
		time.Sleep(20 * time.Second)
		if l.Acked() != had {
			t.Error("commands were accepted by a quorum that includes the copy")
		}
		c.Up("b")
		l.AwaitMore(20)
		l.Stop()
		c.Settle(1)
		c.Check(1)
	})
}

// A copy of a running node, such as a reverted virtual machine, looks like a restart. It must still not count towards a
// quorum.
func TestRevertedNodeStops(t *testing.T) {
	for _, detectedBy := range []string{"by a running peer", "by a restarted peer"} {
		t.Run(detectedBy, func(t *testing.T) {
			bubble(t, func(t *testing.T) {
				c := Start(t, Options{})
				l := c.StartLoad(1, "l", 300)
				l.AwaitMore(20)
				backup := c.Node("c").FS.Kill() // a copy of the running node
				c.Down("b")
				l.AwaitMore(50) // acknowledged by a and c
				time.Sleep(3 * time.Second)
				c.Crash("c", 100, 1)
				time.Sleep(3 * time.Second)
				if detectedBy == "by a restarted peer" {
					c.Down("a")
					c.Up("a")
				}
				c.Node("c").FS = backup
				c.Up("c")
				c.Await("the rollback is detected", func() bool { return errors.Is(c.Node("c").Group(1).Err(), raft.ErrRemoved) })
				had := l.Acked()
				c.Down("a")
				c.Up("b")
				time.Sleep(20 * time.Second) // b and c would be a quorum without those commands
				if l.Acked() != had {
					t.Error("commands were accepted by a quorum that includes the copy")
				}
				c.Up("a")
				l.AwaitMore(20)
				c.Down("c")
				c.Wipe("c")
				c.Up("c")
				c.awaitReplaced("c")
				l.Stop()
				c.Settle(1)
				c.Check(1)
			})
		})
	}
}
