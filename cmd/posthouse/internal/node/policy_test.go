package node

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/manifest"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// apply sends the text of a manifest, which must be valid.
func (r *testNode) apply(text string, dryRun bool) admin.ApplyResult {
	r.t.Helper()
	result, err := r.tryApply(text, dryRun)
	if err != nil {
		r.t.Fatal(err)
	}
	return result
}

// tryApply is like apply, but returns the cluster's refusal.
func (r *testNode) tryApply(text string, dryRun bool) (admin.ApplyResult, error) {
	r.t.Helper()
	file, err := manifest.Read("manifest", []byte(text), "")
	if err != nil || !file.Valid() {
		r.t.Fatalf("%s is invalid: %v", text, err)
	}
	result, err := r.client().Apply(r.t.Context(), admin.ApplyRequest{Manifest: file.Manifest, DryRun: dryRun})
	return result, cmp.Or(err, result.Err())
}

// trySetPolicy replaces the policy with the one in the text of a manifest.
func (r *testNode) trySetPolicy(text string, dryRun bool) (admin.PolicyChange, error) {
	policy, err := manifest.ReadPolicy("policy", []byte(text))
	if err != nil {
		return admin.PolicyChange{}, err
	}
	return r.client().SetPolicy(r.t.Context(), admin.SetPolicyRequest{Policy: policy, DryRun: dryRun})
}

func (r *testNode) setPolicy(text string) admin.PolicyChange {
	r.t.Helper()
	change, err := r.trySetPolicy(text, false)
	if err != nil {
		r.t.Fatal(err)
	}
	return change
}

func (r *testNode) previewPolicy(text string) admin.PolicyChange {
	r.t.Helper()
	change, err := r.trySetPolicy(text, true)
	if err != nil {
		r.t.Fatal(err)
	}
	return change
}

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
	change := n.previewPolicy(`{"policies": [{"pattern": "orders/billing", "default-expires-after": "1ms"}]}`)
	if all := change.Subscriptions; len(all) != 2 || !all[0].Expires || all[0].Drops != 10 || all[1].Expires {
		t.Errorf("idle subscription with expires-after 1ms: got %+v, want it to expire", change.Subscriptions)
	}
	if change = n.previewPolicy(text(seen.Version, 6)); !change.DryRun || change.Version != seen.Version {
		t.Fatalf("%+v", change)
	}
	check(&change)
	if change = n.setPolicy(text(seen.Version, 6)); change.DryRun || change.Version == seen.Version {
		t.Fatalf("%+v", change)
	}
	check(&change)
	_, err = n.trySetPolicy(text(seen.Version, 7), false)
	if !errors.Is(err, admin.ErrConflict) || !strings.Contains(err.Error(), change.Version+" is in force, not "+seen.Version) {
		t.Errorf("stale version: got %v, want a conflict", err)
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
		{Name: "max-bytes", Value: "none", Source: "built in"}, {Name: "distribution", Value: "multicast",
			Source: "built in"}, {Name: "type", Value: "topic", Source: "built in"}} {
		if !strings.Contains(fmt.Sprint(e.Fields), fmt.Sprint(want)) {
			t.Errorf("%+v is not in %+v", want, e.Fields)
		}
	}
}

func TestBadPolicyRequestsAreRefusedWithAReason(t *testing.T) {
	t.Parallel()
	n := start(t)
	_, err := n.trySetPolicy(`{"policies": [{"pattern": "a/*"}, {"pattern": "*/b"}]}`, false)
	if !errors.Is(err, admin.ErrInvalid) || !strings.Contains(err.Error(), `add a rule for "a/b"`) {
		t.Errorf("a tie: got %v", err)
	}
	const unknownKey = `{"manifest": {"sections": ["policies"], "policy": {"policies": [{"pattern": "a", "max-size": 5}]}}}`
	for name, test := range map[string]struct{ method, path, body, want string }{
		"unknown key": {"POST", admin.PathManifest, unknownKey, `unknown policy field "max-size"`},
		"perhaps":     {"POST", admin.PathManifest + "?dry-run=perhaps", "{}", "dry-run"},
		"no address":  {"GET", admin.PathExplain, "", "address is required"},
		"too large":   {"POST", admin.PathManifest, strings.Repeat("#", 8<<20+1), "8MiB"},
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
	n.setPolicy(`{"users": [{"name": "bob", "max-subscriptions": 4, "max-bytes": "10MiB"}]}`)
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

	change := start(t).previewPolicy(`{"policies": [{"pattern": "orders", "deduplicate-messages": 100000000}]}`)
	if want := "orders: deduplicate-messages 100000000 is lowered to"; !strings.Contains(strings.Join(change.Warnings, "\n"), want) {
		t.Errorf("a new policy got the warnings %q, want %q", change.Warnings, want)
	}
}
