//go:build e2e

package lifecycle

import (
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/ledger"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/backup"
)

// placedCluster has five members with three replicas of each shard, and a backlog in every shard.
type placedCluster struct {
	*operator
	addresses []string
	shard     uint32          // of the first address
	holders   []*cluster.Node // of that shard
	others    []*cluster.Node
}

const placedBacklog = 30

func startPlacedBacklogs(t *testing.T) *placedCluster {
	options := cluster.Options{Nodes: 5, ShortTimeouts: true, Env: map[string]string{"POSTHOUSE_CLUSTER_REPLICAS": "3"}}
	c := &placedCluster{operator: &operator{Scenario: begin(t, options)}}
	a := c.Cluster.Nodes[0]
	c.awaitThreeVoters()
	c.addresses = c.AddressPerShard("orders", 3)
	for i, address := range c.addresses {
		s := c.Subscribe(fmt.Sprint("reader", i), a, actor.Subscription{Address: address})
		s.Leave()
		c.Publish(fmt.Sprint("writer", i), a, address, actor.Load{Count: placedBacklog, Size: 100 << 10}).Wait()
		c.subscribers = append(c.subscribers, s)
	}
	c.awaitReplicated()
	c.shard = c.MustShow(a, c.subscribers[0].Name()).Shard
	for _, n := range c.Cluster.Nodes {
		if slices.Contains(c.replicasOf(c.shard), n.Name) {
			c.holders = append(c.holders, n)
		} else {
			c.others = append(c.others, n)
		}
	}
	return c
}

// awaitReplicated waits until every replica has all that is committed, so that any single one can survive.
func (c *placedCluster) awaitReplicated() {
	for id := range uint32(4) {
		names := c.replicasOf(id)
		nodes := slices.DeleteFunc(slices.Clone(c.Cluster.Nodes), func(n *cluster.Node) bool { return !slices.Contains(names, n.Name) })
		var committed uint64
		for _, n := range nodes {
			committed = max(committed, c.view(n).Groups[id].Commit)
		}
		for _, n := range nodes {
			c.Eventually(func() bool { return c.view(n).Groups[id].Commit >= committed }, func() string { return n.Name + " is behind" })
		}
	}
}

func (c *placedCluster) replicasOf(shard uint32) (names []string) {
	for _, r := range c.view(c.Cluster.Nodes[0]).Groups[shard].Replicas {
		names = append(names, r.Node)
	}
	return names
}

func (c *placedCluster) awaitThreeVoters() {
	c.T.Helper()
	c.run(c.Cluster.Nodes[0], "status")
	for shard := uint32(1); shard <= 3; shard++ {
		c.Eventually(func() bool { return len(c.replicasOf(shard)) == 3 },
			func() string { return fmt.Sprintf("shard %d is on %v", shard, c.replicasOf(shard)) })
	}
}

// exportShards runs `cluster export-shards` on stopped nodes, and returns the flags that import the files.
func (c *placedCluster) exportShards(nodes ...*cluster.Node) (flags []string) {
	for _, n := range nodes {
		path := filepath.Join(c.T.TempDir(), n.Name+".shards")
		c.contains(mustRun(c.T)(n.Offline("cluster", "export-shards", path)), "Exported from node "+n.Name)
		flags = append(flags, "--import", path)
	}
	return flags
}

// restartFrom starts a recovered or restored node, and all others with empty directories.
func (c *placedCluster) restartFrom(first *cluster.Node) {
	first.Start()
	startEmpty(slices.DeleteFunc(slices.Clone(c.Cluster.Nodes), func(n *cluster.Node) bool { return n == first })...)
	c.Cluster.WaitReady(2 * actor.Timeout)
	c.awaitThreeVoters()
}

// checkBacklogs checks that the subscribers get every message in contents, and a gap with the given cause.
func (c *placedCluster) checkBacklogs(contents *ledger.Backup, cause string) {
	after := actor.Begin(c.T, c.Cluster)
	var records map[string]*ledger.Subscriber
	after.Ledger, records = contents.Restore()
	for i, old := range c.subscribers {
		name := fmt.Sprint("reader", i)
		s := after.Subscribe(name, c.holders[0], actor.Subscription{Name: old.Name(), Address: c.addresses[i], Record: records[name]})
		s.CatchUp()
		if gaps := s.Gaps(); len(gaps) != 1 || string(gaps[0].UnknownCause) != cause {
			c.T.Errorf("%s was notified of the gaps %+v", name, gaps)
		}
	}
	after.End()
}

func lostFlag(nodes []*cluster.Node) string {
	var names []string
	for _, n := range nodes {
		names = append(names, n.Name)
	}
	return "--lost=" + strings.Join(names, ",")
}

// One shard loses two of its three volumes, while meta keeps its quorum. The recovered node has never stored that shard.
func TestG01RecoveryOfOneShardKeepsAllMessages(t *testing.T) {
	testenv.SoakOnly(t)
	c := startPlacedBacklogs(t)
	target := c.others[0]
	contents := c.Ledger.BeginBackup()
	contents.End()
	for _, n := range append([]*cluster.Node{target}, c.holders[1:]...) {
		n.Kill()
	}
	c.recoveryRefused(target, 1, "stop ", "--yes")
	mustRefuse(t, "stop node")(c.holders[0].Offline("cluster", "export-shards", "-"))
	c.holders[0].Kill()
	c.others[1].Kill()

	c.Step("refusals and exports change nothing")
	before := fileVersions(t, target.Dir)
	sourceBefore := fileVersions(t, c.holders[0].Dir)
	out, err := target.Offline("cluster", "recover", "--yes", "--allow-incomplete", "--allow-stale")
	t.Log(out)
	mustRefuse(t, fmt.Sprintf("shard %d is missing (stored on ", c.shard))(out, err)
	c.contains(out, fmt.Sprintf("on %[1]s: posthouse cluster export-shards %[1]s.shards --config ", c.holders[0].Name),
		c.holders[0].Name+".yaml")
	flags := c.exportShards(c.holders[0], c.others[1])
	c.recoveryRefused(target, 1, "may be behind", append(flags, "--yes")...)
	flags = append(flags, lostFlag(c.holders[1:]))
	c.contains(c.recoverFrom(target, append(flags, "--dry-run")...), fmt.Sprintf("shard %d  intact   %s", c.shard, c.holders[0].Name))
	mustRefuse(t, "is not a backup")(target.Offline("backup", "restore", flags[1]))
	if !maps.Equal(before, fileVersions(t, target.Dir)) || !maps.Equal(sourceBefore, fileVersions(t, c.holders[0].Dir)) {
		t.Error("a data directory has changed")
	}

	c.Step("recover")
	c.contains(c.recoverFrom(target, append(flags, "--yes")...), fmt.Sprint(3*placedBacklog, " messages"))
	c.restartFrom(target)
	c.checkBacklogs(contents, "recovered")
}

func TestShardWithoutACopyIsGivenUpOnlyByName(t *testing.T) {
	testenv.SoakOnly(t)
	c := startPlacedBacklogs(t)
	target := c.others[0]
	c.Cluster.KillAll()
	flags := append(c.exportShards(c.others[1]), lostFlag(c.holders), "--yes")
	c.recoveryRefused(target, 1, fmt.Sprint("pass --give-up-shard ", c.shard), flags...)
	flags = append(flags, "--give-up-shard", fmt.Sprint(c.shard))

	truncated := c.exportShards(c.others[1])
	if err := os.Truncate(truncated[1], 5000); err != nil {
		t.Fatal(err)
	}
	c.recoveryRefused(target, 1, "is truncated", append(truncated, flags...)...)
	for range 2 { // the command can be repeated
		c.contains(c.recoverFrom(target, flags...), fmt.Sprint(2*placedBacklog, " messages"))
	}
	c.restartFrom(target)

	after := actor.Begin(t, c.Cluster)
	s := after.Subscribe("reader", target, actor.Subscription{Name: c.subscribers[0].Name(), Address: c.addresses[0]})
	after.Publish("later", target, c.addresses[0], actor.Load{Count: 5}).Wait()
	s.CatchUp()
	if gaps := s.Gaps(); len(gaps) != 1 || gaps[0].UnknownCause != "recovered" {
		t.Errorf("the subscriber of the lost shard was notified of the gaps %+v", gaps)
	}
	after.End()
}

func TestG01BackupOfPlacedShardsIsRestored(t *testing.T) {
	testenv.SoakOnly(t)
	c := startPlacedBacklogs(t)
	n := c.others[0]
	path := filepath.Join(t.TempDir(), "backup")
	contents := c.Ledger.BeginBackup()
	created := mustRun(t)(n.Command("backup", "create", path, "--output", "json"))
	contents.End()
	var summary backup.Summary
	if err := json.Unmarshal([]byte(created), &summary); err != nil || summary.Subscriptions != 3 || summary.Messages != 3*placedBacklog {
		t.Errorf("backup create printed %s (%v)", created, err)
	}

	c.holders[0].Kill()
	c.holders[1].Kill()
	_, err := n.Command("backup", "create", path, "--force")
	mustRefuse(t, "no quorum")("", err)

	for _, running := range append(c.others, c.holders[2]) {
		running.Kill()
	}
	n.Wipe()
	mustRun(t)(n.Offline("backup", "restore", path))
	c.restartFrom(n)
	c.checkBacklogs(contents, "restored")
}
