//go:build e2e

package lifecycle

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// These tests follow the recipes of the guides recover.md, backup.md and membership.md, on clusters with TLS and logins.
// TestLostAdministratorPasswordCanBeReplaced in test/e2e/auth follows the one in users.md.

var alice = actor.User{Name: "alice", Password: "alice-secret"}

// securedCluster has the user alice, whose subscription billing stores the address orders.
type securedCluster struct {
	*operator
	accepted []string // the bodies that billing must have
}

func startSecured(t *testing.T, nodes int) *securedCluster {
	testenv.SoakOnly(t)
	ca := t.TempDir()
	if _, err := certs.InitCA(ca, "test", 24*time.Hour); err != nil {
		t.Fatal(err)
	}
	s := &securedCluster{operator: &operator{Scenario: begin(t, cluster.Options{
		Nodes: nodes, CA: ca, AMQPS: true, Users: map[string]string{alice.Name: alice.Password},
		Env: map[string]string{"POSTHOUSE_AUTH_REQUIRED": "true", "POSTHOUSE_AMQP_PLAIN_WITHOUT_TLS": "true"},
	})}}
	a := s.Cluster.Nodes[0]
	mustRun(t)(a.Command("subscription", "create", "billing", "orders", "--owner", alice.Name))
	s.publish(a, 250)
	return s
}

// asAlice runs a command that uses AMQP, and returns its standard output.
func (s *securedCluster) asAlice(n *cluster.Node, input string, args ...string) string {
	s.T.Helper()
	cmd := n.Cmd(args...)
	cmd.Env = append(cmd.Env, fmt.Sprintf("POSTHOUSE_URL=amqps://%s:%s@%s", alice.Name, alice.Password, n.AMQPS))
	var stderr strings.Builder
	cmd.Stdin = strings.NewReader(input)
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		s.T.Fatalf("%v: %v: %s", args, err, &stderr)
	}
	return string(out)
}

// publish publishes further orders, and waits until every node has them.
func (s *securedCluster) publish(n *cluster.Node, count int) {
	s.T.Helper()
	first := len(s.accepted)
	for i := range count {
		s.accepted = append(s.accepted, fmt.Sprint("order ", first+i))
	}
	s.asAlice(n, strings.Join(s.accepted[first:], "\n"), "pub", "orders", "--lines")
	for _, member := range s.Cluster.Nodes {
		s.awaitCopied(member)
	}
}

// wantBacklog checks that the cluster becomes healthy, and that alice can publish at a node and gets all orders there.
func (s *securedCluster) wantBacklog(n *cluster.Node) {
	s.T.Helper()
	s.Cluster.WaitReady(2 * actor.Timeout)
	s.run(n, "status")
	s.publish(n, 1)
	out := s.asAlice(n, "", "sub", "orders", "--durable", "billing", "--count", fmt.Sprint(len(s.accepted)), "--idle", "10s")
	if got := strings.Split(strings.TrimSpace(out), "\n"); !slices.Equal(got, s.accepted) {
		s.T.Errorf("alice has received %d of %d orders: %.200q", len(got), len(s.accepted), got)
	}
}

func startEmpty(nodes ...*cluster.Node) {
	for _, n := range nodes {
		n.Wipe()
		n.Start()
	}
}

func TestRecipeRecoversTheClusterFromOneNode(t *testing.T) {
	s := startSecured(t, 3)
	a, b, c := s.Cluster.Nodes[0], s.Cluster.Nodes[1], s.Cluster.Nodes[2]
	s.Cluster.KillAll()
	s.contains(s.recoverFrom(c, "--dry-run"), "billing", "250 messages")
	s.recoverFrom(c, "--yes")
	c.Start()
	startEmpty(a, b)
	s.wantBacklog(a)
	mustRun(t)(b.Command("backup", "create", filepath.Join(t.TempDir(), "backup")))
}

func TestRecipeRecoversAfterNodesFormedAnEmptyCluster(t *testing.T) {
	s := startSecured(t, 3)
	a, b, c := s.Cluster.Nodes[0], s.Cluster.Nodes[1], s.Cluster.Nodes[2]
	s.Cluster.KillAll()
	moveDirectory(t, c.Dir, c.Dir+".survivor")
	startEmpty(a, b, c)
	s.Cluster.WaitReady(2 * actor.Timeout)

	s.Cluster.KillAll()
	moveDirectory(t, c.Dir+".survivor", c.Dir)
	s.recoverFrom(c, "--yes")
	c.Start()
	startEmpty(a, b)
	s.wantBacklog(b)
}

func TestRecipeRecoversASingleNodeWithADamagedShard(t *testing.T) {
	s := startSecured(t, 1)
	n := s.Cluster.Nodes[0]
	damaged := s.MustShow(n, "billing").Shard%3 + 1 // any other shard
	if err := n.Terminate(); err != nil {
		t.Fatal(err)
	}
	if err := os.Remove(filepath.Join(n.Dir, "log", fmt.Sprintf("%08d.list", damaged))); err != nil {
		t.Fatal(err)
	}
	s.recoverFrom(n, "--yes", "--give-up-shard", fmt.Sprint(damaged))
	n.Start()
	s.wantBacklog(n)
}

func TestRecipeReplacesADiskAndKeepsTheBacklog(t *testing.T) {
	s := startSecured(t, 3)
	a, c := s.Cluster.Nodes[0], s.Cluster.Nodes[2]
	c.Kill()
	startEmpty(c)
	s.run(a, "replace", "c")
	s.wantBacklog(c)
}

func TestRecipeRestoresTheBacklogFromABackup(t *testing.T) {
	s := startSecured(t, 3)
	a, b, c := s.Cluster.Nodes[0], s.Cluster.Nodes[1], s.Cluster.Nodes[2]
	run, path := mustRun(t), filepath.Join(t.TempDir(), "backup")
	run(b.Command("backup", "create", path))

	s.Step("test the restore on a node without logins")
	drill := cluster.Start(t, cluster.Options{Nodes: 1, NoWait: true})
	n := drill.Nodes[0]
	n.Kill()
	n.Wipe()
	run(n.Offline("backup", "restore", path))
	n.Start()
	drill.WaitReady(2 * actor.Timeout)
	s.contains(run(n.Command("subscription", "ls")), "billing", "250")

	s.Step("restore the cluster")
	s.Cluster.KillAll()
	a.Wipe()
	run(a.Offline("backup", "restore", path))
	a.Start()
	startEmpty(b, c)
	s.wantBacklog(c)
}

// The backlogs belong to a user. Some cannot be attached to by name, and some of their messages cannot be delivered now.
func TestRecipeExportsMessagesFromAFencedDirectory(t *testing.T) {
	s := startSecured(t, 3)
	a, b, c := s.Cluster.Nodes[0], s.Cluster.Nodes[1], s.Cluster.Nodes[2]
	run := mustRun(t)
	c.Kill()

	s.Step("a and b accept messages that c lacks")
	conn, err := actor.Dial(a, "shop", alice)
	if err != nil {
		t.Fatal(err)
	}
	session, err := conn.NewSession(t.Context(), nil)
	if err != nil {
		t.Fatal(err)
	}
	durable := &goamqp.ReceiverOptions{
		Name: "audit", Credit: -1, SourceDurability: goamqp.DurabilityUnsettledState, SourceExpiryPolicy: goamqp.ExpiryPolicyNever,
	}
	if _, err := session.NewReceiver(t.Context(), "orders", durable); err != nil {
		t.Fatal(err)
	}
	queue := &goamqp.ReceiverOptions{Credit: -1, SourceCapabilities: []string{"queue"}}
	if _, err := session.NewReceiver(t.Context(), "jobs", queue); err != nil {
		t.Fatal(err)
	}
	conn.Close()
	var large strings.Builder
	for i := 0; large.Len() < 3<<20; i++ {
		fmt.Fprint(&large, i, " ")
	}
	s.asAlice(a, large.String(), "pub", "orders", "--file", "-")
	s.asAlice(a, "", "pub", "orders", "last")
	s.asAlice(a, "", "pub", "jobs", "later", "--delay", "1h")
	late := []string{large.String(), "last"}
	want := map[string][]string{"billing": slices.Concat(s.accepted, late), "audit": late, "jobs": {"later"}}
	s.Eventually(func() bool { return s.MustShow(b, "billing").Messages == 252 }, func() string { return "the backlog is incomplete" })
	a.Kill()
	b.Kill()

	s.Step("c is recovered, and fences a")
	s.recoverFrom(c, "--yes")
	c.Start()
	startEmpty(b)
	s.Eventually(func() bool { _, err := s.Show(c, "billing"); return err == nil }, c.Log)
	a.Start()
	s.awaitFenced(a)
	// Stopping the members stands in for a machine without a network.
	b.Kill()
	c.Kill()

	s.Step("recover a copy, without TLS and logins")
	isolated := cluster.Start(t, cluster.Options{Nodes: 1, Growable: true, NoWait: true})
	n := isolated.Nodes[0]
	n.Kill()
	moveDirectory(t, a.Dir, n.Dir)
	s.recoverFrom(n, "--yes")
	n.Start()
	isolated.WaitReady(2 * actor.Timeout)

	var backlogs []admin.Subscription
	list := run(n.Command("subscription", "ls", "-o", "json"))
	if err := json.Unmarshal([]byte(list), &backlogs); err != nil || len(backlogs) != len(want) {
		t.Fatalf("got the backlogs %+v, %v", backlogs, err)
	}
	for _, backlog := range backlogs {
		var got []string
		for line := range strings.Lines(run(n.Command("subscription", "export", backlog.Name, "--owner", backlog.Owner))) {
			var m struct {
				Body    string
				Encoded []byte
			}
			if err := json.Unmarshal([]byte(line), &m); err != nil || !bytes.Contains(m.Encoded, []byte(m.Body)) {
				t.Fatalf("%s has the line %.200q: %v", backlog.Name, line, err)
			}
			got = append(got, m.Body)
		}
		if expected := want[filepath.Base(backlog.Name)]; len(got) == 0 || !slices.Equal(got, expected) {
			t.Errorf("%s: exported %d of %d messages: %.50q", backlog.Name, len(got), len(expected), got)
		}
	}
}
