//go:build e2e

package lifecycle

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// recoverFrom runs `cluster recover` on a stopped node, and returns its output.
func (o *operator) recoverFrom(n *cluster.Node, flags ...string) string {
	o.T.Helper()
	out, err := n.Offline(append([]string{"cluster", "recover"}, flags...)...)
	if err != nil {
		o.T.Fatal(err)
	}
	o.T.Log(out)
	return out
}

// recoveryRefused verifies that `cluster recover` fails with an exit code and a text.
func (o *operator) recoveryRefused(n *cluster.Node, code int, text string, flags ...string) {
	o.T.Helper()
	_, err := n.Offline(append([]string{"cluster", "recover"}, flags...)...)
	if exit, ok := errors.AsType[*exec.ExitError](err); !ok || exit.ExitCode() != code {
		o.T.Fatalf("recovery of %s: %v; want exit code %d", n.Name, err, code)
	}
	o.contains(err.Error(), text)
}

// awaitFenced waits until a node with an old data directory has exited, and has logged why.
func (o *operator) awaitFenced(n *cluster.Node) {
	o.T.Helper()
	if exit, ok := errors.AsType[*exec.ExitError](n.WaitExit(actor.Timeout)); !ok || exit.ExitCode() != cluster.ExitConfig {
		o.T.Fatalf("the old member %s ended with %v", n.Name, exit)
	}
	o.contains(n.Log(), "recovered without this data directory")
}

// awaitCopied waits until a node has applied everything that the cluster has committed so far.
func (o *operator) awaitCopied(n *cluster.Node) {
	o.T.Helper()
	committed := map[uint32]uint64{}
	for _, member := range o.Cluster.Nodes {
		for _, g := range o.view(member).Groups {
			committed[g.ID] = max(committed[g.ID], g.Commit)
		}
	}
	o.Eventually(func() bool {
		return !slices.ContainsFunc(o.view(n).Groups, func(g admin.Group) bool { return g.Commit < committed[g.ID] })
	}, func() string { return n.Name + " is behind" })
}

// fileVersions returns the size and modification time of each file under dir, except for the empty ones.
func fileVersions(t *testing.T, dir string) map[string]string {
	versions := map[string]string{}
	err := filepath.Walk(dir, func(path string, info fs.FileInfo, err error) error {
		if err == nil && info.Size() > 0 {
			versions[path] = fmt.Sprint(info.Size(), info.ModTime())
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return versions
}

func moveDirectory(t *testing.T, from, to string) {
	if err := errors.Join(os.RemoveAll(to), os.Rename(from, to)); err != nil {
		t.Fatal(err)
	}
}

// Two of three volumes are lost under load. The third becomes the cluster, with every message that it had, and the two
// old directories cannot come back.
func TestRecoveryFromOneVolumeKeepsAllItsMessages(t *testing.T) {
	o := &operator{Scenario: begin(t, cluster.Options{})}
	a, b, c := o.Cluster.Nodes[0], o.Cluster.Nodes[1], o.Cluster.Nodes[2]
	addresses := o.AddressPerShard("orders", 3)
	for i, address := range addresses {
		s := o.Subscribe(fmt.Sprint("reader", i), a, actor.Subscription{Address: address, Second: true})
		p := o.Publish(fmt.Sprint("writer", i), a, address, actor.Load{Window: 50, Every: pace(), MayBreak: true})
		s.Until(5)
		s.Leave()
		o.subscribers, o.publishers = append(o.subscribers, s), append(o.publishers, p)
	}
	o.recoveryRefused(c, 1, "stop node c first", "--yes")
	for _, p := range o.publishers {
		p.More(20)
	}
	survives := o.Ledger.BeginBackup()
	o.awaitCopied(c)
	o.Cluster.KillAll()
	for _, p := range o.publishers {
		p.Stop()
	}
	survives.End()

	o.Step("one other volume is enough for a quorum")
	b.Start()
	o.awaitReason(b, "no quorum")
	o.recoveryRefused(c, 1, "needs no recovery", "--yes")
	o.recoveryRefused(c, 1, "needs no recovery", "--dry-run")
	b.Kill()

	o.Step("two nodes return with empty volumes")
	for _, n := range []*cluster.Node{a, b} {
		moveDirectory(t, n.Dir, n.Dir+".old")
	}
	o.recoveryRefused(a, 1, "holds no data", "--yes")
	for _, n := range o.Cluster.Nodes {
		n.Start()
	}
	o.awaitReason(a, "posthouse cluster recover")
	o.awaitReason(c, "posthouse cluster recover")
	c.Kill()
	before := fileVersions(t, c.Dir)
	o.contains(o.recoverFrom(c, "--dry-run"), "shard 3  intact", "3 subscriptions", o.subscribers[0].Name(), "are lost")
	o.recoveryRefused(c, 2, "pass --yes")
	if !maps.Equal(before, fileVersions(t, c.Dir)) {
		t.Error("the data directory has changed without a confirmation")
	}

	o.Step("recover")
	var result struct {
		Recovered bool
		Contents  struct{ Messages int }
	}
	if err := json.Unmarshal([]byte(o.recoverFrom(c, "--yes", "-o", "json")), &result); err != nil || !result.Recovered ||
		result.Contents.Messages < 60 {
		t.Fatalf("result %+v, error %v", result, err)
	}
	c.Start()
	o.run(c, "status")

	o.Step("an old volume returns")
	a.Kill()
	moveDirectory(t, a.Dir+".old", a.Dir)
	o.recoveryRefused(a, 1, "already recovered", "--yes")
	a.Start()
	o.awaitFenced(a)
	a.Wipe()
	a.Start()
	o.run(c, "status")

	o.Step("the copies have every message")
	c.Kill()
	after := actor.Begin(t, o.Cluster)
	ledger, records := survives.Restore()
	after.Ledger = ledger
	for i, old := range o.subscribers {
		name := fmt.Sprint("reader", i)
		s := after.Subscribe(name, b, actor.Subscription{Name: old.Name(), Address: addresses[i], Record: records[name]})
		after.Publish(fmt.Sprint("later", i), a, addresses[i], actor.Load{Count: 5}).Wait()
		s.CatchUp()
		if gaps := s.Gaps(); len(gaps) != 1 || gaps[0].UnknownCause != "recovered" {
			t.Errorf("%s was notified of the gaps %+v", name, gaps)
		}
	}
	after.End()
}

// A single node with a damaged shard is recovered only on request. As root, the command leaves files that the directory's
// owner can use.
func TestDamagedNodeIsRecoveredOnlyOnRequest(t *testing.T) {
	testenv.SoakOnly(t)
	o := &operator{Scenario: begin(t, cluster.Options{Nodes: 1})}
	n, addresses := o.Cluster.Nodes[0], o.AddressPerShard("orders", 3)
	for i, address := range addresses {
		s := o.Subscribe(fmt.Sprint("reader", i), n, actor.Subscription{Address: address})
		s.Leave()
		o.Publish(fmt.Sprint("writer", i), n, address, actor.Load{Count: 10}).Wait()
		o.subscribers = append(o.subscribers, s)
	}
	if err := n.Terminate(); err != nil {
		t.Fatal(err)
	}
	if err := os.Remove(filepath.Join(n.Dir, "log", "00000002.list")); err != nil {
		t.Fatal(err)
	}
	owner := os.Geteuid()
	if owner == 0 {
		owner = 65534
		for dir := filepath.Dir(n.Dir); dir != os.TempDir() && dir != "/"; dir = filepath.Dir(dir) {
			if err := os.Chmod(dir, 0o755); err != nil {
				t.Fatal(err)
			}
		}
		if out, err := exec.Command("chown", "-R", fmt.Sprint(owner), n.Dir).CombinedOutput(); err != nil {
			t.Fatalf("%v: %s", err, out)
		}
	}
	o.recoveryRefused(n, 1, "shard 2 is damaged", "--yes")
	o.contains(o.recoverFrom(n, "--yes", "--give-up-shard", "2"), "shard 2 would lose all its messages", "20 messages", "Start this node")
	for path := range fileVersions(t, n.Dir) {
		if info, err := os.Stat(path); err != nil || int(info.Sys().(*syscall.Stat_t).Uid) != owner {
			t.Errorf("%s does not belong to user %d (%v)", path, owner, err)
		}
	}
	n.Start()
	o.Cluster.WaitReady(actor.Timeout)
	total := 0
	for _, s := range o.subscribers {
		total += int(o.MustShow(n, s.Name()).Messages)
	}
	if total != 20 {
		t.Errorf("the subscriptions have %d messages, want 20", total)
	}
}

// With TLS the command reaches the other members, and the recovered node fences an old member.
func TestRecoveryWithTLSReachesAndFencesOldMembers(t *testing.T) {
	testenv.SoakOnly(t)
	ca := t.TempDir()
	if _, err := certs.InitCA(ca, "test", 24*time.Hour); err != nil {
		t.Fatal(err)
	}
	o := &operator{Scenario: begin(t, cluster.Options{CA: ca, Env: map[string]string{"POSTHOUSE_AUTH_REQUIRED": "true"}})}
	a, b, c := o.Cluster.Nodes[0], o.Cluster.Nodes[1], o.Cluster.Nodes[2]
	o.run(c, "status")
	c.Kill()
	o.recoveryRefused(c, 1, "needs no recovery", "--yes")
	a.Kill()
	b.Kill()
	o.contains(o.recoverFrom(c, "--yes"), "1 user", "NO RESPONSE FROM a, b", "Start a, b with empty data directories")
	b.Wipe()
	for _, n := range []*cluster.Node{c, b, a} {
		n.Start()
	}
	o.awaitFenced(a)
	a.Wipe()
	a.Start()
	o.Cluster.WaitReady(actor.Timeout)
	o.run(a, "status")
}
