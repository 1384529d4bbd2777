package node

import (
	"context"
	"fmt"
	"strconv"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/cmd/posthouse/amqpclient"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// Who tries what would destroy something is told what that is, and nothing is destroyed.
func TestADryRunDestroysNothing(t *testing.T) {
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
		"purge":               {one + "/messages?dry-run=true", 5},
		"purge, in short":     {one + "/messages?dry-run", 5},
		"purge, empty value":  {one + "/messages?dry-run=", 5},
		"purge a part":        {one + "/messages?dry-run=true&through=" + strconv.FormatUint(second, 10), 2},
		"skip":                {one + "/messages/" + strconv.FormatUint(second, 10) + "?dry-run=true", 1},
		"remove":              {one + "?dry-run=true", 5},
		"remove now":          {one + "?dry-run=true&now=true", 5},
		"remove what is gone": {admin.PathSubscriptions + "/gone?dry-run=true&now=true", 5},
	} {
		var would struct{ Messages, Bytes uint64 } // of both answers
		if code := n.call("DELETE", test.path, "", &would); code != 200 || would.Messages != test.messages || would.Bytes == 0 {
			t.Errorf("%s: %d %+v, want %d messages", name, code, would, test.messages)
		}
		var s admin.Subscription
		if code := n.call("GET", one, "", &s); code != 200 || s.Messages != 5 || s.Dropped != 0 {
			t.Fatalf("after a dry run of %s: %d %+v", name, code, s)
		}
	}
	var s admin.Subscription
	if code := n.call("POST", admin.PathSubscriptions+"/gone/undelete", "", &s); code != 200 || s.Messages != 5 {
		t.Errorf("what was removed before does not come back: %d %+v", code, s)
	}
}

// A policy under which messages have failed too often gives them up at once, and a dry run says so, as it does of a subscription's own limits.
func TestADryRunCountsWhatHasFailed(t *testing.T) {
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
	receiver, err := session.NewReceiver(ctx, "orders", &goamqp.ReceiverOptions{Credit: -1, Name: "any", SourceExpiryPolicy: goamqp.ExpiryPolicyNever, Properties: map[string]any{amqpclient.PropSubscription: "billing"}})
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
	for list := (admin.Messages{}); len(list.Messages) != 1 || list.Messages[0].Failures != 1 || list.Messages[0].State != "waiting"; time.Sleep(5 * time.Millisecond) {
		if n.call("GET", admin.PathSubscriptions+"/billing/messages", "", &list); ctx.Err() != nil {
			t.Fatalf("it has not failed: %+v", list)
		}
	}
	var own admin.LimitsPreview
	if code := n.call("PATCH", admin.PathSubscriptions+"/billing?dry-run=true", `{"limits": {"maxDeliveries": 1}}`, &own); code != 200 || own.Drops["max-deliveries"].Messages != 1 {
		t.Errorf("by its own limit: %d %+v", code, own)
	}
	var change admin.PolicyChange
	if code := n.call("PUT", admin.PathPolicy+"?dry-run=true", `{"addresses": [{"pattern": "orders", "default-max-deliveries": 1}]}`, &change); code != 200 || len(change.Subscriptions) != 1 || change.Subscriptions[0].Drops != 1 {
		t.Errorf("by a policy: %d %+v", code, change)
	}
}

// Who stops keeping an address, or changes where dead letters go, is told before whose receivers that ends and what becomes of the messages.
func TestADryRunTellsWhatIsNoLongerKept(t *testing.T) {
	t.Parallel()
	n := start(t, "--policies", "pattern=orders,dead-letter-address=dead", "--policies", "pattern=dead,type=queue,default-max-messages=1,default-overflow=reject,allow-reject=true")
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
		Name: "any", SourceExpiryPolicy: goamqp.ExpiryPolicyNever, Properties: map[string]any{amqpclient.PropSubscription: "billing"},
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
			t.Fatalf("the dead letters are not full: %+v", d)
		}
	}
	for _, test := range []struct{ name, policy, unkept, waiting string }{
		{"nothing is kept", `{"addresses": []}`, "[{dead 1 messages, 0 receivers}]", "[{billing anonymous orders 2 dead  false}]"},
		{"they go elsewhere", `{"addresses": [{"pattern": "orders", "dead-letter-address": "crypt"}, {"pattern": "crypt", "type": "queue"}, {"pattern": "dead", "type": "queue"}]}`, "[]", "[{billing anonymous orders 2 dead crypt false}]"},
		{"they are as they were", `{"addresses": [{"pattern": "orders", "dead-letter-address": "dead"}, {"pattern": "dead", "type": "queue"}]}`, "[]", "[]"},
	} {
		var change admin.PolicyChange
		code := n.call("PUT", admin.PathPolicy+"?dry-run=true", test.policy, &change)
		unkept := []string{}
		for _, u := range change.OrphanedQueues {
			unkept = append(unkept, fmt.Sprintf("{%s %d messages, %d receivers}", u.Address, u.Messages, u.Consumers))
		}
		if code != 200 || fmt.Sprint(unkept) != test.unkept || fmt.Sprint(change.DeadLetters) != test.waiting {
			t.Errorf("%s: %d, unkept %s, waiting %v", test.name, code, unkept, change.DeadLetters)
		}
	}
}

// What is kept of an address can't come back, so it takes more than a name to remove it with its backlog.
func TestAKeptBacklogIsNotRemovedByTheWay(t *testing.T) {
	t.Parallel()
	n := start(t, "--policies", "pattern=jobs,type=queue")
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	sender, err := n.dial(ctx, "").NewSender(ctx, "jobs", nil)
	if err != nil {
		t.Fatal(err)
	}
	const jobs = admin.PathSubscriptions + "/jobs"
	for _, query := range []string{"?now=true", ""} { // with a backlog, and without
		if err := sender.Send(ctx, goamqp.NewMessage([]byte("job")), nil); err != nil {
			t.Fatal(err)
		}
		for _, try := range []string{"", "?dry-run=true"} {
			var e admin.Error
			if code := n.call("DELETE", jobs+try, "", &e); code != 409 || !strings.Contains(e.Message, "its backlog (1 message) would be lost") {
				t.Errorf("DELETE %s: %d %+v", try, code, e)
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
