package sim

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// recoveryConfig opens the store of a node that is down. The caller closes it.
func (c *Cluster) recoveryConfig(name string, tune ...func(*storage.Config)) raft.RecoveryConfig {
	c.T.Helper()
	n := c.Node(name)
	sc := storagetest.Config(c.T, n.FS, "data")
	sc.Node, sc.SegmentBytes, sc.Logger = name, 8<<10, slog.New(slog.DiscardHandler)
	for _, f := range tune {
		f(&sc)
	}
	store, err := storage.Open(context.Background(), sc)
	if err != nil {
		c.T.Fatal(err)
	}
	cfg := raft.RecoveryConfig{Store: store, Machines: map[uint32]raft.StateMachine{}, Peers: c.peers(), Clock: n.Clock.Now, Fatal: sc.Fatal}
	for _, id := range c.opts.Groups {
		state, err := store.State(id)
		if err != nil {
			c.T.Fatal(err)
		}
		cfg.Machines[id] = NewMachine(state, c.T.Errorf)
	}
	return cfg
}

// recover runs raft.Recover on a node that is down.
func (c *Cluster) recover(name string) {
	c.T.Helper()
	cfg := c.recoveryConfig(name)
	if err := errors.Join(raft.Recover(context.Background(), cfg), cfg.Store.Close()); err != nil {
		c.T.Fatalf("recover %s: %v", name, err)
	}
}

func (c *Cluster) others(name string) (others []string) {
	for _, other := range c.Names() {
		if other != name {
			others = append(others, other)
		}
	}
	return others
}

// replaceAll starts the named nodes with empty disks, and waits until they vote.
func (c *Cluster) replaceAll(names ...string) {
	c.T.Helper()
	for _, name := range names {
		c.Wipe(name)
		c.Up(name)
	}
	for _, name := range names {
		c.awaitReplaced(name)
	}
}

// The leader's disk has every accepted command, also after a power loss, and so has the cluster that is recovered from
// it. A second recovery starts from a node that joined after the first.
func TestTwoRecoveriesInARowLoseNoCommand(t *testing.T) {
	rounds(t, 1, func(t *testing.T, rng *rand.Rand) {
		c := Start(t, Options{Groups: []uint32{0, 1}, Tune: shortLog})
		l := c.StartLoad(1, "l", 300)
		for range 2 {
			l.AwaitMore(150)
			survivor := c.Leader(1)
			before := c.Node(survivor).Raft().Formation()
			c.PowerLoss(survivingPercent(rng), rng.Uint64(), c.Names()...)
			c.recover(survivor)
			c.Up(survivor)
			l.AwaitMore(20)
			f := c.Node(survivor).Raft().Formation()
			if f.Generation <= before.Generation || f.Predecessors[len(before.Predecessors)] != before.ID {
				t.Fatalf("formation %+v does not follow %+v", f, before)
			}
			others := c.others(survivor)
			c.replaceAll(others...)
			c.Await("all groups have three voters", func() bool { return len(voters(c.Node(others[0]).Group(0))) == 3 })
			c.Down(survivor)
			l.AwaitMore(20)
			c.Up(survivor)
		}
		l.Stop()
		c.Settle(1)
		c.Check(1)
	})
}

// startLoaded starts a cluster with the groups 0 and 1, and returns once all nodes have the same commands.
func startLoaded(t *testing.T, o Options) *Cluster {
	o.Groups = []uint32{0, 1}
	c := Start(t, o)
	c.load("before", 100)
	return c
}

// load proposes n commands to group 1, and verifies all running replicas.
func (c *Cluster) load(name string, n int) {
	c.T.Helper()
	l := c.StartLoad(1, name, 300)
	l.AwaitMore(n)
	l.Stop()
	c.Settle(1)
	c.Check(1)
}

func (c *Cluster) downAll() {
	for _, name := range c.Names() {
		c.Down(name)
	}
}

// awaitFenced waits until a node is excluded for the given reason, and verifies that it still has its commands.
func (c *Cluster) awaitFenced(name, reason string) {
	c.T.Helper()
	excluded := c.Node(name).Raft().Excluded()
	await(c.T, name+" is fenced", excluded.Done())
	if err := context.Cause(excluded); !errors.Is(err, raft.ErrRemoved) || !strings.Contains(err.Error(), reason) {
		c.T.Fatalf("%s is excluded with %q, want %q", name, err, reason)
	}
	if c.Node(name).Machine(1).Count() == 0 {
		c.T.Fatalf("%s has lost its state", name)
	}
}

// A power loss at any point of a recovery leaves a directory that is unchanged or refuses to start, and the next
// recovery loses nothing.
func TestRecoveryInterruptedByPowerLossCanBeRepeated(t *testing.T) {
	points := []string{"append.before", "append.synced", "commit.done", "flush.done", "truncate.marked", "segment.sealed",
		"list.synced", "term.synced", "record.committed", "record.durable"}
	rounds(t, 1, func(t *testing.T, rng *rand.Rand) {
		c := startLoaded(t, Options{Tune: shortLog})
		old := c.Node("a").Raft().Formation().ID
		c.PowerLoss(0, 0, c.Names()...)
		survivor := c.Node("a")
		cfg := c.recoveryConfig("a")
		cfg.Repair = func(apply func(uint32, []byte) (any, error)) error {
			_, err := apply(0, []byte("repair"))
			return err
		}
		var crashes []<-chan *storagetest.FS
		for _, point := range points {
			for skip := range 4 {
				if testenv.Soak() || skip == rng.IntN(3) {
					crashes = append(crashes, survivor.FS.CrashAt(point, skip, survivingPercent(rng), rng.Uint64()))
				}
			}
		}
		if err := errors.Join(raft.Recover(context.Background(), cfg), cfg.Store.Close()); err != nil {
			t.Fatal(err)
		}
		refused := 0
		for _, crash := range crashes {
			if len(crash) == 0 {
				continue
			}
			survivor.FS = <-crash
			switch err := c.TryUp("a"); {
			case errors.Is(err, raft.ErrRecoveryInterrupted):
				refused++
			case err != nil:
				t.Fatal(err)
			case survivor.Raft().Formation().ID == old && survivor.Group(1).Status().LastIndex > 1<<20:
				t.Fatal("a half-recovered directory has started")
			}
			c.Down("a")
			if a := c.assess("a", ""); !a.Replicas[0].Voter || !a.Replicas[1].Voter {
				t.Errorf("an interrupted recovery looks like an incomplete copy: %+v", a)
			}
			c.recover("a")
			c.Up("a")
			c.Settle(1)
			c.Check(1)
			c.Down("a")
		}
		if refused == 0 {
			t.Error("no crash has interrupted the recovery")
		}
	})
}

// Two empty nodes that have joined the survivor follow it after its recovery, without a restart. When the old
// directories return together, they are fenced before they elect a leader.
func TestRecoverFencesOldMembers(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := startLoaded(t, Options{})
		c.downAll()
		old := map[string]*storagetest.FS{"a": c.Node("a").FS, "b": c.Node("b").FS}
		c.Up("c")
		for name := range old {
			c.Wipe(name)
			c.Up(name)
			await(t, name+" joins", c.Node(name).Raft().Formed())
		}
		c.Down("c")
		c.recover("c")
		c.Up("c")
		c.awaitMembers("abc")
		c.load("recovered", 20)

		c.downAll()
		c.Up("c")
		// The old members reach each other at once, and c only after an election timeout.
		for name := range old {
			c.Net.Delay(name, "c", 250*time.Millisecond)
			c.Net.Delay("c", name, 250*time.Millisecond)
		}
		for name, fs := range old {
			c.Node(name).FS = fs
			c.Up(name)
		}
		terms := map[string]uint64{"a": c.Node("a").Store().Log(1).Term(), "b": c.Node("b").Store().Log(1).Term()}
		for name := range old {
			c.awaitFenced(name, "recovered without this data directory")
			if term := c.Node(name).Store().Log(1).Term(); term != terms[name] {
				t.Errorf("%s went from term %d to %d", name, terms[name], term)
			}
		}
		if err := context.Cause(c.Node("c").Raft().Excluded()); err != nil {
			t.Fatal(err)
		}
		c.downAll()
		c.Up("a")
		c.awaitFenced("a", "recovered without this data directory")
	})
}

// Of two recovered survivors exactly one remains: the later one, unless other nodes have joined the earlier one.
func TestOnlyOneOfTwoRecoveredSurvivorsRemains(t *testing.T) {
	for winner, loser := range map[string]string{"a": "b", "b": "a"} {
		t.Run(winner, func(t *testing.T) {
			bubble(t, func(t *testing.T) {
				c := startLoaded(t, Options{})
				c.downAll()
				c.recover("a")
				c.Up("a")
				if winner == "a" {
					c.replaceAll("c")
				}
				c.Node("b").Clock.Set(30 * 365 * 24 * time.Hour) // a bubble's time is too early to count
				c.recover("b")
				c.Node("b").Clock.Set(0)
				c.Up("b")
				c.awaitFenced(loser, "more than one data directory")
				c.Down(loser)
				c.replaceAll(loser)
				c.load("after", 5)
			})
		})
	}
}

// restore fills the empty directory of a node with the states of a running one.
func (c *Cluster) restore(name string, from *Node) {
	c.T.Helper()
	must := func(err error) {
		c.T.Helper()
		if err != nil {
			c.T.Fatal(err)
		}
	}
	c.Wipe(name)
	cfg := c.recoveryConfig(name)
	for _, id := range c.opts.Groups {
		source, err := from.Store().State(id)
		must(err)
		target, err := cfg.Store.State(id)
		must(err)
		export, err := source.Export(context.Background())
		must(err)
		im, err := target.Import(export.Header())
		must(err)
		for !im.Done() {
			chunk, _, err := export.Chunk(im.Next())
			must(err)
			_, err = im.Put(chunk)
			must(err)
		}
		must(errors.Join(im.Finish(context.Background(), storage.SnapshotRecord{}), im.Close(), export.Close()))
	}
	cfg.Restored, cfg.Source = true, from.Raft().Formation()
	must(errors.Join(raft.Recover(context.Background(), cfg), cfg.Store.Close()))
}

// A restored node serves only once all its peers are empty, and until then does not disturb the original cluster. Then it
// fences an original member that returns.
func TestRestoreNeedsEmptyPeers(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := startLoaded(t, Options{})
		awaitProblem := func(name, text string) {
			t.Helper()
			c.Await(name+" reports that "+text, func() bool { return strings.Contains(c.Node(name).Raft().JoinStatus().Problem, text) })
		}
		c.Down("a")
		c.restore("a", c.Node("c"))
		c.Up("a")
		awaitProblem("a", "already belongs to a cluster")
		c.Leader(1)

		c.Down("b")
		c.restore("b", c.Node("c"))
		c.Down("c")
		original := c.Node("c").FS
		c.Wipe("c")
		c.Up("b")
		c.Up("c")
		awaitProblem("a", "restored on both")
		awaitProblem("b", "restored on both")

		c.Down("b")
		c.Wipe("b")
		c.Up("b")
		c.awaitMembers("abc")
		c.load("restored", 5)

		c.Down("c")
		c.Node("c").FS = original
		c.Up("c")
		c.awaitFenced("c", "another cluster has taken the place")
		c.load("fenced", 5)
	})
}

// A copy of a member that is recovered elsewhere fences the members that it contacts only if they can authenticate it.
func TestOnlyAuthenticatedRequestsFence(t *testing.T) {
	for _, authenticated := range []bool{false, true} {
		t.Run(fmt.Sprint(authenticated), func(t *testing.T) {
			bubble(t, func(t *testing.T) {
				moved := false
				var c *Cluster
				c = startLoaded(t, Options{Tune: func(node string, cfg *raft.Config) {
					if cfg.Authenticated = authenticated; moved && node == "c" {
						_ = cfg.Listener.Close()
						cfg.Listener = c.Net.Listen("elsewhere")
					}
				}})
				c.Down("c")
				c.recover("c")
				moved = true
				c.Net.Partition("c", "a", "b") // or c would yield at its first start
				c.Up("c")
				c.Await("c leads", func() bool { return c.Node("c").Group(1).Leadership().Leader })
				c.Net.Heal("c", "a", "b")
				if authenticated {
					c.awaitFenced("a", "recovered without")
					return
				}
				c.Await("c has contacted the others", func() bool {
					return strings.Count(fmt.Sprint(c.Node("c").Raft().Unreachable()), "belongs to another cluster") == 2
				})
				if err := context.Cause(c.Node("a").Raft().Excluded()); err != nil {
					t.Fatalf("a stranger has fenced a: %v", err)
				}
				c.Down("c")
				c.load("after", 5)
			})
		})
	}
}

// assess runs raft.Assess on a node that is down, and verifies its objection.
func (c *Cluster) assess(name, objection string, exports ...shardExport) raft.Assessment {
	t := c.T
	t.Helper()
	sc := storagetest.Config(t, c.Node(name).FS, "data")
	sc.Node, sc.DryRun = name, true
	store, err := storage.Open(context.Background(), sc)
	if err != nil {
		t.Fatal(err)
	}
	defer store.Close()
	var inventories []raft.Inventory
	for _, e := range exports {
		inventories = append(inventories, e.inventory)
	}
	a, err := raft.Assess(context.Background(), raft.Config{Store: store, Peers: c.peers(), Dial: c.dialer(name)}, c.opts.Groups, inventories)
	if err != nil || !strings.Contains(a.RefusalReason, objection) || (objection == "" && a.RefusalReason != "") {
		t.Fatalf("%s: objection %q, error %v; want %q", name, a.RefusalReason, err, objection)
	}
	return a
}

// Assess objects while the cluster can do without a recovery, and changes nothing on the nodes that it contacts.
func TestAssessObjectsToAnUnnecessaryRecovery(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := startLoaded(t, Options{})
		c.Down("c")
		c.load("without c", 5)
		c.Down("a")
		if a := c.assess("c", "needs no recovery"); a.Members[0].Err == nil || !slices.Contains(a.Members[1].Newer, 1) ||
			a.Replicas[1].Committed <= a.Replicas[1].LastIndex || a.Replicas[1].LastWrite.IsZero() {
			t.Errorf("c is behind b, and a is down: %+v", a)
		}
		c.Up("c")
		c.load("with c", 5)
		c.downAll()
		c.assess("b", "")
		c.recover("b")
		c.Up("b")
		c.assess("c", "already recovered")
	})
}

// A damaged group is recovered only on request, and the other groups keep their commands.
func TestDamagedGroupIsRecoveredOnlyOnRequest(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := startLoaded(t, Options{})
		c.downAll()
		fs := c.Node("a").FS
		fs.Delete(t, fs.Files(t, "data", storagetest.Segment)[0]) // of group 0
		cfg := c.recoveryConfig("a")
		if err := raft.Recover(context.Background(), cfg); !errors.Is(err, storage.ErrCorrupt) {
			t.Fatalf("recovery of a damaged directory: %v", err)
		}
		cfg.AllowDataLoss = []uint32{0}
		if err := errors.Join(raft.Recover(context.Background(), cfg), cfg.Store.Close()); err != nil {
			t.Fatal(err)
		}
		c.Up("a")
		c.replaceAll("b", "c")
		c.awaitMembers("abc")
		c.load("after", 5)
	})
}

// One group loses its quorum, because a node is replaced while another has a damaged copy. The other group goes on, so the
// nodes must be stopped before the intact one is recovered.
func TestRecoveringOneLeaderlessGroupNeedsAllNodesStopped(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := startLoaded(t, Options{})
		c.downAll()
		c.Wipe("a")
		c.Node("b").FS.Delete(t, "data/log/00000001.list")
		for _, name := range c.Names() {
			c.Up(name)
		}
		c.Await("group 0 has replaced a", func() bool { return c.Node("a").Group(0).CaughtUp() })
		c.Down("c")
		c.Leader(0)
		c.assess("c", "still accepts messages")
		c.downAll()
		if a := c.assess("b", ""); a.Replicas[0].Damage != nil || a.Replicas[1].Damage == nil {
			t.Errorf("only group 1 is damaged on b: %+v", a)
		}
		c.recover("c")
		c.Up("c")
		c.replaceAll("a", "b")
		c.load("after", 5)
	})
}

// A directory that was removed or replaced is recovered by mistake, and an emptied member joins it. Both stop when they
// meet the original cluster, which loses nothing.
func TestRecoveredFormerMemberCannotFence(t *testing.T) {
	for _, how := range []string{"removed", "replaced"} {
		t.Run(how, func(t *testing.T) {
			bubble(t, func(t *testing.T) {
				c := startLoaded(t, Options{})
				c.Down("c")
				old := c.Node("c").FS
				c.upEmpty("d")
				change := raft.RosterChange{Add: []raft.Peer{{Name: "d", Address: "d"}}, Remove: []string{"c"}}
				if how == "removed" {
					c.change(change)
					c.awaitMembers("abd")
					if a := c.assess("c", "node c was removed"); !a.Members[0].Removed {
						t.Errorf("a is shown as %+v", a.Members[0])
					}
				} else {
					c.replaceAll("c")
					c.upEmpty("e")
					c.change(raft.RosterChange{Add: append(change.Add, raft.Peer{Name: "e", Address: "e"})})
					c.awaitMembers("abcde")
					c.Down("c")
					c.Node("c").FS = old
				}
				c.load("without c", 5)
				c.Down("b")
				c.Wipe("b")
				c.Net.Partition("b", "a", "d", "e")
				c.Net.Partition("c", "a", "d", "e")
				c.recover("c")
				c.Up("c")
				c.Up("b")
				c.Await("b has copied the data of c", func() bool { return c.Node("b").Machine(1).Count() > 0 })
				c.Await("a has a leader", func() bool { return c.Node("a").Group(1).Leadership().LeaderNode != "" })
				for _, name := range []string{"b", "c"} {
					c.Net.Heal(name, "a", "d", "e")
					c.Await("a or "+name+" is fenced", func() bool {
						return c.Node("a").Raft().Excluded().Err() != nil || c.Node(name).Raft().Excluded().Err() != nil
					})
					if err := context.Cause(c.Node("a").Raft().Excluded()); err != nil {
						t.Fatalf("a former member has fenced a: %v", err)
					}
					c.awaitFenced(name, "recovered from a removed or replaced member")
					c.Down(name)
				}
				c.replaceAll("b")
				c.load("after", 5)
			})
		})
	}
}

// The other members were only unreachable during the recovery. The recovered node yields at its first start.
func TestRecoveryYieldsToServingCluster(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := startLoaded(t, Options{Tune: func(_ string, cfg *raft.Config) { cfg.Authenticated = true }})
		c.Down("c")
		c.recover("c")
		c.load("without c", 5)
		c.assess("c", "original cluster has a quorum")
		c.Up("c")
		c.awaitFenced("c", "the recovery is abandoned")
		c.Down("c")
		c.replaceAll("c")
		c.load("after", 5)
	})
}

// All nodes have started with empty directories, although one volume has survived. Its recovery waits while that cluster
// serves, and then prevails.
func TestRecoveryOutlastsEmptyCluster(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := startLoaded(t, Options{})
		c.downAll()
		volume := c.Node("c").FS
		for _, name := range c.Names() {
			c.Wipe(name)
			c.Up(name)
		}
		c.awaitMembers("abc")
		c.Down("c")
		c.Leader(0)
		c.Node("c").FS = volume
		c.assess("c", "to keep the data in this directory")
		c.recover("c")
		c.Up("c")
		c.Await("c waits", func() bool {
			return strings.Count(fmt.Sprint(c.Node("c").Raft().Unreachable()), "formed from empty data directories") == 2
		})
		c.Down("a")
		await(t, "b is fenced", c.Node("b").Raft().Excluded().Done())
		c.Down("b")
		c.replaceAll("a", "b")
		c.load("after", 5)
	})
}

// A copy of the first node from before the cluster grew knows none of the other members. Whether it is started or
// recovered, it must neither serve beside them nor fence them.
func TestG12CopyFromBeforeGrowthYields(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := startLoaded(t, Options{Nodes: letters("a"), Tune: func(node string, rc *raft.Config) {
			if node == "a" {
				rc.Peers = peersOf("a")
			}
		}})
		c.Down("a")
		started, recovered := c.Node("a").FS.Kill(), c.Node("a").FS.Kill()
		c.Node("a").FS = c.Node("a").FS.Kill()
		c.Up("a")
		c.upEmpty("bc")
		c.change(raft.RosterChange{Add: peersOf("bc")})
		c.awaitMembers("abc")
		c.Down("a")
		c.load("grown", 20)

		c.Node("a").FS = started
		c.Up("a")
		c.Await("the copy stops", func() bool { return strings.Contains(fmt.Sprint(c.Node("a").Group(1).Err()), "older copy") })
		c.Down("a")

		c.Node("a").FS = recovered
		c.assess("a", "needs no recovery") // with a configuration that lists b and c
		c.recover("a")
		c.Up("a")
		time.Sleep(30 * time.Second)
		if c.Node("a").Group(1).Leadership().Leader {
			t.Error("the recovered copy leads beside the original cluster")
		}
		for _, name := range letters("bc") {
			if err := context.Cause(c.Node(name).Raft().Excluded()); err != nil {
				t.Fatalf("the recovered copy has fenced %s: %v", name, err)
			}
		}

		c.Down("b")
		c.Down("c")
		c.Await("the recovered node leads", func() bool { return c.Node("a").Group(1).Leadership().Leader })
	})
}
