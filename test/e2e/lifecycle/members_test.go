//go:build e2e

package lifecycle

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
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

// operator runs membership commands on a cluster that has a publisher and a subscriber on every shard.
type operator struct {
	*actor.Scenario
	publishers  []*actor.Publisher
	subscribers []*actor.Subscriber
}

// startOperator starts a cluster, and the load at its first node. These clients must not notice any change.
func startOperator(t *testing.T, options cluster.Options) *operator {
	o := &operator{Scenario: begin(t, options)}
	a := o.Cluster.Nodes[0]
	for i, address := range o.AddressPerShard("orders", 3) {
		o.subscribers = append(o.subscribers, o.Subscribe(fmt.Sprint("reader", i), a, actor.Subscription{Address: address, Second: true}))
		o.publishers = append(o.publishers, o.Publish(fmt.Sprint("writer", i), a, address, actor.Load{Window: 50, Every: 2 * pace()}))
	}
	return o
}

// finish checks that the cluster still accepts messages, and that all of them were delivered.
func (o *operator) finish() {
	for _, p := range o.publishers {
		p.More(20)
		p.Stop()
	}
	for _, s := range o.subscribers {
		s.CatchUp()
	}
	o.End()
}

// visit attaches a subscriber at a node. It moves to the first node when it is disconnected.
func (o *operator) visit(n *cluster.Node) {
	address, a := o.Name(fmt.Sprint("visits", len(o.subscribers))), o.Cluster.Nodes[0]
	sub := actor.Subscription{Address: address, MayBreak: []*cluster.Node{a}}
	o.subscribers = append(o.subscribers, o.Subscribe(fmt.Sprint("visitor", len(o.subscribers)), n, sub))
	o.publishers = append(o.publishers, o.Publish("host", a, address, actor.Load{Window: 50, Every: 2 * pace()}))
}

func (o *operator) startNode(name string) *cluster.Node {
	n := o.Cluster.NewNode(name)
	n.Start()
	o.awaitReason(n, "`posthouse cluster add "+n.Spec()+"`")
	return n
}

// awaitReason waits until a node's /readyz fails with all of the texts.
func (o *operator) awaitReason(n *cluster.Node, texts ...string) {
	o.T.Helper()
	var err error
	o.Eventually(func() bool {
		err = n.Get(admin.PathReady, nil)
		return err != nil && !slices.ContainsFunc(texts, func(text string) bool { return !strings.Contains(err.Error(), text) })
	}, func() string { return fmt.Sprintf("/readyz of %s: got %v, want %q", n.Name, err, texts) })
}

// run runs `posthouse cluster` against a node, and returns the output. The command must succeed.
func (o *operator) run(n *cluster.Node, args ...string) string {
	o.T.Helper()
	cmd := n.Cmd(slices.Concat([]string{"cluster"}, args, []string{"--wait", actor.Timeout.String()})...)
	out, err := cmd.CombinedOutput()
	o.Step("at %s: cluster %s\n%s", n.Name, strings.Join(args, " "), out)
	if err != nil {
		o.T.Fatal(err)
	}
	return string(out)
}

// refused runs `posthouse cluster` against a node. It must exit with the code, and print all of the texts.
func (o *operator) refused(n *cluster.Node, code int, args string, texts ...string) {
	o.T.Helper()
	out, err := n.Cmd(strings.Fields("cluster " + args)...).CombinedOutput()
	o.Step("at %s: cluster %s\n%s", n.Name, args, out)
	if exit, ok := errors.AsType[*exec.ExitError](err); !ok || exit.ExitCode() != code {
		o.T.Fatalf("cluster %s: got %v, want exit code %d", args, err, code)
	}
	o.contains(string(out), texts...)
}

func (o *operator) contains(out string, texts ...string) {
	o.T.Helper()
	for _, text := range texts {
		if !strings.Contains(out, text) {
			o.T.Errorf("the output lacks %q:\n%s", text, out)
		}
	}
}

func (o *operator) view(n *cluster.Node) admin.Cluster {
	o.T.Helper()
	view, err := n.API().ClusterDetails(context.Background())
	if err != nil {
		o.T.Fatal(err)
	}
	return view
}

// wantVoters checks at once that every group has exactly these voters, as seen by a node.
func (o *operator) wantVoters(n *cluster.Node, voters string) {
	o.T.Helper()
	for _, g := range o.view(n).Groups {
		if got := strings.Join(g.Voters, ""); got != voters {
			o.T.Fatalf("%s has the voters %s, want %s", g.Name, got, voters)
		}
	}
}

// awaitState waits until node n reports that a member is in a state.
func (o *operator) awaitState(n, member *cluster.Node, state admin.MemberState) {
	o.T.Helper()
	var m admin.Member
	o.Eventually(func() bool {
		m, _ = o.view(n).Member(member.Name)
		return m.State == state
	}, func() string { return fmt.Sprintf("%s is %s, want %s", member.Name, m.State, state) })
}

// wantStopped checks that removed nodes exit by themselves, and retires them.
func (o *operator) wantStopped(nodes ...*cluster.Node) {
	o.T.Helper()
	for _, n := range nodes {
		if exit, ok := errors.AsType[*exec.ExitError](n.WaitExit(actor.Timeout)); !ok || exit.ExitCode() != cluster.ExitConfig {
			o.T.Errorf("the removed node %s ended with %v, want exit code %d", n.Name, exit, cluster.ExitConfig)
		}
		o.Cluster.Retire(n)
	}
}

// A node is added and removed under load. The removal is requested at the node itself.
func TestG12NodeIsAddedAndRemovedUnderLoad(t *testing.T) {
	o := startOperator(t, cluster.Options{Nodes: 1, Growable: true})
	a, b := o.Cluster.Nodes[0], o.startNode("b")
	o.contains(o.run(a, "add", b.Spec()), "added b", "warning: 2 members", b.RaftAddress())
	o.wantVoters(a, "ab")
	o.refused(b, cluster.ExitUsage, "remove b", "a, b -> a", "--yes")
	o.contains(o.run(b, "remove", "b", "--yes"), "removed b", "--api, such as http://"+a.Admin)
	o.wantVoters(a, "a")
	o.wantStopped(b)
	o.contains(o.run(a, "status"), "can tolerate 0 more failures")
	o.finish()
}

// The cluster grows from one node to five and shrinks again, under load. Each size tolerates the failures that it reports.
func TestG12ClusterGrowsAndShrinksUnderLoad(t *testing.T) {
	testenv.SoakOnly(t)
	o := startOperator(t, cluster.Options{Nodes: 1, Growable: true})
	a, b, c := o.Cluster.Nodes[0], o.startNode("b"), o.startNode("c")
	survive := func(nodes ...*cluster.Node) {
		for _, n := range nodes {
			n.Kill()
		}
		for _, p := range o.publishers {
			p.More(100)
		}
		o.awaitState(a, nodes[len(nodes)-1], admin.MemberDown)
		o.refused(a, cluster.ExitFailed, "status", "is down")
		for _, n := range nodes {
			n.Restart()
		}
		o.run(a, "status")
	}
	o.contains(o.run(a, "add", b.Spec(), c.Spec()), "can tolerate 1 more failure")
	o.wantVoters(a, "abc")
	survive(b)

	d, e := o.startNode("d"), o.startNode("e")
	o.contains(o.run(c, "add", d.Spec(), e.Spec(), "--dry-run"), "would add d, e", "1 -> 2")
	o.wantVoters(c, "abc")
	var result struct {
		admin.MemberChange
		Finished bool
	}
	out, err := c.Command("cluster", "add", d.Spec(), e.Spec(), "--output", "json")
	if err != nil || json.Unmarshal([]byte(out), &result) != nil || !result.Finished || len(result.Nodes) != 5 || result.ToleratedAfter != 2 {
		t.Fatalf("cluster add: %v\n%s", err, out)
	}
	o.wantVoters(c, "abcde")
	o.contains(o.run(a, "add", d.Spec(), e.Spec()), "can tolerate 2 more failures") // repeating it is safe
	if got, _ := a.Metric("posthouse_cluster_failures_tolerated"); got != 2 {
		t.Errorf("posthouse_cluster_failures_tolerated is %v, want 2", got)
	}
	survive(b, c)

	o.visit(b)
	o.contains(o.run(b, "remove", "b", "c", "--yes"), "2 -> 1", "removed b, c")
	o.wantVoters(a, "ade")
	o.wantStopped(b, c)
	survive(d)
	o.visit(e)
	o.contains(o.run(a, "remove", "d", "e", "--yes"), "1 -> 0")
	o.wantVoters(a, "a")
	o.wantStopped(d, e)
	o.contains(o.run(a, "remove", "d", "e"), "removed d, e") // needs no confirmation now
	o.run(a, "status")
	o.finish()
}

// A dead node, a live node, a disk and an address are replaced under load.
func TestG12NodesDisksAndAddressesAreReplacedUnderLoad(t *testing.T) {
	testenv.SoakOnly(t)
	o := startOperator(t, cluster.Options{Routers: []cluster.Router{{Name: "edge", To: []string{"a"}, Edge: true}}})
	a, b, c := o.Cluster.Nodes[0], o.Cluster.Nodes[1], o.Cluster.Nodes[2]
	o.Cluster.Retire(c)
	d := o.startNode("d")
	o.contains(o.run(o.Cluster.Routers[0], "replace", "c", d.Spec(), "--yes"), "a, b, c -> a, b, d", "added d and removed c")
	o.wantVoters(a, "abd")

	e := o.startNode("e")
	o.visit(b)
	o.contains(o.run(b, "replace", "b", e.Spec(), "--yes"), "1 -> 1")
	o.wantVoters(a, "ade")
	o.wantStopped(b)

	d.Kill()
	d.Wipe()
	o.refused(a, cluster.ExitFailed, "replace d --wait 1s", "Move its data directory away", "not finished", "continues")
	d.Restart()
	o.contains(o.run(a, "replace", "d"), "d is a healthy voter")
	o.wantVoters(a, "ade")

	o.Cluster.Retire(e)
	e = o.Cluster.NewNode("e")
	e.Start()
	o.awaitReason(e, "not ready")
	o.contains(o.run(a, "replace", e.Spec(), "--yes"), "moved e to "+e.RaftAddress(), "can tolerate 1 more failure")
	d.Kill()
	o.finish()
}

// A drained node loses its leaders and clients, stays drained across a restart, and gets leaders back when it resumes.
func TestG12DrainedNodeLeadsNothingUntilItResumes(t *testing.T) {
	testenv.SoakOnly(t)
	o := startOperator(t, cluster.Options{})
	a, b := o.Cluster.Nodes[0], o.Cluster.Nodes[1]
	leads := func(want string) {
		t.Helper()
		got := ""
		for _, m := range o.view(b).Nodes {
			got += fmt.Sprint(m.LeaderCount)
		}
		if got != want {
			t.Errorf("the members lead %s groups, want %s", got, want)
		}
	}
	o.run(b, "rebalance")
	leads("211")
	o.visit(b)
	o.contains(o.run(b, "drain", "b"), "drained b", "cluster resume b")
	if m, _ := o.view(b).Member("b"); m.State != admin.MemberDrained || m.LeaderCount != 0 || m.Status.Clients != 0 {
		t.Errorf("after the drain, b is %+v with %+v", m, m.Status)
	}
	o.awaitReason(b, "drained")
	if err := b.Terminate(); err != nil {
		t.Fatal(err)
	}
	b.Restart()
	o.contains(o.run(b, "status"), "warning: node b is drained", "can tolerate 1 more failure")
	o.run(b, "rebalance")
	leads("202")
	o.run(b, "resume", "b")
	leads("211")
	o.visit(b)
	o.refused(a, cluster.ExitFailed, "drain x", "x is not a member")
	o.finish()
}

// Unsafe changes are refused. Without a quorum, the commands, /readyz and the log point to `cluster recover`.
func TestUnsafeChangesAreRefused(t *testing.T) {
	testenv.SoakOnly(t)
	o := &operator{Scenario: begin(t, cluster.Options{})}
	a, b, c := o.Cluster.Nodes[0], o.Cluster.Nodes[1], o.Cluster.Nodes[2]
	o.refused(a, cluster.ExitFailed, "remove a b c --yes", "at least one member")
	o.refused(a, cluster.ExitFailed, "add "+o.Cluster.NewNode("d").Spec(), "cannot reach d")
	c.Kill()
	o.awaitState(a, c, admin.MemberDown)
	o.refused(a, cluster.ExitFailed, "remove b --yes", "would lose its quorum", "c is down")
	o.refused(a, cluster.ExitFailed, "replace b", "do not empty the data directory of b", "node c is down")
	o.wantVoters(a, "abc")

	b.Kill()
	b.Wipe()
	b.Restart()
	const advice = "posthouse cluster recover"
	o.awaitReason(a, "no contact with c", "of b is empty", advice)
	for _, args := range []string{"status", "remove c --yes", "replace c", "drain b", "rebalance"} {
		o.refused(a, cluster.ExitFailed, args, "no quorum", advice)
	}
	o.Eventually(func() bool { return strings.Contains(a.Log(), advice) }, func() string { return "a has not logged the advice" })
	c.Restart()
	o.contains(o.run(a, "status"), "can tolerate 1 more failure")
}

// Editing cluster.nodes changes no membership, and status shows the real voters.
func TestEditingTheNodeListChangesNoMembership(t *testing.T) {
	testenv.SoakOnly(t)
	o := &operator{Scenario: begin(t, cluster.Options{})}
	old := o.Cluster.Nodes
	a, d, e := old[0], o.startNode("d"), o.startNode("e")
	edit := func(list ...*cluster.Node) {
		for _, n := range old {
			o.Cluster.Configure(n, list...)
			if err := n.Terminate(); err != nil {
				t.Fatal(err)
			}
			n.Restart()
			o.run(n, "status")
		}
	}
	edit(o.Cluster.Nodes...)
	o.contains(o.run(a, "status"), "node b was started with another member list", "d is not a member", "can tolerate 1 more failure")
	o.wantVoters(a, "abc")
	o.refused(d, cluster.ExitFailed, "status", "cluster add "+d.Spec())

	o.run(a, "add", d.Spec(), e.Spec())
	edit(old...)
	o.Cluster.Retire(d)
	o.Cluster.Retire(e)
	o.awaitState(a, d, admin.MemberDown)
	o.awaitState(a, e, admin.MemberDown)
	o.refused(a, cluster.ExitFailed, "status", "a,b,c,d,e", "node d is down", "member e is missing from cluster.nodes")
	o.contains(o.run(a, "remove", "d", "e", "--yes"), "0 -> 1")
	if out := o.run(a, "status"); strings.Contains(out, "warning") {
		t.Errorf("status still warns:\n%s", out)
	}
	old[1].Kill()
	reader := o.Subscribe("reader", a, actor.Subscription{Address: "orders"})
	o.Publish("writer", a, "orders", actor.Load{Count: 100}).Wait()
	reader.CatchUp()
	o.End()
}

// The cluster finishes a change whose command was interrupted.
func TestInterruptedChangeContinues(t *testing.T) {
	testenv.SoakOnly(t)
	o := startOperator(t, cluster.Options{Proxies: true})
	a, d := o.Cluster.Nodes[0], o.startNode("d")
	for i := range 3 { // so that d cannot become ready
		o.Cluster.RouterLink(i, 3).Disconnect()
		o.Cluster.RouterLink(3, i).Disconnect()
	}
	cmd := a.Cmd("cluster", "add", d.Spec())
	pipe, err := cmd.StderrPipe()
	if err != nil || cmd.Start() != nil {
		t.Fatal("cannot start the command: ", err)
	}
	stderr := bufio.NewReader(pipe)
	for line := ""; !strings.HasPrefix(line, "d: "); {
		if line, err = stderr.ReadString('\n'); err != nil {
			t.Fatalf("the command has shown no progress: %v", cmd.Wait())
		}
	}
	cmd.Process.Signal(os.Interrupt)
	rest, _ := io.ReadAll(stderr)
	if err := cmd.Wait(); err == nil {
		t.Error("the interrupted command has succeeded")
	}
	o.contains(string(rest), "interrupted; the cluster continues")
	o.Cluster.Rejoin(3)
	o.awaitState(a, d, admin.MemberVoter)
	o.run(a, "add", d.Spec())
	o.finish()
}

// With TLS and logins, a first start names the missing node, and a member can be replaced through its own API.
func TestSecureClusterNamesAMissingNodeAndReplacesAMember(t *testing.T) {
	testenv.SoakOnly(t)
	ca := t.TempDir()
	if _, err := certs.InitCA(ca, "test", 24*time.Hour); err != nil {
		t.Fatal(err)
	}
	o := &operator{Scenario: begin(t, cluster.Options{CA: ca, Env: map[string]string{"POSTHOUSE_AUTH_REQUIRED": "true"}})}
	a, b, c := o.Cluster.Nodes[0], o.Cluster.Nodes[1], o.Cluster.Nodes[2]
	o.Cluster.KillAll()
	for _, n := range o.Cluster.Nodes {
		n.Wipe()
	}
	a.Start()
	b.Start()
	o.awaitReason(a, "needs ALL 3 of its nodes", "no contact with c")
	o.refused(a, cluster.ExitFailed, "status", "needs ALL 3 of its nodes", "no contact with c")
	c.Start()
	o.Cluster.WaitReady(actor.Timeout)

	d := o.startNode("d")
	o.awaitReason(d, "this node is not a member of the cluster yet")
	o.contains(o.run(c, "replace", "c", d.Spec(), "--yes"), "added d and removed c", "such as https://")
	if strings.Contains(d.Log(), "bad certificate") {
		t.Errorf("the new node has blamed its certificate:\n%s", d.Log())
	}
	o.wantVoters(a, "abd")
	o.wantStopped(c)
	o.contains(c.Log()+a.Log(), "POST /v1/cluster/members") // the audit log
}

// A single node is replaced through its own API. The command waits, and ends at the new node.
func TestSingleNodeIsReplacedThroughItsOwnAPI(t *testing.T) {
	testenv.SoakOnly(t)
	o := &operator{Scenario: begin(t, cluster.Options{Nodes: 1, Growable: true})}
	a, b := o.Cluster.Nodes[0], o.startNode("b")
	o.contains(o.run(a, "replace", "a", b.Spec(), "--yes"), "added b and removed a", "such as http://"+b.Admin)
	o.wantVoters(b, "b")
	o.wantStopped(a)
}

// The first node of a grown cluster is emptied, and still lists only itself. With TLS it knows no member's certificate.
func TestEmptiedFounderWithTLSNeedsTheMemberListToRejoin(t *testing.T) {
	testenv.SoakOnly(t)
	ca := t.TempDir()
	if _, err := certs.InitCA(ca, "test", 24*time.Hour); err != nil {
		t.Fatal(err)
	}
	o := &operator{Scenario: begin(t, cluster.Options{Nodes: 1, Growable: true, CA: ca})}
	a, b, c := o.Cluster.Nodes[0], o.startNode("b"), o.startNode("c")
	o.contains(o.run(a, "add", b.Spec(), c.Spec()), "Required: set cluster.nodes")
	// b hears from c on its own schedule, and refuses the replacement until it knows that c has caught up.
	o.Eventually(func() bool { return o.view(b).FailuresTolerated == 1 },
		func() string { return fmt.Sprint("b reports ", o.view(b).Problems()) })
	o.contains(o.run(b, "replace", "a"), "do not skip step 1", c.RaftAddress())
	a.Kill()
	a.Wipe()
	a.Start()
	o.awaitReason(a, "cluster.nodes lists only this node")
	o.Eventually(func() bool { return strings.Contains(fmt.Sprint(o.view(b).Problems()), "does not list the members") },
		func() string { return fmt.Sprint("b reports ", o.view(b).Problems()) })
	a.Kill()
	o.Cluster.Configure(a, a, b, c)
	a.Restart()
	o.contains(o.run(b, "replace", "a"), "a is a healthy voter")
}
