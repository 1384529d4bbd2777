package node

import (
	"fmt"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/loss"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestG18PreviewRefusesTheStartsThatCreationRefuses(t *testing.T) {
	t.Parallel()
	n := start(t, "--policies", "pattern=orders.#,retain-age=1h")
	api, ctx := n.client(), t.Context()
	for _, address := range []string{"orders.new", "orders.old", "orders.new", "orders.old"} {
		n.succeeds(api.Publish(ctx, admin.PublishRequest{Address: address, Text: "an order"}))
	}
	for i, test := range []struct {
		address, start string
		maxMessages    uint64
		refusal        string
	}{
		{"orders.new", "earliest", 2, ""},
		{"orders.new", "earliest", 1, "max-messages is 1"},
		{"orders.*", "3", 2, ""},
		{"orders.new", "999", 0, "does not exist yet"},
		{"orders.new", "2099-01-31T08:00:00Z", 0, "in the future"},
		{"orders.new", "-2h", 0, "is older than"},
		{"orders.new", "2h", 0, "is older than"},
		{"mail", "earliest", 0, "no policy retains"},
	} {
		req := admin.CreateSubscriptionRequest{Name: fmt.Sprint("s", i), Address: test.address, Start: test.start}
		req.Limits.MaxMessages = test.maxMessages
		manifest := admin.Manifest{Sections: []string{admin.SectionSubscriptions}, Subscriptions: []admin.CreateSubscriptionRequest{req}}
		applied, err := api.Apply(ctx, admin.ApplyRequest{Manifest: manifest, DryRun: true})
		n.succeeds(applied, err)
		_, previewErr := api.PreviewSubscription(ctx, req)
		_, err = api.CreateSubscription(ctx, req)
		for what, err := range map[string]error{"apply": applied.Err(), "preview": previewErr, "creation": err} {
			if (err != nil) != (test.refusal != "") || !strings.Contains(fmt.Sprint(err, applied.Problems), test.refusal) {
				t.Errorf("%s of %+v: got %v", what, test, err)
			}
		}
	}
}

func TestG18RequestsThatWouldChangeNothingFail(t *testing.T) {
	t.Parallel()
	n := start(t)
	api, ctx := n.client(), t.Context()
	req := admin.CreateSubscriptionRequest{Name: "billing", Address: "orders", Limits: model.Limits{Overflow: model.OverflowDropOldest}}
	s, err := api.CreateSubscription(ctx, req)
	n.succeeds(s, err)
	n.succeeds(api.CreateSubscription(ctx, req))
	req.Limits.MaxAgeMS = 3_600_000
	n.refuses(admin.ErrConflict, "exists with max-age none, not 1h")(api.PreviewSubscription(ctx, req))
	n.refuses(admin.ErrConflict, "exists with max-age none, not 1h")(api.CreateSubscription(ctx, req))

	if s, err := api.SetLimits(ctx, admin.SetLimitsRequest{ID: s.ID, Name: s.Name, ClearOverflow: true}); err != nil || s.Limits.Overflow != 0 {
		t.Errorf("the cleared overflow mode is %q: %v", s.Limits.Overflow, err)
	}

	remove := admin.DeleteSubscriptionRequest{Name: s.Name, ID: s.ID}
	n.succeeds(api.DeleteSubscription(ctx, remove))
	n.refuses(admin.ErrNotFound, "already been removed")(api.DeleteSubscription(ctx, remove))
}

func TestG18PurgeAndSeekSayWhatTheyCannotKeep(t *testing.T) {
	t.Parallel()
	n := start(t)
	api, ctx := n.client(), t.Context()
	for name, keep := range map[string]uint64{"all": 1 << 20, "some": 45_000, "none": model.Off} {
		n.succeeds(api.CreateSubscription(ctx,
			admin.CreateSubscriptionRequest{Name: name, Address: "orders", Limits: model.Limits{KeepDroppedBytes: keep}}))
	}
	for range 10 {
		n.succeeds(api.Publish(ctx, admin.PublishRequest{Address: "orders", Text: strings.Repeat("x", 10_000)}))
	}
	for name, want := range map[string]uint64{"all": 0, "some": 6, "none": 10} {
		sought, err := api.Seek(ctx, admin.SeekRequest{Name: name, To: "latest", DryRun: true})
		n.succeeds(sought, err)
		previewed, err := api.Purge(ctx, admin.PurgeRequest{Name: name, Keep: true, DryRun: true})
		n.succeeds(previewed, err)
		purged, err := api.Purge(ctx, admin.PurgeRequest{Name: name, Keep: true})
		n.succeeds(purged, err)
		for _, lost := range []admin.Amount{sought.Unrecoverable, previewed.Unrecoverable, purged.Unrecoverable} {
			if lost.Messages != want {
				t.Errorf("%s: %d messages are said to be unrecoverable, want %d", name, lost.Messages, want)
			}
		}
		waitFor(t, "the rest is recoverable", func() bool {
			s, err := api.Subscription(ctx, admin.SubscriptionRef{Name: name})
			return err == nil && s.Recoverable.Messages == 10-want
		})
	}
}

func TestG18ApplyCountsWeakerSettingsAsLosses(t *testing.T) {
	t.Parallel()
	n := start(t)
	n.succeeds(n.client().CreateSubscription(t.Context(), admin.CreateSubscriptionRequest{Name: "billing", Address: "orders"}))
	for _, test := range []struct{ before, after, want string }{
		{`{pattern: a, isolated: refuse}`, ``, "a: isolated from refuse to direct"},
		{`{pattern: a, settlement: end-to-end}`, `{pattern: a, type: topic}`, "a: settlement from end-to-end to on-enqueue"},
		{`{pattern: a, retain-age: 30d}`, `{pattern: a, retain-age: 1d}`, "a: retain-age from 30d to 1d"},
		{`{pattern: a, retain-age: 1d}`, `{pattern: a, retain-age: 30d, isolated: refuse}`, ""},
		{`{pattern: a, type: queue}`, `{pattern: a, type: topic}`, "makes a a topic that discards"},
		{`{pattern: a, type: queue}`, ``, ""},
		{``, `{pattern: "exchanges/#", unrouted: accept}`, "makes exchanges/# a topic that discards"},
		{``, `{pattern: orders, default-overflow: drop-oldest}`, "billing (overflow from none to drop-oldest)"},
	} {
		n.setPolicy("policies: [" + test.before + "]")
		change := n.previewPolicy("policies: [" + test.after + "]")
		if got := strings.Join(loss.OfPolicy(&change), "; "); !strings.Contains(got, test.want) || (got != "") != (test.want != "") {
			t.Errorf("from %s to %s: the losses are %q, want %q", test.before, test.after, got, test.want)
		}
	}
}
