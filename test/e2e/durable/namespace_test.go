//go:build e2e

package durable

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/plainamqp"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

const singleNamespacePolicy = `
default: {namespace-depth: 0}
policies:
  - {pattern: calls, distribution: balanced}
  - {pattern: failing.#, dead-letter-address: dlq}
  - {pattern: dlq, type: queue}
`

func tempFile(t *testing.T, text string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "file.yaml")
	noError(t, os.WriteFile(path, []byte(text), 0o600))
	return path
}

func noError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// take accepts one message for each of the addresses, in that order.
func (c *wildcardClient) take(r *plainamqp.Subscriber, addresses ...string) {
	c.t.Helper()
	for _, address := range addresses {
		noError(c.t, r.AcceptMessage(c.ctx, c.next(r, address)))
	}
}

// passThrough publishes one message to a new receiver of address, which accepts it.
func (c *wildcardClient) passThrough(address string, o *goamqp.ReceiverOptions) {
	c.t.Helper()
	r, err := c.receiver(address, o)
	noError(c.t, err)
	accepted := make(chan error, 1)
	go func() {
		m, err := r.Receive(c.ctx, nil)
		if err == nil {
			err = r.AcceptMessage(c.ctx, m)
		}
		accepted <- err
	}()
	c.publish(r.Address(), "passing")
	noError(c.t, <-accepted)
}

func TestG02DepthZeroStoresAllAddresses(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: testenv.Size(1, 3), ShortTimeouts: true,
		Users: map[string]string{"alice": "secret-a"}, Env: map[string]string{"POSTHOUSE_AMQP_PLAIN_WITHOUT_TLS": "true"},
		Routers: []cluster.Router{{Name: "branch", To: []string{"a"}}, {Name: "edge", To: []string{"branch"}, Edge: true}}})
	node := c.Nodes[0]
	member := dialWildcardClient(t, node)
	branch := dialWildcardClient(t, c.Named("branch"))
	edge := dialWildcardClient(t, c.Named("edge"))
	edge.publish("first.error", "while the edge knows the address as direct")

	commandFails(t, node, "namespace-depth: 0", "subscription", "create", "all", "#")
	command(t, node, "policy default changed", "apply", "-f", tempFile(t, singleNamespacePolicy))
	all := edge.subscribe("all", "#")
	failures := branch.subscribe("failures", "*.error")
	commandFails(t, node, `"#", "*.error"`, "apply", "--yes", "-f", tempFile(t, "{default: {}, policies: []}"))

	t.Log("Topics are stored, wherever they are published.")
	edge.publish("first.error", "stored")
	edge.take(all, "first.error")
	branch.take(failures, "first.error")
	for i, publisher := range []*wildcardClient{member, branch, edge} {
		plain := fmt.Sprint("plain-", i)
		failure := fmt.Sprint("app-", i, ".error")
		publisher.publish(plain, strings.Repeat("x", i<<20))
		publisher.publish(failure, "stored")
		edge.take(all, plain, failure)
		branch.take(failures, failure)
	}

	t.Log("Temporary and balanced addresses are not stored. A queue is still created on first use, and copied.")
	for _, owner := range []*wildcardClient{member, edge} {
		replies, err := owner.receiver("", &goamqp.ReceiverOptions{DynamicAddress: true, Credit: 3})
		noError(t, err)
		for _, publisher := range []*wildcardClient{member, branch, edge} {
			publisher.publish(replies.Address(), "reply")
			owner.accept(replies, owner.expect(replies, "reply")...)
		}
	}
	member.passThrough("calls", nil)
	edge.passThrough("jobs", &goamqp.ReceiverOptions{SourceCapabilities: []string{"queue"}})
	edge.take(all, "jobs")

	t.Log("A rejected message goes to the dead-letter queue of its own address, once. Only other subscriptions get a copy.")
	member.publish("failing.order", "poison")
	audit := edge.subscribe("audit", "#")
	noError(t, all.RejectMessage(edge.ctx, edge.next(all, "failing.order"), nil))
	noError(t, audit.RejectMessage(edge.ctx, edge.next(audit, "dlq"), nil))
	commandFails(t, node, "no queue", "dlq", "requeue", "dlq", "--to", "_temp/a/reply")
	command(t, node, "requeued 1", "dlq", "requeue", "dlq")
	edge.take(all, "failing.order")

	t.Log("A user's permissions must cover the whole pattern.")
	command(t, node, "", "role", "set", cluster.EveryAddress, "--receive", "*.error", "--create", "*.error")
	alice, err := actor.Dial(node, "", actor.User{Name: "alice", Password: "secret-a"})
	noError(t, err)
	defer alice.Close()
	_, err = plainamqp.Subscribe(member.ctx, alice, plainamqp.Subscription{Address: "*.error", Durable: "narrow"})
	noError(t, err)
	_, err = plainamqp.Subscribe(member.ctx, alice, plainamqp.Subscription{Address: "#", Durable: "wide"})
	if !strings.Contains(fmt.Sprint(err), string(goamqp.ErrCondUnauthorizedAccess)) {
		t.Errorf("a pattern beyond the user's permissions: got %v", err)
	}
}

func TestDepthZeroSurvivesExportAndRestore(t *testing.T) {
	t.Parallel()
	c := cluster.Start(t, cluster.Options{Nodes: 1, ShortTimeouts: true})
	node := c.Nodes[0]
	command(t, node, "all", "apply", "-f", tempFile(t, singleNamespacePolicy+`subscriptions: [{name: all, address: "#"}]`))
	dialWildcardClient(t, node).publish("before", "in the backup")
	manifest := command(t, node, "namespace-depth: 0", "export")
	backup := filepath.Join(t.TempDir(), "backup")
	command(t, node, "", "backup", "create", backup)

	node.Kill()
	node.Wipe()
	_, err := node.Offline("backup", "restore", backup)
	noError(t, err)
	node.Start()
	c.WaitReady(actor.Timeout)

	command(t, node, "namespace-depth: 0", "export", "--policy")
	command(t, node, "unchanged", "apply", "-f", tempFile(t, manifest))
	client := dialWildcardClient(t, node)
	client.publish("after", "new")
	client.take(client.subscribe("all", "#"), "before", "after")
}
