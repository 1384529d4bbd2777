//go:build e2e

package auth

import (
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// A secure cluster grows, a new member leads, and an old one is removed, while no node's configuration changes. Routers and
// edges follow, and the removed member's certificate gets nothing.
func TestG13TrustFollowsTheMemberList(t *testing.T) {
	t.Parallel()
	ca := t.TempDir() // the same CA, but the shared cluster keeps its certificates
	for _, name := range []string{"ca.crt", "ca.key"} {
		must(0, os.WriteFile(filepath.Join(ca, name), must(os.ReadFile(filepath.Join(dir, name)))(t), 0o600))(t)
	}
	certificate := func(name string) *certs.Set {
		return must(certs.Load(certs.Files{
			Cert: filepath.Join(ca, name+".crt"), Key: filepath.Join(ca, name+".key"), CA: filepath.Join(ca, "ca.crt"),
		}))(t)
	}
	users, addresses := []string{"alice"}, []string{"site/#"}
	c := cluster.Start(t, cluster.Options{CA: ca, AMQPS: true, Users: map[string]string{"alice": password}, Routers: []cluster.Router{
		{Name: "branch", To: []string{"a", "b"}, Users: users, Addresses: addresses},
		{Name: "edge", To: []string{"a", "branch"}, Edge: true, Users: users, Addresses: addresses},
	}})
	a, b, branch, edge := c.Nodes[0], c.Nodes[1], c.Named("branch"), c.Named("edge")
	await := func(what string, ok func() bool) {
		t.Helper()
		cluster.Eventually(t, actor.Timeout, ok, func() string { return "timed out waiting until " + what })
	}
	must(b.API().CreateSubscription(deadline(t), admin.CreateSubscriptionRequest{Name: "orders", Address: "site/orders", Owner: "alice"}))(t)

	t.Log("add d, and make it lead")
	d := c.NewNode("d")
	d.Start()
	await("d names the command that adds it", func() bool {
		_, err := d.Command("health", "--ready", "--metrics", d.Metrics)
		return err != nil && strings.Contains(err.Error(), "posthouse cluster add "+d.Spec())
	})
	if _, err := dial(t, "amqps://"+d.AMQPS, "alice"); err == nil {
		t.Error("a node that waits to be added has accepted a login")
	}
	if out, err := b.Command("cluster", "add", d.Spec()); err != nil {
		t.Fatalf("cluster add: %v\n%s", err, out)
	}
	wantLogged(t, b, "level=WARN", "member d is missing from cluster.nodes")
	for _, name := range []string{"a", "b", "c"} {
		must(b.API().ChangeMembers(deadline(t), admin.ChangeMembersRequest{Drain: []string{name}}))(t)
	}
	for group := range uint32(4) {
		await(fmt.Sprint("d leads group ", group), func() bool { return c.Leader(group, actor.Timeout) == d })
	}

	t.Log("remove a")
	must(d.API().ChangeMembers(deadline(t), admin.ChangeMembersRequest{Remove: []string{"a"}}))(t)
	for start := range 2 {
		if start > 0 {
			a.Start()
		}
		if e, ok := errors.AsType[*exec.ExitError](a.WaitExit(actor.Timeout)); !ok || e.ExitCode() != cluster.ExitConfig {
			t.Fatalf("start %d: the removed node exited with %v, want code 78", start, e)
		}
	}
	if countLogged(a, "no longer a member", "posthouse cluster add") < 2 {
		t.Error("the removed node has not printed the remedy at each exit")
	}
	c.Retire(a)

	t.Log("restart with old configurations")
	for _, n := range []*cluster.Node{branch, edge} {
		wantLogged(t, n, "stored the cluster's member list", "removed=a")
	}
	wantLogged(t, b, "level=WARN", "a is not a member")
	b.Kill()
	b.Start()
	await("b has caught up, and is still drained", func() bool {
		err := b.API().Ready(deadline(t))
		return err != nil && strings.HasPrefix(err.Error(), "drained: ")
	})
	if out, err := b.Command("health", "--ready", "--drained-ok", "--metrics", b.Metrics); err != nil {
		t.Errorf("health --drained-ok: %v: %s", err, out)
	}

	t.Log("routers and edges use d")
	orders := must(connect(t, d, "alice").receiver("site/orders", durable("orders")))(t)
	for _, n := range []*cluster.Node{branch, edge} {
		await(n.Name+" is ready", func() bool { _, err := n.Command("health", "--ready", "--metrics", n.Metrics); return err == nil })
		must(0, connect(t, n, "alice").send("site/orders", text(n.Name)))(t)
		if got := receive(t, orders); got != n.Name {
			t.Errorf("received %q from %s", got, n.Name)
		}
	}
	await("routers and edges serve d's admin requests", func() bool {
		page, err := d.API().Connections(deadline(t), admin.ListConnectionsRequest{})
		return err == nil && len(page.Unreachable) == 0 &&
			slices.ContainsFunc(page.Connections, func(x admin.Connection) bool { return x.Node == "edge" })
	})

	t.Log("a's certificate gets nothing")
	must(d.Apply(`routers: [{name: "*", interior: true, users: ["*"], addresses: ["` + strings.Join(addresses, `", "`) + `"]}]`))(t)
	for _, n := range []*cluster.Node{b, d, branch} {
		r := startRogueAt(t, n, "a", certificate("a"), false)
		wantLogged(t, n, "login failed", "router=a ", "was removed")
		if r.guard.State() != nil {
			t.Errorf("the removed member has received users from %s", n.Name)
		}
	}
	for _, x := range []struct{ certified, name, want string }{
		{"a", "a", "not in this node's member list"},
		{"a", "c", "the certificate is valid for"},
		{"branch", "c", "tls: bad certificate"},
		{"edge", "edge", "tls: bad certificate"},
	} {
		if got := raftHandshake(t, b, certificate(x.certified), x.name); !strings.Contains(got, x.want) {
			t.Errorf("Raft port, %s as %s: got %q, want %q", x.certified, x.name, got, x.want)
		}
	}

	t.Log("resume b")
	must(d.API().ChangeMembers(deadline(t), admin.ChangeMembersRequest{Resume: []string{"b"}}))(t)
	await("b is ready", func() bool { return b.API().Ready(deadline(t)) == nil })
	must(0, connect(t, b, "alice").send("site/orders", text("b")))(t)
}

// raftHandshake opens a stream for Raft's RPCs as the named node, and returns the response or the error.
func raftHandshake(t *testing.T, to *cluster.Node, set *certs.Set, name string) string {
	c := must(tls.Dial("tcp", to.RaftAddress(), set.NodeClient(to.Name)))(t)
	defer c.Close()
	c.SetDeadline(time.Now().Add(actor.Timeout))
	var fields []byte
	for _, s := range []string{"test", "formation", name + "/directory", to.Name, "1/nonce"} {
		fields = append(binary.BigEndian.AppendUint16(fields, uint16(len(s))), s...)
	}
	c.Write(append(binary.BigEndian.AppendUint16([]byte("PHRF\x01\xff\x01\x00\x00\x00\x00"), uint16(len(fields))), fields...))
	return fmt.Sprint(func() (string, error) { b, err := io.ReadAll(c); return string(b), err }())
}

// A router and an edge that have missed the removal of c follow the cluster that is recovered from c's old directory, but
// only until they reach a member.
func TestG13RoutersLeaveARemovedMember(t *testing.T) {
	testenv.SoakOnly(t)
	t.Parallel()
	ca := t.TempDir()
	for _, name := range []string{"ca.crt", "ca.key"} {
		must(0, os.WriteFile(filepath.Join(ca, name), must(os.ReadFile(filepath.Join(dir, name)))(t), 0o600))(t)
	}
	users, addresses := []string{"alice", "gone"}, []string{"site/#"}
	c := cluster.Start(t, cluster.Options{CA: ca, AMQPS: true, Users: map[string]string{"alice": password, "gone": password}, Routers: []cluster.Router{
		{Name: "branch", To: []string{"a", "b", "c"}, Users: users, Addresses: addresses},
		{Name: "edge", To: []string{"branch"}, Edge: true, Users: users, Addresses: addresses},
	}})
	a, b, removed := c.Nodes[0], c.Nodes[1], c.Nodes[2]
	awaitLogin := func(user string, want bool) {
		t.Helper()
		for _, n := range c.Routers {
			cluster.Eventually(t, 2*actor.Timeout, func() bool {
				_, err := dial(t, "amqps://"+n.AMQPS, user)
				return (err == nil) == want
			}, func() string { return fmt.Sprintf("the login of %s at %s: want success=%t", user, n.Name, want) })
		}
	}
	must(a.Command("subscription", "create", "orders", "site/orders", "--owner", "alice"))(t)
	awaitLogin("gone", true)
	for _, n := range append([]*cluster.Node{removed}, c.Routers...) {
		must(0, n.Terminate())(t)
	}
	d := c.NewNode("d")
	d.Start()
	wantLogged(t, d, "node is up")
	must(a.Command("cluster", "replace", "c", d.Spec(), "--yes"))(t)
	must(a.Command("user", "rm", "gone", "--yes"))(t)

	members := []*cluster.Node{a, b, d}
	for _, n := range members {
		must(0, n.Terminate())(t)
	}
	must(removed.Offline("cluster", "recover", "--yes"))(t)
	for _, n := range append([]*cluster.Node{removed}, c.Routers...) {
		n.Start()
	}
	publish := func(n *cluster.Node) {
		t.Helper()
		var err error
		cluster.Eventually(t, 2*actor.Timeout, func() bool {
			err = connect(t, n, "alice").send("site/orders", text(n.Name))
			return err == nil
		}, func() string { return fmt.Sprintf("publish at %s: %v", n.Name, err) })
	}
	awaitLogin("gone", true)
	for _, n := range c.Routers {
		publish(n)
	}

	for _, n := range members {
		n.Start()
	}
	for _, n := range c.Routers {
		wantLogged(t, n, "restarting to return to the cluster")
		cluster.Eventually(t, actor.Timeout, func() bool { return countLogged(n, "node is up") == 3 }, n.Log)
	}
	awaitLogin("alice", true)
	awaitLogin("gone", false)
	orders := must(connect(t, a, "alice").receiver("site/orders", durable("orders")))(t)
	for _, n := range c.Routers {
		publish(n)
		if got := receive(t, orders); got != n.Name {
			t.Errorf("got %q, want the message from %s", got, n.Name)
		}
	}
	removed.Kill()
}
