//go:build e2e

package system

import (
	"fmt"
	"net/url"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/test/system"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// The workload's backlogs are short. So a further one, which the previous release writes, stays unread through the upgrade.
const (
	archiveName     = "archive"
	archiveMessages = 5000
)

// upgrade moves the nodes of a running system between the previous release and this build.
type upgrade struct {
	*processes
	binaries map[release]string
	users    []string // as of the backup
	backup   string   // the path of a backup that the previous release has made
}

func TestG12UpgradeFromThePreviousReleaseKeepsTheGuarantees(t *testing.T) {
	testenv.SoakOnly(t)
	seed := testenv.Seed()
	u := &upgrade{
		binaries:  map[release]string{previous: cluster.PreviousBinary(t, faultsTag), current: cluster.Binary(t, faultsTag)},
		processes: startProcesses(t, seed, previous),
		backup:    filepath.Join(t.TempDir(), "cluster.backup"),
	}
	upgrading := system.Options{Seed: seed, Everything: true, FeatureLevel: cluster.PreviousFeatureLevel, Maintain: u.perform}
	mustPass(t, u.processes, system.Run(u, upgrading), t.ArtifactDir())

	t.Log("use the new features among faults")
	u.hub.SetBinary(u.binaries[current])
	mustPass(t, u.processes, system.Run(u, system.Options{Seed: seed + 1, Everything: true, Faults: *faults}), t.ArtifactDir())

	t.Log("restore the backup of the previous release")
	restored := cluster.Start(t, cluster.Options{Nodes: 1, Stopped: true, CA: u.newCA(), AMQPS: true})
	n := restored.Nodes[0]
	if _, err := n.Offline("backup", "restore", u.backup); err != nil {
		t.Fatal(err)
	}
	n.Start()
	restored.WaitReady(patience)
	u.readArchive(n)
	if got := u.userNames(n); len(got) < 2 || !slices.Equal(got, u.users) {
		t.Errorf("the restored cluster has the users %q, want %q", got, u.users)
	}
}

// perform upgrades, rolls back, upgrades again and finishes.
func (u *upgrade) perform(m system.Maintenance) {
	a := u.node(system.FirstMember)
	u.command(a, "subscription", "create", archiveName, archiveName, "--owner", cluster.AdminUser)
	u.client(a, archiveLines(), "pub", archiveName, "--lines")
	u.awaitWorkload(a) // so that the backup has some of its state
	u.command(a, "backup", "create", u.backup)
	u.users = u.userNames(a)

	members, others := []string{"a", "b", "c"}, []string{system.Router, system.Edge, system.Site}
	u.roll(m, current, slices.Concat(members, others))
	u.wantLevel(a, cluster.PreviousFeatureLevel)
	// The members go first again, so that newer routers meet older members too.
	u.roll(m, previous, slices.Concat([]string{"c", "a", "b"}, others))

	// The edge is last, because it may be one release older at any level.
	u.roll(m, current, []string{system.Site, system.Router, "b", "c", "a"})
	for _, n := range []*cluster.Node{a, u.node(system.Site)} {
		u.command(n, "cluster", "finish-upgrade", "--yes")
		u.wantLevel(n, storage.FeatureLevel)
	}
	m.CompareReplicas()
	u.roll(m, current, []string{system.Edge})
	u.readArchive(a)
	m.CompareReplicas()
}

// roll restarts nodes with a release, one at a time. It compares the replicas after each member.
func (u *upgrade) roll(m system.Maintenance, to release, nodes []string) {
	for _, name := range nodes {
		u.t.Logf("restart node %s with the %s release", name, to)
		u.node(name).SetBinary(u.binaries[to])
		m.Restart(name)
		if slices.Contains(u.Members(), name) {
			m.CompareReplicas()
		}
	}
}

// awaitWorkload waits until the workload has both acknowledged messages and a backlog in one subscription.
func (u *upgrade) awaitWorkload(n *cluster.Node) {
	isInUse := func(s admin.Subscription) bool { return s.Acknowledged > 0 && s.Messages > 0 }
	hasBegun := eventually(func() bool {
		all, err := n.API().Subscriptions(u.t.Context(), admin.ListSubscriptionsRequest{})
		return err == nil && slices.ContainsFunc(all, isInUse)
	})
	if !hasBegun {
		u.t.Error("no subscription of the workload has a backlog")
	}
}

func (u *upgrade) wantLevel(n *cluster.Node, want uint32) {
	hasLevel := eventually(func() bool {
		view, err := n.API().Cluster(u.t.Context())
		return err == nil && view.FeatureLevel == want
	})
	if !hasLevel {
		u.t.Errorf("the cluster of node %s does not have feature level %d", n.Name, want)
	}
}

func (u *upgrade) userNames(n *cluster.Node) (names []string) {
	users, err := n.API().Users(u.t.Context())
	if err != nil {
		u.t.Error(err)
	}
	for _, user := range users {
		names = append(names, user.Name)
	}
	return names
}

// archiveLines returns the bodies of the archive's messages, one in each line.
func archiveLines() string {
	var lines strings.Builder
	for i := range archiveMessages {
		fmt.Fprintln(&lines, i+1)
	}
	return lines.String()
}

// readArchive consumes the backlog that the previous release has stored.
func (u *upgrade) readArchive(n *cluster.Node) {
	got := u.client(n, "", "sub", archiveName, "--durable", archiveName, "--idle", "5s")
	if got != archiveLines() {
		u.t.Errorf("node %s delivers %d lines that begin with %.40q, want the numbers 1 to %d",
			n.Name, strings.Count(got, "\n"), got, archiveMessages)
	}
}

// command runs an operator's command with the binary of a node. It does not call Fatal, so that the run can end.
func (u *upgrade) command(n *cluster.Node, args ...string) {
	if _, err := n.Command(args...); err != nil {
		u.t.Error(err)
	}
}

// client is like command, for one that logs in by AMQP. It takes the standard input, and returns the standard output.
func (u *upgrade) client(n *cluster.Node, input string, args ...string) string {
	login := url.URL{Scheme: "amqps", User: url.UserPassword(cluster.AdminUser, cluster.AdminPassword), Host: n.AMQPS}
	var output, errors strings.Builder
	cmd := n.Cmd(args...)
	cmd.Env = append(cmd.Env, "POSTHOUSE_URL="+login.String())
	cmd.Stdin = strings.NewReader(input)
	cmd.Stdout, cmd.Stderr = &output, &errors
	if err := cmd.Run(); err != nil {
		u.t.Errorf("posthouse %v: %v: %s", args, err, &errors)
	}
	return output.String()
}
