//go:build e2e

package lifecycle

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const oldLevel, newLevel = cluster.PreviousFeatureLevel, storage.FeatureLevel

// upgrade is a cluster under load whose nodes switch between the previous release and this build.
type upgrade struct {
	*actor.Scenario
	t            *testing.T
	older, newer string // the binaries
	publishers   []*actor.Publisher
	subscribers  []*actor.Subscriber
}

// beginUpgrade starts three members and a router on the older build. Each member takes publishes for another shard, and
// the router has a publisher and a subscriber whose connections must never break.
func beginUpgrade(t *testing.T) *upgrade {
	testenv.SoakOnly(t)
	u := &upgrade{t: t, older: cluster.PreviousBinary(t), newer: cluster.Binary(t)}
	u.Scenario = begin(t, cluster.Options{Previous: true, Routers: []cluster.Router{{Name: "r", To: []string{"a", "b", "c"}}}})
	nodes, router := u.Cluster.Nodes, u.Cluster.Routers[0]
	addresses := u.AddressPerShard("orders", 3)
	for i, address := range addresses {
		u.subscribers = append(u.subscribers,
			u.Subscribe(fmt.Sprint("sub", i), nodes[i], actor.Subscription{Address: address, MayBreak: nodes}))
	}
	u.subscribers = append(u.subscribers, u.Subscribe("remote", router, actor.Subscription{Address: addresses[0]}))
	for i, address := range addresses {
		u.publishers = append(u.publishers,
			u.Publish(fmt.Sprint("pub", i), nodes[i], address, actor.Load{Every: 5 * time.Millisecond, MayBreak: true}))
	}
	u.publishers = append(u.publishers, u.Publish("remote-pub", router, addresses[0], actor.Load{Every: 5 * time.Millisecond}))
	return u
}

// roll restarts the nodes with a binary, one at a time.
func (u *upgrade) roll(binary string, nodes ...*cluster.Node) {
	u.t.Helper()
	for _, n := range nodes {
		u.stop(n)
		u.start(n, binary)
	}
}

func (u *upgrade) stop(n *cluster.Node) {
	u.t.Helper()
	if err := n.Terminate(); err != nil {
		u.t.Fatalf("stop node %s: %v", n.Name, err)
	}
}

// start starts a node, and waits until the cluster is ready and every publisher has made progress.
func (u *upgrade) start(n *cluster.Node, binary string) {
	u.t.Helper()
	n.SetBinary(binary)
	n.Start()
	u.Cluster.WaitReady(3 * time.Minute)
	for _, p := range u.publishers {
		p.More(50)
	}
}

// awaitLevel waits until every running member reports the level, held back by exactly the given reasons.
func (u *upgrade) awaitLevel(level uint32, blockers ...string) {
	u.t.Helper()
	for _, n := range u.Cluster.Nodes {
		var c admin.Cluster
		cluster.Eventually(u.t, 5*time.Minute, func() bool {
			c = admin.Cluster{}
			return !n.Running() || (n.Get(admin.PathCluster, &c) == nil && c.FeatureLevel == level && slices.Equal(c.FeatureLevelBlockers, blockers))
		}, func() string {
			return fmt.Sprintf("node %s has level %d and %q, want %d and %q", n.Name, c.FeatureLevel, c.FeatureLevelBlockers, level, blockers)
		})
	}
}

// refuse starts a node with the older binary, which must exit and explain why.
func (u *upgrade) refuse(n *cluster.Node) {
	u.t.Helper()
	before := len(n.Log())
	n.SetBinary(u.older)
	n.Start()
	var exit *exec.ExitError
	if err := n.WaitExit(time.Minute); !errors.As(err, &exit) || exit.ExitCode() != cluster.ExitNewer {
		u.t.Fatalf("node %s ended with %v, want exit code %d", n.Name, err, cluster.ExitNewer)
	}
	for _, want := range []string{fmt.Sprint("feature level ", newLevel), fmt.Sprint("supports up to ", oldLevel), "upgrade this node"} {
		if log := n.Log()[before:]; !strings.Contains(log, want) {
			u.t.Errorf("the log of node %s lacks %q:\n%s", n.Name, want, log)
		}
	}
}

func (u *upgrade) end() {
	u.t.Helper()
	for _, p := range u.publishers {
		p.Stop()
	}
	for _, s := range u.subscribers {
		s.CatchUp()
	}
	u.End()
	compareReplicas(u.t, u.Cluster)
}

// compareReplicas fails unless all replicas are equal. They differ if the two releases apply a command differently, which no
// client notices until another replica leads.
func compareReplicas(t *testing.T, c *cluster.Cluster) {
	t.Helper()
	if out, err := c.Nodes[0].Command("cluster", "compare"); err != nil {
		t.Errorf("compare the replicas: %v\n%s", err, out)
	}
}

// An upgrade can be rolled back until the operator finishes it. Afterwards the older build is refused without harm.
func TestG12UpgradeCanBeRolledBackUntilItIsFinished(t *testing.T) {
	if oldLevel == newLevel {
		t.Log("this build adds no feature level, so there is nothing to finish; test/e2e/system rolls it back")
		return
	}
	u := beginUpgrade(t)
	a, b, c := u.Cluster.Nodes[0], u.Cluster.Nodes[1], u.Cluster.Nodes[2]

	// Until the upgrade is finished, every leader must give a backlog the built-in limits of the previous release. Otherwise an
	// older leader would cut back a backlog that a newer one had let grow.
	hasMaxMessages := func(name, want string) bool {
		out, err := a.Command("subscription", "show", name)
		return err == nil && strings.Contains(out, "max-messages "+want)
	}
	create := func(name string) {
		if _, err := a.Command("subscription", "create", name, u.Name(name)); err != nil {
			t.Fatal(err)
		}
	}
	create("by-older")

	u.Step("upgrade two nodes, let them lead every group, and roll back")
	u.roll(u.newer, a, b)
	u.awaitLevel(oldLevel, fmt.Sprint("node c supports only level ", oldLevel))
	if _, err := a.Command("cluster", "finish-upgrade", "--yes"); !strings.Contains(fmt.Sprint(err), "node c supports only") {
		t.Errorf("finish-upgrade with an older member: got %v", err)
	}
	u.stop(c)
	u.Subscribe("mixed", a, actor.Subscription{Address: u.Name("other")}).Leave() // a command of meta
	create("by-newer")
	for _, name := range []string{"by-older", "by-newer"} {
		if !hasMaxMessages(name, "100,000") {
			t.Errorf("in a mixed cluster, %s lacks the built-in max-messages", name)
		}
	}
	u.start(c, u.older)
	u.roll(u.older, b, a)

	u.Step("upgrade all nodes, and roll back")
	u.roll(u.newer, a, b, c)
	u.awaitLevel(oldLevel)
	if out, err := a.Command("cluster", "status", "--wait", "1m"); err != nil || !strings.Contains(out, "cluster finish-upgrade") {
		t.Errorf("cluster status does not remind of the upgrade: got %v and\n%s", err, out)
	}
	if _, err := a.Command("cluster", "finish-upgrade"); !strings.Contains(fmt.Sprint(err), "rules out a rollback") {
		t.Errorf("finish-upgrade without a confirmation: got %v", err)
	}
	u.roll(u.older, c, b, a)

	u.Step("upgrade all nodes, and finish")
	u.roll(u.newer, a, b, c)
	u.awaitLevel(oldLevel)
	for _, want := range []string{`leaves the subscription "by-older" of anonymous without a size limit`, "no upgrade to finish"} {
		if out, err := a.Command("cluster", "finish-upgrade", "--yes"); err != nil || !strings.Contains(out, want) {
			t.Errorf("finish-upgrade: got %v and\n%s\nwant %q", err, out, want)
		}
		u.awaitLevel(newLevel)
	}
	cluster.Eventually(t, time.Minute, func() bool { return hasMaxMessages("by-older", "none") && hasMaxMessages("by-newer", "none") },
		func() string { return "a backlog has kept its built-in limits after the upgrade" })
	for _, metric := range []string{"posthouse_cluster_feature_level ", "posthouse_node_feature_level "} {
		if got, _ := c.Metric(metric); got != newLevel {
			t.Errorf("%sis %v, want %d", metric, got, newLevel)
		}
	}
	u.Subscribe("raised", a, actor.Subscription{Address: u.Name("other")}).Leave()
	for _, p := range u.publishers {
		p.More(50)
	}
	u.roll(u.newer, c) // it is ready only after it has applied those commands

	u.Step("the older build refuses the directory")
	u.stop(c)
	identity := func() string { b, _ := os.ReadFile(filepath.Join(c.Dir, "identity")); return string(b) }
	before := identity()
	u.refuse(c)
	if after := identity(); after != before || before == "" {
		t.Errorf("the identity changed from %q to %q", before, after)
	}
	checkRecordLevels(t, c)
	u.start(c, u.newer)

	u.Step("the older build refuses to join with an empty directory")
	u.stop(a)
	a.Wipe()
	u.refuse(a)
	u.start(a, u.newer)
	u.end()
}

// checkRecordLevels checks that meta and each shard of a stopped node have a record of the new level. Only a command of
// that level writes one.
func checkRecordLevels(t *testing.T, n *cluster.Node) {
	t.Helper()
	store, err := storage.Open(t.Context(), storage.Config{Dir: n.Dir, Cluster: "test", Node: n.Name, FeatureLevel: newLevel,
		Reserve: 8 << 20, Fatal: func(msg string, err error) { panic(fmt.Sprint(msg, ": ", err)) }})
	if err != nil {
		t.Fatal(err)
	}
	defer store.Close()
	minVersion := protowire.AppendVarint(protowire.AppendTag(nil, 100, protowire.VarintType), newLevel) // a record's last field
	for group := range uint32(4) {
		found := false
		state, err := store.State(group)
		if err == nil {
			err = state.Scan(nil, nil, func(_, value []byte) bool {
				found = bytes.HasSuffix(value, minVersion)
				return !found
			})
		}
		if !found {
			t.Errorf("group %d has no record of level %d (error: %v)", group, newLevel, err)
		}
	}
}

// In a mixed cluster, the older build installs a snapshot from the newer one.
func TestG12NewerLeaderSendsSnapshotToOlderNode(t *testing.T) {
	u := beginUpgrade(t)
	a, b, c := u.Cluster.Nodes[0], u.Cluster.Nodes[1], u.Cluster.Nodes[2]
	u.roll(u.newer, a, b)
	u.stop(c)
	c.Wipe()

	u.Step("store more than the log retains")
	address := u.Name("bulk")
	backlog := u.Subscribe("backlog", a, actor.Subscription{Address: address})
	backlog.Leave()
	if bulk := u.Publish("bulk", a, address, actor.Load{Size: 256 << 10, Count: 640, Window: 16}); !bulk.Finished(10 * time.Minute) {
		t.Fatalf("only %d messages were accepted", bulk.Accepted())
	}
	u.start(c, u.older)
	if !strings.Contains(c.Log(), "installed a snapshot") {
		t.Fatal("node c caught up without a snapshot")
	}

	u.Step("read the backlog from the copy")
	for _, n := range []*cluster.Node{a, b} { // each is then a copy of the older build's data, or of a copy of it
		u.stop(n)
		n.Wipe()
		u.start(n, u.older)
	}
	backlog.Attach(c)
	u.subscribers = append(u.subscribers, backlog)
	u.end()
}
