package node

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestAPIPublishesMessagesAndSearchesBacklogs(t *testing.T) {
	t.Parallel()
	c, ctx := start(t).client(), t.Context()
	for _, req := range []admin.CreateSubscriptionRequest{
		{Name: "Billing", Address: "orders"},
		{Name: "audit", Address: "orders", Selector: "region = 'eu'", Limits: model.Limits{MaxMessages: 2}},
		{Name: "idle", Address: "news", Owner: "bob"},
	} {
		if _, err := c.CreateSubscription(ctx, req); err != nil {
			t.Fatal(err)
		}
	}
	body := strings.Repeat("x", 3000)
	for _, region := range []string{"eu", "us", "us"} {
		req := admin.PublishRequest{Address: "/orders", Text: body, Properties: map[string]string{"region": region}}
		if _, err := c.Publish(ctx, req); err != nil {
			t.Fatal(err)
		}
	}
	for _, address := range []string{"", "orders.#", admin.EventsAddress} {
		if _, err := c.Publish(ctx, admin.PublishRequest{Address: address}); err == nil || errors.Is(err, admin.ErrUnavailable) {
			t.Errorf("publish to %q: got %v, want a refusal", address, err)
		}
	}

	// The default order follows the forecasts, and a subscription has none in its first second. Billing is older than
	// audit, so it comes first while only it has one.
	waitFor(t, "audit has a forecast", func() bool {
		audit, err := c.Subscription(ctx, admin.SubscriptionRef{Name: "audit"})
		return err == nil && audit.Forecast != nil
	})
	for req, want := range map[admin.SearchRequest]string{
		{}:                                      "audit:1 Billing:3 idle:0 of 3",
		{Sort: "messages", Offset: 1, Limit: 1}: "audit:1 of 3",
		{Sort: "address", Reverse: true}:        "audit:1 Billing:3 idle:0 of 3",
		{Text: "bILL orders"}:                   "Billing:3 of 1",
		{Text: "bob"}:                           "idle:0 of 1",
		{Type: "queue"}:                         "of 0",
		{Offset: 1 << 63}:                       "of 3",
	} {
		result, err := c.Search(ctx, req)
		got := ""
		for _, s := range result.Rows {
			got += fmt.Sprintf("%s:%d ", s.Name, s.Messages)
		}
		if got += fmt.Sprint("of ", result.Matches); err != nil || got != want || result.Total != 3 || result.Backlog.Messages != 4 {
			t.Errorf("%+v: got %s, %v; want %s", req, got, err, want)
		}
	}

	if _, err := c.SetLimits(ctx, admin.SetLimitsRequest{
		Name: "Billing", Limits: model.Limits{MaxMessages: 3},
	}); err != nil {
		t.Fatal(err)
	}
	if result, err := c.Search(ctx, admin.SearchRequest{}); err != nil || result.Rows[0].Limit != "max-messages" || result.Rows[0].Used != 1 {
		t.Errorf("want the full backlog first, with its limit: %+v, %v", result, err)
	}

	billing := admin.SubscriptionRef{Name: "Billing"}
	if samples, err := c.BacklogHistory(ctx, billing); err != nil || samples[len(samples)-1].Messages != 3 {
		t.Errorf("history: %v, %v", samples, err)
	}
	page, err := c.Peek(ctx, admin.PeekRequest{SubscriptionRef: billing})
	if err != nil || !strings.Contains(string(page.Messages[0].Message), body) || strings.Contains(page.Messages[0].Text, body) {
		t.Errorf("want the whole body in the sections, and only its start in the line: %+v, %v", page, err)
	}
}
