package sim

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/backup"
)

// shardExport is what `cluster export-shards` writes.
type shardExport struct {
	inventory raft.Inventory
	file      []byte
}

// exportShards exports the groups of nodes that are down.
func (c *Cluster) exportShards(names ...string) (exports []shardExport) {
	c.T.Helper()
	for _, name := range names {
		cfg := c.recoveryConfig(name, func(sc *storage.Config) { sc.DryRun = true })
		inventory, groups, err := raft.PrepareExport(c.T.Context(), cfg)
		c.must(err)
		var file bytes.Buffer
		w, err := backup.NewWriter(&file, backup.Header{Export: &backup.ShardExport{Groups: groups, Inventory: inventory}})
		c.must(err)
		for _, id := range groups {
			c.must(w.State(c.T.Context(), cfg.Store, id, func(int) {}))
		}
		c.must(errors.Join(w.Finish(), cfg.Store.Close()))
		exports = append(exports, shardExport{inventory, file.Bytes()})
	}
	return exports
}

// recoverWith runs raft.Recover on a node that is down.
func (c *Cluster) recoverWith(name string, exports []shardExport, giveUp ...uint32) error {
	cfg := c.recoveryConfig(name)
	cfg.AllowDataLoss = giveUp
	for _, e := range exports {
		r, err := backup.NewReader(bytes.NewReader(e.file))
		c.must(err)
		load := func(ctx context.Context, groups []uint32) error {
			return r.ImportGroups(ctx, cfg.Store, groups, func(int) {})
		}
		cfg.Imports = append(cfg.Imports, raft.Import{Inventory: r.Header.Export.Inventory, Load: load})
	}
	return errors.Join(raft.Recover(c.T.Context(), cfg), cfg.Store.Close())
}

// lostShard is a stopped cluster of six. Group 2 has lost two of its three nodes, and groups 0 and 1 have gone on.
type lostShard struct {
	*Cluster
	loads   []*Load
	behind  string   // has old copies of groups 0 and 1
	current []string // the other nodes of group 1
	last    string   // has the only copy of group 2
	lost    []string
}

func loseShard(t *testing.T) *lostShard {
	cluster, loads := startWithLoads(t, placedOptions("abcdef", 3))
	placement := cluster.latestRoster().Placement
	c := &lostShard{Cluster: cluster, loads: loads, behind: placement[1][0], current: placement[1][1:]}
	c.Crash(c.behind, 0, 1)
	awaitMore(loads, 5)
	c.last = c.Leader(2)
	c.lost = slices.DeleteFunc(slices.Clone(placement[2]), func(name string) bool { return name == c.last })
	c.PowerLoss(0, 1, c.lost...)
	loads[1].AwaitMore(5)
	c.PowerLoss(0, 1, c.sources()...)
	return c
}

// sources returns the survivors other than c.behind.
func (c *lostShard) sources() []string { return append([]string{c.last}, c.current...) }

// checkAlone starts the recovered node, and checks that it has every accepted command.
func (c *lostShard) checkAlone() {
	c.T.Helper()
	for _, l := range c.loads {
		l.Stop()
	}
	c.Up(c.behind)
	for _, id := range c.opts.Groups {
		c.Settle(id)
		c.Check(id)
	}
	c.Down(c.behind)
}

func TestG01RecoveryTakesTheBestCopyOfEachGroup(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := loseShard(t)
		if err := c.recoverWith(c.behind, nil); !errors.Is(err, raft.ErrGroupMissing) {
			t.Fatalf("an absent group was taken for an empty one: %v", err)
		}
		exports := c.exportShards(c.sources()...)
		if a := c.assess(c.behind, "", exports[0]); a.Interrupted || !slices.Equal(a.Replicas[1].Unchecked, c.current) {
			t.Errorf("without the exports of %v: %+v", c.current, a)
		}
		a := c.assess(c.behind, "", exports...)
		if !a.Replicas[0].Confirmed || !a.Replicas[1].Confirmed || !slices.Equal(a.Replicas[2].Unchecked, c.lost) || len(a.Outdated) > 0 {
			t.Errorf("only group 2 can have lost commands: %+v", a)
		}
		c.must(c.recoverWith(c.behind, exports))

		// The lost machines do not return.
		c.Up(c.behind)
		c.upEmpty(strings.Join(c.sources(), ""))
		c.Await("the lost nodes are removed", func() bool { return c.tryChange(raft.RosterChange{Remove: c.lost}) == nil })
		c.awaitMembers(strings.Join(slices.Sorted(slices.Values(append(c.sources(), c.behind))), ""))
		c.finish(c.loads)
	})
}

// Applying a command does not sync. So after a power loss, the last accepted command is only in the log.
func TestG01ExportIncludesCommandsThatAreOnlyInTheLog(t *testing.T) {
	bubble(t, func(t *testing.T) {
		// With a second group, a later write could sync the state too.
		c, loads := startWithLoads(t, Options{Nodes: letters("abc"), Groups: []uint32{0}, Think: 100 * time.Millisecond})
		c.Crash("a", 0, 1)
		loads[0].AwaitMore(5)
		loads[0].Stop()
		c.PowerLoss(0, 1, "b", "c")

		c.must(c.recoverWith("a", c.exportShards("b")))
		c.Up("a")
		c.Settle(0)
		c.Check(0)
	})
}

func TestG12LostMembersAreReplacedOneAtATimeAfterARecovery(t *testing.T) {
	testenv.SoakOnly(t)
	bubble(t, func(t *testing.T) {
		c := loseShard(t)
		c.must(c.recoverWith(c.behind, c.exportShards(c.sources()...)))
		c.Up(c.behind)
		c.upEmpty(strings.Join(c.sources(), "") + "gh")
		for i, successor := range letters("gh") {
			replace := raft.RosterChange{Add: peersOf(successor), Remove: []string{c.lost[i]}}
			c.Await("the replacement is accepted", func() bool { return c.tryChange(replace) == nil })
			c.awaitRemoval(c.lost[i])
		}
		c.awaitMembers(strings.Join(slices.Sorted(slices.Values(append(c.sources(), c.behind, "g", "h"))), ""))
		c.finish(c.loads)
	})
}

// Two members are started after their export, and accept more commands. The recovery must not fence those.
func TestG01RecoveryNoticesMembersThatRanAfterTheirExport(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := loseShard(t)
		old := c.exportShards(c.sources()...)
		for _, name := range c.current {
			c.Up(name)
		}
		c.assess(c.behind, "still running with data", old...)
		c.loads[1].AwaitMore(5)

		c.must(c.recoverWith(c.behind, old))
		c.Up(c.behind)
		c.awaitFenced(c.behind, "the recovery is abandoned")
		c.downAll()
		if a := c.assess(c.behind, "", old...); len(a.Outdated) == 0 {
			t.Errorf("the old exports count as current: %+v", a)
		}
		c.must(c.recoverWith(c.behind, c.exportShards(c.sources()...)))
		c.checkAlone()
	})
}

func TestG01InterruptedImportCanBeRepeated(t *testing.T) {
	bubble(t, func(t *testing.T) {
		c := loseShard(t)
		exports := c.exportShards(c.sources()...)
		node := c.Node(c.behind)
		points := []string{"reseed.done"}
		if testenv.Soak() {
			points = append(points, "reseed.marked", "reseed.discarded", "import.table", "import.ingested", "append.synced", "record.durable")
		}
		var crashes []<-chan *storagetest.FS
		for _, point := range points {
			for skip := range 3 { // once for each group
				crashes = append(crashes, node.FS.CrashAt(point, skip, 50, 1))
			}
		}
		c.must(c.recoverWith(c.behind, exports))
		for i, crash := range crashes {
			node.FS = await(t, "a crash at "+points[i/3], crash)
			if err := c.TryUp(c.behind); !errors.Is(err, raft.ErrRecoveryInterrupted) {
				t.Fatalf("start after a crash at %s: %v", points[i/3], err)
			}
			if points[i/3] == "reseed.done" {
				if err := c.recoverWith(c.behind, nil); !errors.Is(err, raft.ErrGroupMissing) {
					t.Fatalf("a discarded group was taken for an empty one: %v", err)
				}
			}
			c.must(c.recoverWith(c.behind, exports))
			c.checkAlone()
		}
	})
}

func TestAssessRecognizesACopyThatHasMovedAway(t *testing.T) {
	testenv.SoakOnly(t)
	bubble(t, func(t *testing.T) {
		c, _ := startWithLoads(t, placedOptions("abc", 3))
		group := c.startSlowMove()
		time.Sleep(time.Second)
		beforeMove := c.Node("a").FS.Kill()
		c.heal()
		c.awaitMembers("abcd")
		c.downAll()
		c.Node("a").FS = beforeMove

		// Only the Roster of b has survived, and not its copy.
		exports := c.exportShards("b")
		delete(exports[0].inventory.Copies, group)
		if r := c.assess("a", "", exports...).Replicas[group]; !r.Stale {
			t.Errorf("the copy on a is not stale: %+v", r)
		}
	})
}
