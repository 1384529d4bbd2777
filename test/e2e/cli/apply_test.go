//go:build e2e

package cli

import (
	"bytes"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// site is a node of its own, on which a test runs export, diff and apply.
type site struct {
	t    *testing.T
	node *cluster.Node
	env  []string
}

func newSite(t *testing.T, o cluster.Options) (*site, *cluster.Cluster) {
	o.Nodes = 1
	o.ShortTimeouts = true
	c := cluster.Start(t, o)
	return &site{t: t, node: c.Nodes[0]}, c
}

// secure returns the options of a node with TLS and logins.
func secure(t *testing.T) cluster.Options {
	dir := t.TempDir()
	if _, err := certs.InitCA(dir, "test", 24*time.Hour); err != nil {
		t.Fatal(err)
	}
	return cluster.Options{CA: dir, AMQPS: true, Growable: true}
}

// run runs a command line with a standard input, and checks its exit code and that its output has the texts.
func (s *site) run(line, stdin string, code int, want ...string) (stdout string) {
	s.t.Helper()
	cmd := s.node.Cmd(strings.Fields(line)...)
	var out, errs bytes.Buffer
	cmd.Env = append(cmd.Env, s.env...)
	cmd.Stdin = strings.NewReader(stdin)
	cmd.Stdout = &out
	cmd.Stderr = &errs
	if err := cmd.Run(); cmd.ProcessState.ExitCode() != code {
		s.t.Fatalf("%s: %v, want exit code %d\n%s%s", line, err, code, &out, &errs)
	}
	for _, text := range want {
		if !strings.Contains(out.String()+errs.String(), text) {
			s.t.Errorf("%s: the output lacks %q:\n%s%s", line, text, &out, &errs)
		}
	}
	return out.String()
}

// refuses checks that a command fails with the texts, and changes nothing.
func (s *site) refuses(line, manifest string, code int, want ...string) {
	s.t.Helper()
	before := s.run("export", "", 0)
	s.run(line, manifest, code, want...)
	if after := s.run("export", "", 0); after != before {
		s.t.Errorf("%s has changed\n%s\nto\n%s", line, before, after)
	}
}

func (s *site) wantBacklog(name string, messages, maxMessages uint64) {
	s.t.Helper()
	got := showSubscription(s.t, s.node, name)
	if got.Messages != messages || got.Limits.MaxMessages != maxMessages {
		s.t.Errorf("%s has %d of %d messages, want %d of %d", name, got.Messages, got.Limits.MaxMessages, messages, maxMessages)
	}
}

func (s *site) dial(n *cluster.Node, user, password string) *goamqp.Conn {
	s.t.Helper()
	conn, err := goamqp.Dial(s.t.Context(), "amqps://"+n.AMQPS, &goamqp.ConnOptions{
		SASLType:  goamqp.SASLTypePlain(user, password),
		TLSConfig: &tls.Config{RootCAs: n.API().HTTPClient.Transport.(*http.Transport).TLSClientConfig.RootCAs},
	})
	if err != nil {
		s.t.Fatal(err)
	}
	s.t.Cleanup(func() { conn.Close() })
	return conn
}

// links lists the links that a node knows, with their connections.
func (s *site) links() (names []string) {
	var list []admin.Link
	if err := json.Unmarshal([]byte(s.run("link ls --output json", "", 0)), &list); err != nil {
		s.t.Fatal(err)
	}
	for _, l := range list {
		names = append(names, l.Connection+" "+l.Name)
	}
	slices.Sort(names)
	return names
}

const everything = `
default: {default-max-age: 3d}
default-user: {max-links: 100}
policies:
  - {pattern: "jobs/#", type: queue}
roles:
  - {name: billing, receive: ["orders/#"]}
users:
  - {name: billing, roles: [billing], password: {env: BILLING}, max-bytes: 20GiB}
routers:
  - {name: edge, users: [billing], addresses: ["orders/#"]}
subscriptions:
  - {name: invoices, owner: billing, address: "orders/#", selector: "total > 1", max-messages: 500}
  - {name: archive, owner: billing, address: orders/eu, shared: true}
queues:
  - {address: jobs/mail, max-deliveries: 5}
  - {address: undeclared}
brokers:
  - {name: old, urls: ["amqp://%s"], user: bridge, password: {env: BRIDGE}}
broker-rules:
  - {name: archive, broker: old, mode: out, subscription: archive}
`

func TestAManifestIsAppliedAgainWithoutDisconnectingAndExportedToAnotherCluster(t *testing.T) {
	t.Parallel()
	broker, _ := newSite(t, cluster.Options{Users: map[string]string{"bridge": "bridge-secret"}})
	options := secure(t)
	options.Routers = []cluster.Router{
		{Name: "edge", To: []string{"a"}, Edge: true, Users: []string{"billing"}, Addresses: []string{"orders/#"}},
	}
	s, c := newSite(t, options)
	s.env = []string{"BILLING=billing-secret", "BRIDGE=bridge-secret"}
	manifest := fmt.Sprintf(everything, broker.node.AMQP)

	s.refuses("diff -f -", manifest, 1, "+ user billing", "+     password: (new secret)", "+ broker-rule archive")
	s.refuses("apply -f - --dry-run", manifest, 0, "queue jobs/mail created (dry run)")
	s.run("apply -f -", manifest, 0, "user billing created", "router edge unchanged", "subscription invoices (owner billing) created")

	// Attach at the member and at the edge, and wait for the bridge.
	atMember := s.dial(s.node, "billing", "billing-secret")
	atEdge := s.dial(c.Named("edge"), "billing", "billing-secret")
	for _, conn := range []*goamqp.Conn{atMember, atEdge} {
		session, err := conn.NewSession(t.Context(), nil)
		if err == nil {
			_, err = session.NewReceiver(t.Context(), "orders/us", nil)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	cluster.Eventually(t, timeout, func() bool { return len(broker.links()) == 1 }, func() string { return "the rule does not connect" })
	state := func() string {
		uplinkChanges := strings.Count(c.Named("edge").Log(), "connected")
		return fmt.Sprint(s.links(), broker.links(), uplinkChanges, atMember.Err(), atEdge.Err())
	}
	before := state()

	if out := s.run("diff -f -", manifest, 0); out != "" {
		t.Errorf("the diff after apply is\n%s", out)
	}
	if out := s.run("apply -f -", manifest, 0); strings.Count(out, " unchanged\n") != strings.Count(out, "\n") {
		t.Errorf("the second apply printed\n%s", out)
	}
	// Additions rewrite the users, the policy and the broker rules, with the old objects in them.
	manifest = strings.NewReplacer("roles:\n", "roles:\n  - {name: more}\n", "policies:\n", "policies:\n  - {pattern: more, type: queue}\n").
		Replace(manifest) + "  - {name: more, broker: old, mode: out, address: more, disabled: true}\n"
	s.run("apply -f -", manifest, 0, "role more created", "policy more created", "broker-rule more created", "user billing unchanged")
	s.run("user passwd billing --password-stdin", "billing-secret", 0)

	exported := s.run("export", "", 0, "password: {env: USER_BILLING_PASSWORD, optional: true}")
	s.run("diff -f - --prune", exported, 0)
	for _, text := range []string{exported, s.run("export --output json", "", 0), s.node.Log()} {
		if strings.Contains(text, "-secret") || strings.Contains(text, "SCRAM$") {
			t.Errorf("a secret is in\n%s", text)
		}
	}
	if !strings.Contains(s.node.Log(), "manifest change") {
		t.Error("the audit log lacks the changes")
	}

	fresh, _ := newSite(t, secure(t))
	fresh.refuses("apply -f -", exported, 1, "2 problems", "$USER_BILLING_PASSWORD is not set", "$BROKER_OLD_PASSWORD is not set")
	// The time that the new node took would have been enough for a disconnection to show.
	if after := state(); after != before {
		t.Errorf("the links have changed from\n%s\nto\n%s", before, after)
	}
	fresh.env = []string{"USER_BILLING_PASSWORD=billing-secret", "BROKER_OLD_PASSWORD=bridge-secret"}
	fresh.run("apply -f -", exported, 0)
	fresh.dial(fresh.node, "billing", "billing-secret")
	if copied := fresh.run("export", "", 0); copied != exported {
		t.Errorf("the copy is\n%s\nwant\n%s", copied, exported)
	}

	s.env = []string{"BILLING=another-secret", "BRIDGE=another-secret"}
	s.run("diff -f -", manifest, 1, "~ user billing\n-     password: (secret)\n+     password: (new secret)\n~ broker old\n")
	s.run("apply -f - --yes", manifest, 0, "user billing changed")
	select {
	case <-atMember.Done():
	case <-time.After(timeout):
		t.Error("a new password has not closed the user's connection")
	}
	s.run("broker rule disable archive", "", 0)
	s.refuses("apply -f -", manifest, 2, "enables the disabled broker rule archive")
	s.run("apply -f - --yes", strings.Replace(manifest, "subscription: archive}", "subscription: archive, prefetch: 7}", 1), 0,
		"broker-rule archive changed")
}

func TestApplyReportsAllProblemsAndProtectsAdministrators(t *testing.T) {
	t.Parallel()
	s, _ := newSite(t, secure(t))
	s.env = []string{"SHORT=short", "LONG=long-enough"}
	s.run("subscription create old orders --owner admin", "", 0)
	const invalid = `policies:
  - {pattern: "orders/#", max-messages: 100}
  - {pattern: calls, distribution: balanced}
roles:
  - {name: fine, send: [orders]}
users:
  - {name: admin, roles: [monitor], password: keep}
  - {name: bob, roles: [nope], password: {env: SHORT}, max-subscriptions: 1}
subscriptions:
  - {name: a, owner: bob, address: orders/eu, max-messages: 101}
  - {name: b, owner: eve, address: orders/eu}
  - {name: c, owner: bob, address: calls}
  - {name: d, owner: bob, address: x, selector: "a ="}
  - {name: e, owner: bob, address: x}
  - {name: f, owner: bob, address: x}
  - {name: old, owner: admin, address: other}
queues:
  - {address: calls}
  - {address: q, max-age: soon}
broker-rules:
  - {name: r, broker: none, mode: in, address: x}
`
	problems := []string{
		"13 problems",
		"standard input:6:1: users: no administrator with a password would remain",
		`:7:26: user "admin": roles: you are "admin", and would lose the role administrator`,
		`:8:24: user "bob": roles: role "nope" not found`,
		`:8:42: user "bob": password: a password must have at least 8 characters`,
		`:10:61: subscription "a": max-messages 101 is not allowed: the policy of "orders/#" caps it at 100`,
		`:11:22: subscription "b": owner: user "eve" not found`,
		`:12:5: subscription "c": cannot subscribe durably to "calls"`,
		`:13:49: subscription "d": invalid selector`,
		`:15:5: subscription "f": `,
		`:16:40: subscription "old": address: "other" is outside the namespace "orders"`,
		`:18:5: queue "calls": "calls" is not a queue`,
		`:19:27: queue "q": max-age: "soon" is not a duration`,
		`:21:23: broker rule "r": broker "none" not found`,
	}
	s.refuses("apply -f - --yes", invalid, 1, problems...)
	s.run("diff -f - --output json", invalid, 2, `"line": 21`)
	s.refuses("apply -f - --yes", "roles: [{name: fine}]\nqueues: [{address: q, typo: 1}]", 1, "1 problem")
	s.refuses("apply -f - --yes", "roles: [{name: fine}]\npolicies: [{pattern: orders, distribution: balanced}]", 1,
		":2:1: policies: durable subscriptions would stop receiving messages")

	const operator = "roles: [{name: unused}]\nusers: [{name: olga, roles: [operator], password: {env: LONG}}]"
	s.run("apply -f - --prune", operator, 0, "admin is not listed, but is kept")
	s.run("apply -f - --prune", "users: [{name: admin, max-links: 5}]", 0) // caps alone prune no user
	api := s.node.API()
	api.User = "olga"
	api.Password = "long-enough"
	if _, err := api.Apply(t.Context(), admin.ApplyRequest{DryRun: true}); err == nil || !strings.Contains(err.Error(), "administrator") {
		t.Errorf("an operator may compare passwords: %v", err)
	}
	s.refuses("apply -f - --yes", "users: [{name: admin, roles: [administrator]}]", 1, "would lose your password")

	// The caller's new password does not lock it out of the later steps.
	const own = `{roles: [], subscriptions: [], users: [{name: admin, roles: [administrator], password: {env: LONG}}]}`
	s.refuses("apply -f - --prune", own, 2, "deletes the user olga")
	s.run("apply -f - --prune --yes", own, 0, "user olga deleted", "role unused deleted", "caps admin deleted", "old (owner admin) deleted")
	api.User = "admin"
	if users, err := api.Users(t.Context()); err != nil || len(users) != 1 {
		t.Errorf("the users are %+v: %v", users, err)
	}
}

func TestApplyDropsMessagesOnlyAfterAsking(t *testing.T) {
	t.Parallel()
	s, _ := newSite(t, cluster.Options{Env: map[string]string{"POSTHOUSE_LIMITS_UNDELETE": "10m"}})
	manifest := func(rule, limits string) string {
		return fmt.Sprintf("policies: [{pattern: orders, %s}]\nsubscriptions: [{name: billing, address: orders, %s}]", rule, limits)
	}
	s.run("apply -f -", manifest("max-messages: 100", "max-age: 1d"), 0)
	s.run("pub orders order --count 50", "", 0)

	// The policy alone would drop 40, and the old policy forbids the new limit.
	s.run("apply -f -", manifest("default-max-messages: 10", "max-messages: 200"), 0, "subscription billing changed")
	s.wantBacklog("billing", 50, 200)
	// Removing the limit alone would drop 40.
	s.refuses("apply -f -", manifest("default-max-messages: 60", "overflow: drop-oldest"), 2, "lowers the limits of billing")
	s.run("apply -f - --yes", manifest("default-max-messages: 60", "overflow: drop-oldest"), 0)
	s.wantBacklog("billing", 50, 60)
	if got := showSubscription(t, s.node, "billing"); got.Dropped != 0 || got.Limits.MaxAge() != 0 {
		t.Errorf("after two changes: %+v", got)
	}

	lower := manifest("default-max-messages: 60", "max-messages: 30")
	s.refuses("apply -f -", lower, 2, "drops 20 messages of billing", "pass --yes")
	s.refuses("apply -f -", manifest("default-max-messages: 5", "overflow: drop-oldest"), 2, "drops 45 messages of billing")
	s.wantBacklog("billing", 50, 60)
	s.run("apply -f - --yes", lower, 0, "drops 20 messages of billing")

	// A limit above a cap that was lowered later does not keep an export from applying.
	s.run("apply -f - --yes", "policies: [{pattern: orders, max-messages: 29}]", 0)
	s.run("diff -f -", s.run("export", "", 0), 0, "warning: billing: max-messages 30 is not allowed")

	for _, name := range []string{"clients", "adopted"} {
		s.run("sub events --idle 10ms --max-messages 77 --durable "+name, "", 0)
	}
	s.run("apply -f - --yes", "{queues: [{address: jobs, max-messages: 9}], subscriptions: [{name: adopted, address: events, max-messages: 5}]}", 0)
	s.run("pub jobs job", "", 0)
	s.wantBacklog("adopted", 0, 5)
	s.refuses("apply -f - --prune --yes", "roles: []", 0)
	const nothing = "{subscriptions: [], queues: []}"
	s.refuses("apply -f - --prune", nothing, 2, "deletes the subscription billing with ", "pass --yes")
	s.run("apply -f - --prune --yes", nothing, 0, "subscription billing deleted", "subscription adopted changed", "queue jobs changed")
	s.wantBacklog("clients", 0, 77)
	s.wantBacklog("adopted", 0, 77)
	s.wantBacklog("jobs", 1, 0)
	s.run("subscription undelete billing", "", 0)

	// Without the operator's limits the queue would expire, and its address would then discard messages.
	s.run("apply -f -", "queues: [{address: jobs}]", 0, "queue jobs changed")
	s.run("export", "", 0, "address: jobs\n    expires-after: none")
	s.run("diff -f -", "queues: [{address: jobs}]", 0)

	s.run("subscription create all news.#", "", 0)
	s.run("apply -f -", "queues: [{address: news.eu}]", 0, `matches the durable pattern "news.#"`)
	s.run("queue ls", "", 0, `matches the durable pattern "news.#"`)
	s.run("queue rm news.eu --yes", "", 0, "a topic again")
}

func TestApplyAsksBeforeAnOmissionRemovesDeadLettersOrASecret(t *testing.T) {
	t.Parallel()
	s, _ := newSite(t, cluster.Options{})
	const failed = "{pattern: failed, type: queue}"
	s.run("apply -f -", "policies: [{pattern: orders, dead-letter-address: failed, dead-letter-expired: true}, "+failed+"]", 0)
	s.run("subscription create billing orders", "", 0)
	const loss = "drops the messages of billing that would have gone to a dead-letter queue"
	s.refuses("apply -f -", "policies: ["+failed+"]", 2, loss)
	s.refuses("apply -f -", "policies: [{pattern: orders, dead-letter-address: failed}, "+failed+"]", 2, loss)
	s.run("apply -f - --yes", "policies: ["+failed+"]", 0)

	s.env = []string{"FAR_PASSWORD=secret"}
	s.run("apply -f -", `brokers: [{name: far, urls: ["amqps://127.0.0.1:1"], user: u, password: {env: FAR_PASSWORD}}]`, 0)
	s.refuses("apply -f -", `brokers: [{name: far, urls: ["amqps://127.0.0.1:2"]}]`, 2, "removes the password, key or ca of the broker far")

	ca := filepath.Join(newCA(t), "ca.crt")
	s.run("apply -f -", `brokers: [{name: near, urls: ["amqps://127.0.0.1:1"], ca: {file: '`+ca+`'}}]`, 0)
	s.refuses("apply -f -", `brokers: [{name: near, urls: ["amqps://127.0.0.1:1"]}]`, 2, "removes the password, key or ca of the broker near")
}

func TestApplySaysWhatRemainsAfterAFailure(t *testing.T) {
	t.Parallel()
	s, _ := newSite(t, cluster.Options{Config: "limits: {max-subscriptions: 2}\n"})
	s.run("subscription create a x", "", 0)
	s.run("subscription create b x", "", 0)
	const manifest = "{roles: [{name: r}], subscriptions: [{name: c, address: x}]}"
	s.run("apply -f -", manifest, 1, "role r created\n", "subscription c pending (to be created)", "it is safe to apply it again")
	s.run("subscription rm a --now --yes", "", 0)
	s.run("apply -f -", manifest, 0, "role r unchanged", "subscription c created")

	// A confirmation covers only the changes that it has listed.
	request := admin.ApplyRequest{Manifest: admin.Manifest{Sections: []string{admin.SectionRoles}}, Prune: true, DryRun: true}
	preview, err := s.node.API().Apply(t.Context(), request)
	if err != nil {
		t.Fatal(err)
	}
	s.run("role add later", "", 0)
	request.Plan = preview.Plan
	request.DryRun = false
	if _, err := s.node.API().Apply(t.Context(), request); err == nil || !strings.Contains(err.Error(), "changed since the preview") {
		t.Errorf("an outdated plan: %v", err)
	}

	// Nor does it cover a backlog that has outgrown its new limit while the question was open.
	lowered := admin.CreateSubscriptionRequest{Name: "c", Address: "x"}
	lowered.Limits.MaxMessages = 1
	request = admin.ApplyRequest{DryRun: true}
	request.Manifest.Sections = []string{admin.SectionSubscriptions}
	request.Manifest.Subscriptions = []admin.CreateSubscriptionRequest{lowered}
	if preview, err = s.node.API().Apply(t.Context(), request); err != nil {
		t.Fatal(err)
	}
	s.run("pub x order --count 5", "", 0)
	request.Plan = preview.Plan
	request.DryRun = false
	if _, err := s.node.API().Apply(t.Context(), request); err == nil || !strings.Contains(err.Error(), "changed since the preview") {
		t.Errorf("a plan that has begun to drop messages: %v", err)
	}

	_, example, _ := strings.Cut(s.run("apply --help", "", 0), "administrator.\n\n")
	example, _, _ = strings.Cut(example, "\n\n")
	s.env = []string{"BILLING_PASSWORD=long-enough"}
	s.run("diff -f -", example, 1, "+ subscription invoices")
	s.run("diff -f - --api http://127.0.0.1:1", example, 2)
}

func TestApplyCopesWithSubscriptionsThatOthersHaveDeletedOrTaken(t *testing.T) {
	t.Parallel()
	s, _ := newSite(t, cluster.Options{Env: map[string]string{"POSTHOUSE_LIMITS_UNDELETE": "10m"}})
	const billing = "subscriptions: [{name: billing, address: orders, max-messages: 10}]\n"
	s.run("apply -f -", billing, 0)
	s.run("pub orders order --count 3", "", 0)
	s.run("subscription rm billing", "", 0)
	s.run("apply -f -", "default-user: {max-subscriptions: 1}", 0)
	s.refuses("apply -f -", "subscriptions: [{name: other, address: orders}]", 2, "may purge the deleted subscription billing")
	s.refuses("apply -f -", billing+"default: {default-max-age: 1ms}", 2, "drops 3 messages of billing")
	s.run("apply -f -", billing, 0, "restored with its backlog")
	s.wantBacklog("billing", 3, 10)
	s.run("apply -f -", "default-user: {max-subscriptions: 2}", 0)

	// A client that takes a listed name keeps no role from changing. Its predecessor is not pruned.
	s.run("sub other --durable successor --idle 10ms", "", 0)
	const successor = "{roles: [{name: r}], subscriptions: [{name: successor, address: orders}]}"
	s.run("diff -f -", successor, 1, "can be applied only in part")
	s.run("apply -f - --prune --yes", successor, 1, "role r created\n", "has created another subscription")
	s.wantBacklog("billing", 3, 10)

	// Nor does a client that uses up its user's cap.
	s.run("apply -f -", "{roles: [{name: q}], subscriptions: [{name: third, address: orders}]}", 1, "role q created\n", "max-subscriptions")
}

func TestApplyAndSetEditASubscriptionInPlace(t *testing.T) {
	t.Parallel()
	s, _ := newSite(t, cluster.Options{})
	s.run("subscription create billing orders.paid --max-messages 100000", "", 0)
	s.run("pub orders.paid first", "", 0)
	const manifest = `subscriptions: [{name: billing, address: "orders.refunded, orders.paid",
  shared: true, priority-delivery: "on", max-messages: 200000}]`
	s.refuses("diff -f -", manifest, 1, "orders.paid,orders.refunded", "cannot be undone")
	s.run("apply -f -", manifest, 0, "changed")
	s.run("diff -f -", manifest, 0)
	s.run("pub orders.refunded second", "", 0)
	s.wantBacklog("billing", 2, 200000)

	s.refuses("subscription set billing --remove-address orders.paid --dry-run", "", 0, "-> orders.refunded")
	s.refuses("subscription set billing --shared=false", "", 1, "cannot become exclusive")
	s.run("subscription set billing --remove-address orders.paid", "", 0)
	s.run("pub orders.paid unwanted --topic", "", 0)
	s.wantBacklog("billing", 2, 200000)
	s.run("sub orders.paid --durable billing --count 2", "", 0, "first\norders.refunded\tsecond\n")
}

func TestApplyRefusesToLowerLimitsUntilAnEdit(t *testing.T) {
	t.Parallel()
	s, _ := newSite(t, cluster.Options{})
	manifest := func(limitOfA int, subscription string) string {
		return fmt.Sprintf(`{policies: [{pattern: o.a, default-max-messages: %d}, {pattern: o.b, default-max-messages: 10}],
  subscriptions: [{name: s, %s}]}`, limitOfA, subscription)
	}
	final := manifest(1, "address: o.b")
	s.run("apply -f -", manifest(10, "address: o.a"), 0)
	s.run("pub o.a first", "", 0)
	s.run("pub o.a second", "", 0)
	s.refuses("apply -f - --yes", final, 1, "max-messages from 10 to 1", "two steps")
	s.run("apply -f -", manifest(1, "address: o.a, max-messages: 10"), 0)
	s.refuses("apply -f - --yes", final, 1, "two steps")
	s.run("apply -f -", manifest(1, "address: o.b, max-messages: 10"), 0, "stay readable")
	s.run("apply -f -", final, 0)
	s.wantBacklog("s", 2, 10)
}
