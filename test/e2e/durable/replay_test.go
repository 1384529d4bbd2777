//go:build e2e

package durable

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/plainamqp"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// receiver attaches a link with the given options.
func (c *wildcardClient) receiver(address string, o *goamqp.ReceiverOptions) (*goamqp.Receiver, error) {
	session, err := c.conn.NewSession(c.ctx, nil)
	if err != nil {
		return nil, err
	}
	return session.NewReceiver(c.ctx, address, o)
}

// expect receives one message for each value.
func (c *wildcardClient) expect(r *goamqp.Receiver, values ...string) (all []*goamqp.Message) {
	c.t.Helper()
	for _, want := range values {
		m, err := r.Receive(c.ctx, nil)
		if err != nil {
			c.t.Fatal(err)
		}
		if m.Value != want {
			c.t.Fatalf("got %.20q, want %.20q", m.Value, want)
		}
		all = append(all, m)
	}
	return all
}

func (c *wildcardClient) accept(r *goamqp.Receiver, all ...*goamqp.Message) {
	c.t.Helper()
	for _, m := range all {
		if err := r.AcceptMessage(c.ctx, m); err != nil {
			c.t.Fatal(err)
		}
	}
}

func commandFails(t *testing.T, n *cluster.Node, want string, args ...string) {
	t.Helper()
	if _, err := n.Command(args...); !strings.Contains(fmt.Sprint(err), want) {
		t.Fatalf("posthouse %s: got %v, want an error with %q", strings.Join(args, " "), err, want)
	}
}

// Messages that were published without any subscriber can be replayed in every way. The soak adds an edge and a leader
// kill.
func TestRetainedMessagesCanBeReplayed(t *testing.T) {
	var s *actor.Scenario
	if testenv.Soak() {
		t.Parallel()
		options := sharedCluster.Options
		options.ShortTimeouts, options.Routers = true, []cluster.Router{{Name: "edge", Edge: true, To: []string{"a", "b"}}}
		s = actor.Begin(t, cluster.Start(t, options))
	} else {
		s = begin(t)
	}
	node := s.Cluster.Nodes[0]
	s.Eventually(func() bool { out, _ := node.Command("policy", "retention"); return strings.Contains(out, "retained.#") },
		func() string { return "the configured retention is not listed" })
	name, address := s.Name("billing"), s.Name("retained.orders")
	command(t, node, name, "subscription", "create", name, address+".*", "--start", "latest")
	nodes := s.Cluster.Others(s.LeaderOf(name))
	leader, node := s.LeaderOf(name), nodes[0]
	c := dialWildcardClient(t, append(slices.Clone(s.Cluster.Routers), nodes[1])[0])
	values := []string{"one", strings.Repeat("large", 1<<19), "three"}
	for _, v := range values {
		c.publish(address, v)
		c.publish(address+".eu", v)
	}

	// A new view of the history, from a non-durable link.
	history, err := c.receiver(address, &goamqp.ReceiverOptions{Credit: 10, Properties: map[string]any{plainamqp.PropStart: "earliest"}})
	if err != nil {
		t.Fatal(err)
	}
	read := c.expect(history, values...)
	seq, stored := read[2].Annotations["x-opt-posthouse-sequence"], read[0].Annotations["x-opt-posthouse-time"]
	byTime, err := c.receiver(address, &goamqp.ReceiverOptions{Properties: map[string]any{plainamqp.PropStart: stored}})
	if err != nil {
		t.Fatal(err)
	}
	c.expect(byTime, "one")
	stream, err := c.receiver(address, &goamqp.ReceiverOptions{Filters: []goamqp.LinkFilter{
		goamqp.NewLinkFilter("rabbitmq:stream-offset-spec", 0, seq),
	}})
	if err != nil || stream.LinkSourceFilterValue("rabbitmq:stream-offset-spec") != seq {
		t.Fatalf("the filter was not applied: %v", err)
	}
	c.expect(stream, "three")
	command(t, node, "three\n", "sub", address, "--since", fmt.Sprint(seq), "--count", "1")
	command(t, node, fmt.Sprintf(`"sequence":%d,"time":"2`, seq), "sub", address, "--since", fmt.Sprint(seq), "--count", "1", "-o", "json")
	commandFails(t, node, "cannot read from a start position", "sub", "#", "--since", "earliest")
	commandFails(t, node, "is not in the past", "subscription", "seek", name, "--to", "+2h", "--yes")
	early, err := c.receiver(address, &goamqp.ReceiverOptions{Properties: map[string]any{plainamqp.PropStart: "-1h"}})
	if err != nil || early.Properties()[plainamqp.PropStartAdjusted] == nil {
		t.Fatalf("a start before the history was not reported as adjusted: %v", err)
	}
	c.expect(early, "one")
	commandFails(t, node, "older than what is retained; the earliest is", "subscription", "seek", name, "--to", "1h", "--yes")
	commandFails(t, node, "max-messages is 2", "subscription", "create", s.Name("small"), address,
		"--start", "earliest", "--max-messages", "2")
	commandFails(t, node, "no policy retains", "subscription", "create", s.Name("plain"), s.Name("plain"), "--start", "earliest")

	// A seek under a consumer that waits for the settlement of its outcomes, and has one delivery unsettled.
	r, err := c.receiver(address+".*", &goamqp.ReceiverOptions{
		Credit: 10, SettlementMode: goamqp.ReceiverSettleModeSecond.Ptr(),
		Properties: map[string]any{plainamqp.PropSubscription: name, plainamqp.PropStart: "earliest"},
	})
	if err != nil || r.Properties()[plainamqp.PropStartIgnored] == nil {
		t.Fatalf("the start position of an existing subscription was not reported as ignored: %v", err)
	}
	old := c.expect(r, values...)
	c.accept(r, old[:2]...)
	commandFails(t, node, "--yes", "subscription", "seek", name, "--to", "earliest")
	command(t, node, "would replay 2 messages and drop 0", "subscription", "seek", name, "--to", "earliest", "--dry-run")
	command(t, node, "replaying 2 messages", "subscription", "seek", name, "--to", "earliest", "--yes")
	again := c.expect(r, values...)
	if testenv.Soak() {
		leader.Kill() // which may be the edge's uplink
	}
	c.accept(r, old[2])
	if got := s.MustShow(node, name); got.Messages != 3 || got.Seeks != 1 || again[0].Header.FirstAcquirer {
		t.Fatalf("got %+v, want 3 redelivered messages in the backlog", got)
	}
	c.accept(r, again...)

	c.conn.Close() // without detaching
	s.Eventually(func() bool {
		live, err := node.API().Subscriptions(c.ctx, admin.ListSubscriptionsRequest{})
		deleted, _ := node.API().Subscriptions(c.ctx, admin.ListSubscriptionsRequest{Deleted: true})
		return err == nil && !slices.ContainsFunc(append(live, deleted...), func(x admin.Subscription) bool {
			return x.Address == address || x.Address == "retained.#"
		})
	}, func() string { return "a subscription was left behind, or the history is listed as one" })
	s.Remove(node, name)
}

// Retention is in force when the policy is applied, and a change that deletes history says so first.
func TestRetentionFollowsThePolicy(t *testing.T) {
	testenv.SoakOnly(t)
	t.Parallel()
	node := cluster.Start(t, cluster.Options{Nodes: 1}).Nodes[0]
	file := filepath.Join(t.TempDir(), "policy.yaml")
	apply := func(rule string, flags ...string) []string {
		if err := os.WriteFile(file, []byte("policies: [{"+rule+"}]"), 0o600); err != nil {
			t.Fatal(err)
		}
		return append([]string{"apply", "-f", file}, flags...)
	}
	commandFails(t, node, "spans several namespaces", apply(`pattern: "*.eu", retain-age: 1h`)...)
	c := dialWildcardClient(t, node)
	command(t, node, "policy log.# created", apply("pattern: log.#, retain-age: 1h")...)
	for i := range 10 {
		c.publish("log.a", fmt.Sprint(i, strings.Repeat("x", 1000)))
	}
	command(t, node, `"messages": 10`, "policy", "retention", "-o", "json")

	// A narrower pattern keeps its part, and a wider one keeps all without asking.
	awaitOnly := func(pattern string) {
		t.Helper()
		var all []admin.Retention
		for c.ctx.Err() == nil {
			if all, _ = node.API().Retentions(c.ctx); len(all) == 1 && all[0].Pattern == pattern && all[0].Messages == 10 {
				return
			}
			time.Sleep(50 * time.Millisecond)
		}
		t.Fatalf("got the histories %+v, want only %s with 10 messages", all, pattern)
	}
	c.publish("log.b", "other")
	command(t, node, "deletes up to 11 messages that log.# retains for replay, except those of log.a",
		apply("pattern: log.a, retain-age: 1h", "--yes")...)
	awaitOnly("log.a")
	command(t, node, "policy log.# created", apply("pattern: log.#, retain-age: 1h")...)
	awaitOnly("log.#")

	command(t, node, "deletes 7 messages that log.# retains", apply("pattern: log.#, retain-bytes: 4000", "--dry-run")...)
	command(t, node, "policy log.# changed", apply("pattern: log.#, retain-bytes: 4000", "--yes")...)
	command(t, node, "log.a\t7xxx", "sub", "log.*", "--since", "earliest", "--count", "1")
	commandFails(t, node, "deletes 3 messages", apply("pattern: log.#")...)
	command(t, node, "deletes 3 messages that log.# retains", apply("pattern: log.#", "--yes")...)
	commandFails(t, node, "no policy retains", "sub", "log.a", "--since", "earliest")
}
