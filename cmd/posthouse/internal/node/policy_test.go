package node

import (
	"bytes"
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// A policy can be read, dry-run, replaced conditionally on its version, and explained. Existing subscriptions follow
// it.
func TestAPIPreviewsAppliesAndExplainsAPolicy(t *testing.T) {
	t.Parallel()
	n := start(t, "--policies", "pattern=orders/#,max-messages=5000")
	for _, name := range []string{"billing", "audit"} {
		if code := n.call("POST", admin.PathSubscriptions, `{"name": "`+name+`", "address": "orders/`+name+`"}`, nil); code != 200 {
			t.Fatal(code)
		}
	}
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	session := n.dial(ctx, "")
	sender, err := session.NewSender(ctx, "orders/billing", nil)
	if err != nil {
		t.Fatal(err)
	}
	for range 10 {
		if err := sender.Send(ctx, goamqp.NewMessage([]byte("x")), nil); err != nil {
			t.Fatal(err)
		}
	}

	var seen admin.PolicyDocument
	if code := n.call("GET", admin.PathPolicy, "", &seen); code != 200 || seen.Version == "" || len(seen.Rules) != 1 ||
		seen.Rules[0].Caps.MaxMessages != 5000 {
		t.Fatalf("%d %+v", code, seen)
	}
	text := func(version string, maxMessages int) string {
		return fmt.Sprintf("version: %q\npolicies:\n  - pattern: \"orders/#\"\n    max-messages: 4\n  - {pattern: orders/audit, max-messages: %d}\n", version, maxMessages)
	}
	check := func(c *admin.PolicyChange) {
		t.Helper()
		if got := fmt.Sprint(c.Differences); !strings.Contains(got, "{orders/# changed [{max-messages 5000 4}]") ||
			!strings.Contains(got, "{orders/audit added [{max-messages  6}]") {
			t.Errorf("differences: %s", got)
		}
		want := "[{audit anonymous orders/audit [{max-messages 5000 6}]  false 0 } {billing anonymous orders/billing [{max-messages 5000 4}]  false 6 }]"
		if len(c.Subscriptions) == 2 && c.Subscriptions[0].Name == "billing" {
			c.Subscriptions[0], c.Subscriptions[1] = c.Subscriptions[1], c.Subscriptions[0]
		}
		for i, s := range c.Subscriptions {
			if !strings.HasPrefix(s.Lowers, "max-messages from 5000 to ") {
				t.Errorf("%s: lowers %q, want max-messages", s.Name, s.Lowers)
			}
			c.Subscriptions[i].Lowers = ""
		}
		if got := fmt.Sprint(c.Subscriptions); got != want {
			t.Errorf("subscriptions:\ngot  %s\nwant %s", got, want)
		}
	}
	var change admin.PolicyChange
	n.call("PUT", admin.PathPolicy+"?dry-run=true",
		`{"policies": [{"pattern": "orders/billing", "default-expires-after": "1ms"}]}`, &change)
	if all := change.Subscriptions; len(all) != 2 || !all[0].Expires || all[0].Drops != 10 || all[1].Expires {
		t.Errorf("idle subscription with expires-after 1ms: got %+v, want it to expire", change.Subscriptions)
	}
	change = admin.PolicyChange{}
	if code := n.call("PUT", admin.PathPolicy+"?dry-run=true", text(seen.Version, 6), &change); code != 200 || !change.DryRun ||
		change.Version != seen.Version {
		t.Fatalf("%d %+v", code, change)
	}
	check(&change)
	change = admin.PolicyChange{}
	if code := n.call("PUT", admin.PathPolicy, text(seen.Version, 6), &change); code != 200 || change.DryRun ||
		change.Version == seen.Version {
		t.Fatalf("%d %+v", code, change)
	}
	check(&change)
	var refused admin.Error
	if code := n.call("PUT", admin.PathPolicy, text(seen.Version, 7), &refused); code != 409 ||
		!strings.Contains(refused.Message, change.Version+" is in force, not "+seen.Version) {
		t.Errorf("stale version: got %d %+v, want 409", code, refused)
	}
	for deadline := time.Now().Add(30 * time.Second); ; time.Sleep(5 * time.Millisecond) {
		var s admin.Subscription
		if n.call("GET", admin.PathSubscriptions+"/billing", "", &s); s.Limits.MaxMessages == 4 && s.Messages == 4 && s.Dropped == 6 {
			break
		}
		if time.Now().After(deadline) {
			t.Fatalf("the subscription does not follow the policy: %+v", s)
		}
	}

	var e admin.Explanation
	if code := n.call("GET", admin.PathExplain+"?address=orders/audit", "", &e); code != 200 || e.Rule != "orders/audit" ||
		fmt.Sprint(e.Shadowed) != "[orders/#]" || e.Limits.MaxMessages != 6 {
		t.Errorf("%d %+v", code, e)
	}
	for _, want := range []admin.ExplainedField{{Name: "max-messages", Value: "6", Source: "rule"},
		{Name: "max-bytes", Value: "100GiB", Source: "built in"}, {Name: "distribution", Value: "multicast",
			Source: "built in"}, {Name: "type", Value: "topic", Source: "built in"}} {
		if !strings.Contains(fmt.Sprint(e.Fields), fmt.Sprint(want)) {
			t.Errorf("%+v is not in %+v", want, e.Fields)
		}
	}
}

func TestBadPolicyRequestsAreRefusedWithAReason(t *testing.T) {
	t.Parallel()
	n := start(t)
	for name, test := range map[string]struct{ method, path, body, want string }{
		"unknown key": {"PUT", admin.PathPolicy, "policies:\n  - {pattern: a, max-size: 5}",
			"body:2:18: policies: unknown field \"max-size\""},
		"tie":        {"PUT", admin.PathPolicy, `{"policies": [{"pattern": "a/*"}, {"pattern": "*/b"}]}`, "add a rule for \"a/b\""},
		"nothing":    {"PUT", admin.PathPolicy, "", "the policy is empty"},
		"perhaps":    {"PUT", admin.PathPolicy + "?dry-run=perhaps", "policies: []", "dry-run"},
		"no address": {"GET", admin.PathExplain, "", "address is required"},
		"too large":  {"PUT", admin.PathPolicy, strings.Repeat("#", 8<<20+1), "8MiB"},
	} {
		t.Run(name, func(t *testing.T) {
			var e admin.Error
			if code := n.call(test.method, test.path, test.body, &e); code != 400 || !strings.Contains(e.Message, test.want) {
				t.Errorf("got %d %+v, want 400 with %q", code, e, test.want)
			}
		})
	}
}

// The API and the metrics show how much of its caps each user takes.
func TestAPIAndMetricsShowTheUsageOfUserCaps(t *testing.T) {
	t.Parallel()
	n := start(t)
	if code := n.call("PUT", admin.PathPolicy,
		`{"policies": [], "users": [{"name": "bob", "max-subscriptions": 4, "max-bytes": "10MiB"}]}`, nil); code != 200 {
		t.Fatal(code)
	}
	for _, body := range []string{`{"name": "a", "address": "orders", "owner": "bob", "limits": {"maxBytes": 3145728}}`,
		`{"name": "b", "address": "orders", "owner": "eve", "limits": {"maxBytes": 1048576}}`} {
		if code := n.call("POST", admin.PathSubscriptions, body, nil); code != 200 {
			t.Fatal(code)
		}
	}
	var all []admin.Usage
	if code := n.call("GET", admin.PathUsage, "", &all); code != 200 ||
		fmt.Sprint(all) != "[{bob 1 3145728 {4 10485760}} {eve 1 1048576 {0 0}}]" {
		t.Errorf("%d %v", code, all)
	}
	var text bytes.Buffer
	if n.call("GET", admin.PathMetrics, "", &text); firstMissing(text.String(),
		[]string{`posthouse_meta_user_cap_used_ratio{cap="max-subscriptions",user="bob"} 0.25`}) != "" {
		t.Error("the usage metric is missing")
	}
}

func TestG18LoweredPolicyValuesAreReported(t *testing.T) {
	t.Parallel()
	summary, err := Check(testConfig(t, "--policies=default-max-age=30d", "--policies=pattern=logs,max-age=1d"))
	if want := "logs: default-max-age 30d is lowered to 1d"; err != nil || !strings.Contains(strings.Join(summary, "\n"), want) {
		t.Errorf("the check of the configuration returned %q, %v; want %q", summary, err, want)
	}

	var change admin.PolicyChange
	policy := `{"policies": [{"pattern": "orders", "deduplicate-messages": 100000000}]}`
	code := start(t).call("PUT", admin.PathPolicy+"?dry-run", policy, &change)
	if want := "orders: deduplicate-messages 100000000 is lowered to"; !strings.Contains(strings.Join(change.Warnings, "\n"), want) {
		t.Errorf("a new policy got %d with the warnings %q, want %q", code, change.Warnings, want)
	}
}
