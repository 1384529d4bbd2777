package node

import (
	"bytes"
	"net/http"
	"strings"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func (r *testNode) wantInConsole(path string, texts ...string) {
	r.t.Helper()
	var page bytes.Buffer
	code := r.call(http.MethodGet, admin.PathConsole+path, "", &page)
	for _, text := range texts {
		if code != http.StatusOK || !strings.Contains(page.String(), text) {
			r.t.Errorf("%s has the status %d, and lacks %q:\n%s", path, code, text, &page)
		}
	}
}

func TestAccountsOfDiskAndLossesCoverAllShards(t *testing.T) {
	t.Parallel()
	n := start(t, "--policies", "pattern=a.#,retain-age=1d")
	ctx, api := t.Context(), n.client()
	// Each address is in a namespace of its own, and drops one message more than the previous address.
	for i, address := range []string{"a.x", "b.x", "c.x", "d.x"} {
		limits := model.Limits{MaxMessages: 1, KeepDroppedMS: model.Off}
		if _, err := api.CreateSubscription(ctx, admin.CreateSubscriptionRequest{Name: address, Address: address, Limits: limits}); err != nil {
			t.Fatal(err)
		}
		for range i + 2 {
			if _, err := api.Publish(ctx, admin.PublishRequest{Address: address}); err != nil {
				t.Fatal(err)
			}
		}
	}
	use, err := api.DiskUse(ctx, admin.DiskUseRequest{Limit: 2})
	if err != nil || len(use.Backlogs) != 2 || use.Backlogs[0].Type != "history" || use.BacklogCount != 5 ||
		len(use.Users) != 2 || use.Users[0].Name != "anonymous" || len(use.Volumes) != 1 || use.Volumes[0].Size == 0 {
		t.Errorf("disk use: %+v, %v", use, err)
	}
	losses, err := api.Losses(ctx, admin.LossesRequest{Since: "1h", Limit: 1})
	if err != nil || len(losses.Rows) != 1 || losses.Rows[0].Name != "d.x" || losses.Omitted != 3 || losses.Causes[0].Erased() != 10 {
		t.Errorf("losses: %+v, %v", losses, err)
	}
	n.wantInConsole("disk", "a.#", "in 5 backlogs", "(histories)")
	n.wantInConsole("drops?since=7d", "d.x", "max-messages", "in the history: seek to 1")
	n.wantInConsole("drops?since=soon", "is not a time")
	n.wantInConsole("subscription?name=a.x", "A seek to 1 replays them")
}

func TestFindLooksInTheDeadLetterQueues(t *testing.T) {
	t.Parallel()
	n := start(t, "--policies", "pattern=failed.#,type=queue", "--policies", "pattern=dead.#,type=queue",
		"--policies", "pattern=jobs.*,type=queue,dead-letter-address=dead.jobs",
		"--policies", "pattern=orders,dead-letter-address=failed.${user}")
	ctx, api := t.Context(), n.client()
	if _, err := api.CreateSubscription(ctx, admin.CreateSubscriptionRequest{Name: "billing", Address: "orders"}); err != nil {
		t.Fatal(err)
	}
	session := n.dial(ctx, "")
	seqs := map[string]uint64{}
	for address, name := range map[string]string{"jobs.a": "jobs.a", "jobs.b": "jobs.b", "orders": "billing"} {
		sender, err := session.NewSender(ctx, address, nil)
		if err != nil {
			t.Fatal(err)
		}
		if err := sender.Send(ctx, &goamqp.Message{Properties: &goamqp.MessageProperties{MessageID: "m-17"}, Value: "x"}, nil); err != nil {
			t.Fatal(err)
		}
		s, err := api.Subscription(ctx, admin.SubscriptionRef{Name: name})
		if err != nil {
			t.Fatal(err)
		}
		seqs[address] = s.LastSeq
		if _, err := api.Skip(ctx, admin.SkipRequest{Name: name, Seq: s.LastSeq}); err != nil {
			t.Fatal(err)
		}
	}
	for _, c := range []struct{ address, source, queue string }{{"jobs.b", "jobs.b", "dead.jobs"}, {"orders", "billing", "failed.anonymous"}} {
		for _, req := range []admin.FindRequest{{Address: c.address, MessageID: "m-17"}, {Address: c.address, Seq: seqs[c.address]}} {
			found, err := api.FindAll(ctx, req, func(admin.Findings) bool { return true })
			var letters []string
			for _, f := range found.Findings {
				if f.Name != c.source {
					letters = append(letters, strings.Join([]string{f.Name, f.State, f.DeadLetterSource, f.DeadLetterReason}, " "))
				}
			}
			if want := c.queue + " waiting " + c.source + " operator"; err != nil || strings.Join(letters, "; ") != want {
				t.Errorf("%+v: found %+v, %v; want %q", req, found, err, want)
			}
		}
	}
	stopped, err := api.FindAll(ctx, admin.FindRequest{Address: "jobs.a", MessageID: "other"}, func(admin.Findings) bool { return false })
	if err != nil || strings.Join(stopped.DeadLetterQueues, ",") != "dead.jobs" {
		t.Errorf("a search that stops early: %+v, %v; want it to name the dead-letter queue", stopped, err)
	}
	n.wantInConsole("find?address=jobs.a&message-id=m-17", "dead.jobs", "as a dead letter from jobs.a (operator)")
}
