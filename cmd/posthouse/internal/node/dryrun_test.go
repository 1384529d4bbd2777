package node

import (
	"context"
	"fmt"
	"net/url"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/plainamqp"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// A dry run of a destructive request reports what would be lost, and changes nothing.
func TestDryRunChangesNothing(t *testing.T) {
	t.Parallel()
	n := start(t)
	for _, name := range []string{"billing", "gone"} {
		if code := n.call("POST", admin.PathSubscriptions, `{"name": "`+name+`", "address": "orders"}`, nil); code != 200 {
			t.Fatal(code)
		}
	}
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	sender, err := n.dial(ctx, "").NewSender(ctx, "orders", nil)
	if err != nil {
		t.Fatal(err)
	}
	for range 5 {
		if err := sender.Send(ctx, goamqp.NewMessage([]byte("order")), nil); err != nil {
			t.Fatal(err)
		}
	}
	if code := n.call("DELETE", admin.PathSubscriptions+"/gone", "", nil); code != 200 {
		t.Fatal(code)
	}
	var list admin.Messages
	one := admin.PathSubscriptions + "/billing"
	if n.call("GET", one+"/messages", "", &list); len(list.Messages) != 5 {
		t.Fatalf("%+v", list)
	}
	second := list.Messages[1].Seq
	for name, test := range map[string]struct {
		path     string
		messages uint64
	}{
		"purge":                 {one + "/messages?dry-run=true", 5},
		"purge, bare parameter": {one + "/messages?dry-run", 5},
		"purge, empty value":    {one + "/messages?dry-run=", 5},
		"purge a part":          {one + "/messages?dry-run=true&through=" + strconv.FormatUint(second, 10), 2},
		"skip":                  {one + "/messages/" + strconv.FormatUint(second, 10) + "?dry-run=true", 1},
		"remove":                {one + "?dry-run=true", 5},
		"remove now":            {one + "?dry-run=true&now=true", 5},
		"remove a deleted one":  {admin.PathSubscriptions + "/gone?dry-run=true&now=true", 5},
	} {
		var preview struct{ Messages, Bytes uint64 } // common to Subscription and DropResult
		if code := n.call("DELETE", test.path, "", &preview); code != 200 || preview.Messages != test.messages || preview.Bytes == 0 {
			t.Errorf("%s: %d %+v, want %d messages", name, code, preview, test.messages)
		}
		var s admin.Subscription
		if code := n.call("GET", one, "", &s); code != 200 || s.Messages != 5 || s.Dropped != 0 {
			t.Fatalf("after a dry run of %s: %d %+v", name, code, s)
		}
	}
	var s admin.Subscription
	if code := n.call("POST", admin.PathSubscriptions+"/gone/undelete", "", &s); code != 200 || s.Messages != 5 {
		t.Errorf("undelete after the dry runs: got %d %+v, want 5 messages", code, s)
	}
}

// Lowering max-deliveries drops the messages that have already failed that often. A dry run counts them, whether the
// limit comes from the subscription or from the policy.
func TestDryRunCountsFailedMessages(t *testing.T) {
	t.Parallel()
	n := start(t)
	if code := n.call("POST", admin.PathSubscriptions, `{"name": "billing", "address": "orders"}`, nil); code != 200 {
		t.Fatal(code)
	}
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	sender, err := n.dial(ctx, "").NewSender(ctx, "orders", nil)
	if err != nil {
		t.Fatal(err)
	}
	if err := sender.Send(ctx, goamqp.NewMessage([]byte("order")), nil); err != nil {
		t.Fatal(err)
	}
	session := n.dial(ctx, "")
	receiver, err := session.NewReceiver(ctx, "orders",
		&goamqp.ReceiverOptions{Credit: -1, Name: "any", SourceExpiryPolicy: goamqp.ExpiryPolicyNever,
			Properties: map[string]any{plainamqp.PropSubscription: "billing"}})
	if err != nil {
		t.Fatal(err)
	}
	if err := receiver.IssueCredit(1); err != nil {
		t.Fatal(err)
	}
	m, err := receiver.Receive(ctx, nil)
	if err != nil {
		t.Fatal(err)
	}
	if err := receiver.ModifyMessage(ctx, m, &goamqp.ModifyMessageOptions{DeliveryFailed: true}); err != nil {
		t.Fatal(err)
	}
	for list := (admin.Messages{}); len(list.Messages) != 1 || list.Messages[0].Failures != 1 ||
		list.Messages[0].State != "waiting"; time.Sleep(5 * time.Millisecond) {
		if n.call("GET", admin.PathSubscriptions+"/billing/messages", "", &list); ctx.Err() != nil {
			t.Fatalf("the failure was not recorded: %+v", list)
		}
	}
	var own admin.LimitsPreview
	if code := n.call("PATCH", admin.PathSubscriptions+"/billing?dry-run=true", `{"limits": {"maxDeliveries": 1}}`,
		&own); code != 200 || own.Drops["max-deliveries"].Messages != 1 {
		t.Errorf("subscription limit: got %d %+v, want 1 drop", code, own)
	}
	change := n.previewPolicy(`{"policies": [{"pattern": "orders", "default-max-deliveries": 1}]}`)
	if len(change.Subscriptions) != 1 || change.Subscriptions[0].Drops != 1 {
		t.Errorf("policy limit: got %+v, want 1 drop", change)
	}
}

// A policy dry run reports the queues that would be orphaned, and where pending dead letters would go.
func TestDryRunReportsOrphanedQueues(t *testing.T) {
	t.Parallel()
	n := start(t, "--policies", "pattern=orders,dead-letter-address=dead", "--policies",
		"pattern=dead,type=queue,default-max-messages=1,default-overflow=reject,allow-reject=true")
	if code := n.call("POST", admin.PathSubscriptions, `{"name": "billing", "address": "orders"}`, nil); code != 200 {
		t.Fatal(code)
	}
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	session := n.dial(ctx, "")
	sender, err := session.NewSender(ctx, "orders", nil)
	if err != nil {
		t.Fatal(err)
	}
	receiver, err := session.NewReceiver(ctx, "orders", &goamqp.ReceiverOptions{
		Name: "any", SourceExpiryPolicy: goamqp.ExpiryPolicyNever, Properties: map[string]any{plainamqp.PropSubscription: "billing"},
		SettlementMode: goamqp.ReceiverSettleModeSecond.Ptr(), // RejectMessage returns when the outcome is committed
	})
	if err != nil {
		t.Fatal(err)
	}
	for range 3 {
		if err := sender.Send(ctx, goamqp.NewMessage([]byte("order")), nil); err != nil {
			t.Fatal(err)
		}
		m, err := receiver.Receive(ctx, nil)
		if err != nil {
			t.Fatal(err)
		}
		if err := receiver.RejectMessage(ctx, m, nil); err != nil {
			t.Fatal(err)
		}
	}
	for d := (admin.Diagnosis{}); len(d.Reasons) == 0 || d.Reasons[0].Reason != "dead-letters"; time.Sleep(5 * time.Millisecond) {
		if n.call("GET", admin.PathSubscriptions+"/billing/why", "", &d); ctx.Err() != nil {
			t.Fatalf("the dead-letter queue did not fill: %+v", d)
		}
	}
	for _, test := range []struct{ name, policy, unkept, waiting string }{
		{"no queues", `{"policies": []}`, "[{dead 1 messages, 0 receivers}]", "[{billing anonymous orders 2 dead  false}]"},
		{"another dead-letter address",
			`{"policies": [{"pattern": "orders", "dead-letter-address": "crypt"}, {"pattern": "crypt", "type": "queue"}, {"pattern": "dead", "type": "queue"}]}`, "[]", "[{billing anonymous orders 2 dead crypt false}]"},
		{"unchanged", `{"policies": [{"pattern": "orders", "dead-letter-address": "dead"}, {"pattern": "dead", "type": "queue"}]}`,
			"[]", "[]"},
	} {
		change := n.previewPolicy(test.policy)
		orphaned := []string{}
		for _, u := range change.OrphanedQueues {
			orphaned = append(orphaned, fmt.Sprintf("{%s %d messages, %d receivers}", u.Address, u.Messages, u.Consumers))
		}
		if fmt.Sprint(orphaned) != test.unkept || fmt.Sprint(change.DeadLetters) != test.waiting {
			t.Errorf("%s: got orphaned queues %s, pending dead letters %v", test.name, orphaned, change.DeadLetters)
		}
	}
}

func TestDryRunReportsPatternsThatBeginToDiscard(t *testing.T) {
	t.Parallel()
	n := start(t, "--policies", "pattern=rpc/#,distribution=balanced", "--policies", "pattern=strict,unrouted=release")
	const strict = `{"pattern": "strict", "unrouted": "release"}`
	for rules, want := range map[string]string{
		``: "[rpc/# strict]",
		strict + `, {"pattern": "rpc/#", "distribution": "closest"}`:                                                       "[]",
		strict + `, {"pattern": "rpc/#", "type": "queue"}`:                                                                 "[]",
		strict + `, {"pattern": "rpc/#", "distribution": "balanced"}, {"pattern": "rpc/a/*", "distribution": "multicast"}`: "[rpc/a/*]",
	} {
		change := n.previewPolicy(`{"policies": [` + rules + `]}`)
		if got := fmt.Sprint(change.Discarding); got != want {
			t.Errorf("%s: got %s, want %s", rules, got, want)
		}
	}
}

func TestDryRunReportsThatOnlyAHistoryKeepsABrokersMessages(t *testing.T) {
	t.Parallel()
	n := start(t, "--policies", "pattern=log.#,retain-age=1h")
	n.apply(`brokers: [{name: old, urls: ["amqp://127.0.0.1:1"]}]`, false)
	n.call("POST", admin.PathSubscriptions, `{"name": "all", "address": "log.read"}`, nil)
	for address, want := range map[string]string{"log.unread": "log.#", "log.read": "", "other": ""} {
		result := n.apply("broker-rules: [{name: r, broker: old, mode: in, address: "+address+"}]", true)
		isWarned := strings.Contains(strings.Join(result.Warnings, "\n"), "discard-unmatched")
		if got := result.BrokerRules[0].OnlyHistory; got != want || isWarned != (want != "") {
			t.Errorf("%s: got the history %q and the warnings %q, want %q", address, got, result.Warnings, want)
		}
	}
}

// A queue cannot be undeleted, so deleting one that has a backlog requires now=true.
func TestDeletingQueueBacklogRequiresNow(t *testing.T) {
	t.Parallel()
	n := start(t, "--policies", "pattern=jobs,type=queue")
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	sender, err := n.dial(ctx, "").NewSender(ctx, "jobs", nil)
	if err != nil {
		t.Fatal(err)
	}
	const jobs = admin.PathSubscriptions + "/jobs"
	for _, query := range []string{"?now=true", ""} { // with a backlog, then without
		if err := sender.Send(ctx, goamqp.NewMessage([]byte("job")), nil); err != nil {
			t.Fatal(err)
		}
		for _, dryRun := range []string{"", "?dry-run=true"} {
			var e admin.Error
			if code := n.call("DELETE", jobs+dryRun, "", &e); code != 409 ||
				!strings.Contains(e.Message, "its backlog (1 message) would be lost") {
				t.Errorf("DELETE %s: %d %+v", dryRun, code, e)
			}
		}
		if query == "" {
			n.call("DELETE", jobs+"/messages", "", nil)
		}
		if code := n.call("DELETE", jobs+query, "", nil); code != 200 {
			t.Errorf("DELETE %s: %d", query, code)
		}
	}
}

// An ID selects among the subscriptions of one name. It never overrides the name.
func TestIDMustMatchName(t *testing.T) {
	t.Parallel()
	n := start(t)
	var billing admin.Subscription
	n.call("POST", admin.PathSubscriptions, `{"name": "billing", "address": "orders"}`, &billing)
	n.call("POST", admin.PathSubscriptions, `{"name": "scratch", "address": "tmp"}`, nil)
	for _, step := range []struct {
		method, path string
		want         int
	}{
		{"DELETE", "/scratch?now=true&", 409},
		{"DELETE", "/scratch/messages?", 409},
		{"DELETE", "/billing?", 200},
		{"DELETE", "/scratch?now=true&", 409},
		{"POST", "/scratch/undelete?", 404},
		{"POST", "/billing/undelete?", 200},
	} {
		if code := n.call(step.method, fmt.Sprint(admin.PathSubscriptions, step.path, "id=", billing.ID), "", nil); code != step.want {
			t.Fatalf("%s %s with the ID of billing: got status %d, want %d", step.method, step.path, code, step.want)
		}
	}
}

// A permanent delete of an ambiguous name must not pick the deleted subscription of that name instead.
func TestPermanentDeleteOfAnAmbiguousNameDeletesNothing(t *testing.T) {
	t.Parallel()
	n := start(t)
	const billing = admin.PathSubscriptions + "/billing"
	create := func(owner string) {
		t.Helper()
		body := fmt.Sprintf(`{"name": "billing", "address": "orders", "owner": %q}`, owner)
		if code := n.call("POST", admin.PathSubscriptions, body, nil); code >= 300 {
			t.Fatalf("create a subscription for %s: status %d", owner, code)
		}
	}
	create("alice")
	if code := n.call("DELETE", billing, "", nil); code != 200 {
		t.Fatalf("delete alice's subscription: status %d", code)
	}
	create("bob")
	create("carol")

	if code := n.call("DELETE", billing+"?now=true", "", nil); code != 409 {
		t.Errorf("a permanent delete without an owner: status %d, want 409", code)
	}
	if code := n.call("POST", billing+"/undelete?owner=alice", "", nil); code != 200 {
		t.Errorf("undelete alice's subscription: status %d", code)
	}
}

// An operator who means to finish off alice's deleted subscription must not delete bob's live one.
func TestPermanentDeleteRefusesALiveAndADeletedSubscriptionOfDifferentOwners(t *testing.T) {
	t.Parallel()
	n := start(t)
	const billing = admin.PathSubscriptions + "/billing"
	for _, owner := range []string{"alice", "bob"} {
		body := fmt.Sprintf(`{"name": "billing", "address": "orders", "owner": %q}`, owner)
		if code := n.call("POST", admin.PathSubscriptions, body, nil); code >= 300 {
			t.Fatalf("create a subscription for %s: status %d", owner, code)
		}
	}
	if code := n.call("DELETE", billing+"?owner=alice", "", nil); code != 200 {
		t.Fatalf("delete alice's subscription: status %d", code)
	}

	choices := regexp.MustCompile(`owner "bob", ID \d+ \(live\); owner "alice", ID \d+ \(deleted\)`)
	for _, query := range []string{"?now=true&dry-run=true", "?now=true"} {
		var refusal map[string]any
		if code := n.call("DELETE", billing+query, "", &refusal); code != 409 || !choices.MatchString(fmt.Sprint(refusal)) {
			t.Fatalf("%s: status %d, %v; want 409 with both choices", query, code, refusal)
		}
	}

	// Once alice's subscription is gone for good, the name alone selects bob's.
	for _, step := range []struct{ query, owner string }{{"?now=true&owner=alice", "alice"}, {"?now=true", "bob"}} {
		var s admin.Subscription
		if code := n.call("DELETE", billing+step.query, "", &s); code != 200 || s.Owner != step.owner {
			t.Fatalf("%s: status %d and owner %q, want 200 and %q", step.query, code, s.Owner, step.owner)
		}
	}
}

// An operator removes a subscription, and its subscriber creates it again. A permanent delete must not guess which one is meant.
func TestPermanentDeleteRefusesALiveAndADeletedSubscriptionOfOneOwner(t *testing.T) {
	t.Parallel()
	n := start(t)
	const billing = admin.PathSubscriptions + "/billing"
	const body = `{"name": "billing", "address": "orders", "owner": "alice"}`
	var deleted, live admin.Subscription
	n.call("POST", admin.PathSubscriptions, body, &deleted)
	n.call("DELETE", billing, "", nil)
	n.call("POST", admin.PathSubscriptions, body, &live)

	choices := fmt.Sprintf(`owner "alice", ID %d (live); owner "alice", ID %d (deleted)`, live.ID, deleted.ID)
	for _, query := range []string{"?now=true", "?now=true&owner=alice"} {
		var refusal map[string]any
		if code := n.call("DELETE", billing+query, "", &refusal); code != 409 || !strings.Contains(fmt.Sprint(refusal), choices) {
			t.Fatalf("%s: status %d, %v; want 409 with both choices", query, code, refusal)
		}
	}

	for _, step := range []struct {
		query  string
		wantID uint64
	}{{fmt.Sprint("?now=true&id=", deleted.ID), deleted.ID}, {"?now=true", live.ID}} {
		var s admin.Subscription
		if code := n.call("DELETE", billing+step.query, "", &s); code != 200 || s.ID != step.wantID {
			t.Fatalf("%s: status %d and ID %d, want 200 and %d", step.query, code, s.ID, step.wantID)
		}
	}
}

func TestDeletedSubscriptionsOfSeveralOwnersNeedAnOwner(t *testing.T) {
	t.Parallel()
	n := start(t)
	const billing = admin.PathSubscriptions + "/billing"
	for _, owner := range []string{"alice", "bob"} {
		body := fmt.Sprintf(`{"name": "billing", "address": "orders", "owner": %q}`, owner)
		if code := n.call("POST", admin.PathSubscriptions, body, nil); code >= 300 {
			t.Fatalf("create a subscription for %s: status %d", owner, code)
		}
		if code := n.call("DELETE", billing, "", nil); code != 200 {
			t.Fatalf("delete the subscription of %s: status %d", owner, code)
		}
	}

	if code := n.call("POST", billing+"/undelete", "", nil); code != 409 {
		t.Errorf("an undelete without an owner: status %d, want 409", code)
	}
	if code := n.call("DELETE", billing+"?now=true", "", nil); code != 409 {
		t.Errorf("a permanent delete without an owner: status %d, want 409", code)
	}
	var s admin.Subscription
	if code := n.call("POST", billing+"/undelete?owner=alice", "", &s); code != 200 || s.Owner != "alice" {
		t.Errorf("undelete alice's subscription: status %d, owner %q", code, s.Owner)
	}
}

// wantSameRefusal checks that a request and its dry run both fail, and with the same status.
func wantSameRefusal(t *testing.T, n *testNode, method, path, body string) {
	t.Helper()
	preview := n.call(method, path+"?dry-run", body, nil)
	if action := n.call(method, path, body, nil); action == 200 || preview != action {
		t.Errorf("%s %s %s: the dry run got %d, and the action %d", method, path, body, preview, action)
	}
}

func TestG18PreviewRefusesWhatCreationRefuses(t *testing.T) {
	t.Parallel()
	n := start(t)
	policy := `{"policies": [{"pattern": "rpc", "distribution": "balanced"}], "users": [{"name": "anonymous", "max-subscriptions": 1}]}`
	n.setPolicy(policy)
	if code := n.call("POST", admin.PathSubscriptions+"?dry-run", `{"name": "billing", "address": "refunds"}`, nil); code != 200 {
		t.Fatal(code)
	}
	if code := n.call("POST", admin.PathSubscriptions, `{"name": "billing", "address": "orders"}`, nil); code != 200 {
		t.Fatalf("creation after a dry run with another address got %d", code)
	}
	for _, body := range []string{
		`{"name": "billing", "address": "refunds"}`,
		`{"name": "balanced", "address": "rpc"}`,
		`{"name": "malformed", "address": "orders", "selector": "a ===="}`,
		`{"name": "one-too-many", "address": "orders"}`,
	} {
		wantSameRefusal(t, n, "POST", admin.PathSubscriptions, body)
	}
}

func TestG18PreviewRefusesWhatRemovalRefuses(t *testing.T) {
	t.Parallel()
	n := start(t)
	for _, request := range [][3]string{
		{"POST", "/v1/roles", `{"name": "orders"}`},
		{"POST", "/v1/users", `{"name": "root", "password": "long enough", "roles": ["administrator"]}`},
		{"POST", "/v1/users", `{"name": "bob", "roles": ["orders"]}`},
		{"DELETE", "/v1/users/bob?dry-run", ""}, // bob remains, so his role is still in use below
	} {
		if code := n.call(request[0], request[1], request[2], nil); code != 200 {
			t.Fatal(request, code)
		}
	}
	for _, path := range []string{
		"/v1/users/root", "/v1/users/unknown", "/v1/roles/orders", "/v1/tokens/unknown",
	} {
		wantSameRefusal(t, n, "DELETE", path, "")
	}
	for _, kind := range []string{admin.KindRouter, admin.KindBroker, admin.KindBrokerRule} {
		wantSameRefusal(t, n, "POST", admin.PathManifest, `{"delete": {"kind": "`+kind+`", "name": "unknown"}}`)
	}
}

func TestG18PreviewRefusesWhatRequeueRefuses(t *testing.T) {
	t.Parallel()
	n := start(t)
	if code := n.call("POST", admin.PathQueues, `{"address": "failed"}`, nil); code != 200 {
		t.Fatal(code)
	}
	requeue := admin.PathSubscriptions + "/failed/requeue"
	if code := n.call("POST", requeue+"?dry-run", `{"to": "orders"}`, nil); code != 200 {
		t.Errorf("a valid dry run got %d", code)
	}
	wantSameRefusal(t, n, "POST", requeue, `{"to": "orders.*"}`)
}

func TestG18PreviewPromisesNoUndeleteOfANonDurableSubscription(t *testing.T) {
	t.Parallel()
	n := start(t)
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	options := &goamqp.ReceiverOptions{Name: "workers", SourceCapabilities: []string{"topic", "shared", "global"}}
	if _, err := n.dial(ctx, "").NewReceiver(ctx, "orders", options); err != nil {
		t.Fatal(err)
	}
	var all []admin.Subscription
	if n.call("GET", admin.PathSubscriptions, "", &all); len(all) != 1 || !all[0].NonDurable {
		t.Fatalf("got %+v, want one non-durable subscription", all)
	}
	var preview admin.Subscription
	code := n.call("DELETE", admin.PathSubscriptions+"/"+url.PathEscape(all[0].Name)+"?dry-run", "", &preview)
	if code != 200 || preview.RestorableUntil != nil {
		t.Errorf("the dry run got %d, and promises an undelete until %v", code, preview.RestorableUntil)
	}
}
