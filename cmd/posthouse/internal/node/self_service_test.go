package node

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/loss"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// userWith adds a user who has only the given role, and returns its client.
func (r *testNode) userWith(role admin.CreateRoleRequest) *admin.Client {
	r.t.Helper()
	r.succeeds(r.client().CreateRole(r.t.Context(), role))
	r.succeeds(r.client().CreateUser(r.t.Context(), admin.CreateUserRequest{Name: role.Name, Password: "password", Roles: []string{role.Name}}))
	api := r.client()
	api.User, api.Password = role.Name, "password"
	return api
}

func (r *testNode) succeeds(_ any, err error) {
	r.t.Helper()
	if err != nil {
		r.t.Fatal(err)
	}
}

// refuses returns a function that checks the results of a call.
func (r *testNode) refuses(kind *admin.Error, text string) func(any, error) {
	return func(_ any, err error) {
		r.t.Helper()
		if !errors.Is(err, kind) || !strings.Contains(err.Error(), text) {
			r.t.Errorf("got %v, want %s with %q", err, kind.Condition, text)
		}
	}
}

func TestG13OwnerSeeksAndSetsLimitsOnlyInItsOwnSubscription(t *testing.T) {
	t.Parallel()
	n := start(t, "--policies", "pattern=orders,retain-age=1h,max-age=1d")
	api, ctx := n.client(), t.Context()
	n.succeeds(api.Publish(ctx, admin.PublishRequest{Address: "orders", Text: "from before bob"}))
	receive := []string{"orders", "jobs"}
	bob := n.userWith(admin.CreateRoleRequest{Name: "bob", Receive: receive})
	own := admin.SubscriptionRef{Name: "billing"}
	n.succeeds(api.CreateSubscription(ctx,
		admin.CreateSubscriptionRequest{Name: "billing", Address: "orders", Owner: "bob", Limits: model.Limits{MaxDeliveries: 5}}))
	n.succeeds(api.CreateSubscription(ctx, admin.CreateSubscriptionRequest{Name: "audit", Address: "orders", Owner: "ann"}))
	n.succeeds(api.CreateQueue(ctx, admin.CreateQueueRequest{Address: "jobs"}))
	set := func(l model.Limits) admin.SetLimitsRequest {
		return admin.SetLimitsRequest{SubscriptionRef: own, Limits: l}
	}

	rewind := admin.SeekRequest{SubscriptionRef: own, To: "earliest"}
	if result, err := bob.Seek(ctx, rewind); err != nil || result.Replayed.Messages != 1 {
		t.Errorf("seek: got %+v, %v, want 1 replayed message", result, err)
	}
	for name, text := range map[string]string{"audit": "has no subscription", "missing": "has no subscription", "jobs": "is a queue"} {
		n.refuses(admin.ErrForbidden, text)(bob.Seek(ctx, admin.SeekRequest{Name: name, To: "latest"}))
		n.refuses(admin.ErrForbidden, text)(bob.SetLimits(ctx, admin.SetLimitsRequest{Name: name, Limits: model.Limits{MaxMessages: 1}}))
	}

	n.succeeds(bob.SetLimits(ctx, set(model.Limits{MaxMessages: 10, Overflow: model.OverflowDropNewest})))
	n.refuses(admin.ErrConflict, "an operator has set max-deliveries 5, not 9")(bob.SetLimits(ctx, set(model.Limits{MaxDeliveries: 9})))
	n.refuses(admin.ErrConflict, "an operator has set")(bob.PreviewLimits(ctx, set(model.Limits{MaxDeliveries: 9})))
	for _, l := range []model.Limits{{MaxAgeMS: model.Unlimited}, {Overflow: model.OverflowReject}} {
		if _, err := bob.SetLimits(ctx, set(l)); err == nil || !strings.Contains(err.Error(), "is not allowed") {
			t.Errorf("%+v, which the policy forbids: got %v", l, err)
		}
	}
	n.refuses(admin.ErrConflict, "the client has requested drop-newest")(
		api.SetLimits(ctx, admin.SetLimitsRequest{SubscriptionRef: own, ClearOverflow: true}))
	// The owner's limits are not the operator's, so each reset leaves the other's alone.
	reset := admin.SetLimitsRequest{SubscriptionRef: own, Reset: true}
	if p, err := api.PreviewLimits(ctx, reset); err != nil || p.After.MaxMessages != 10 || p.After.MaxDeliveries != 0 {
		t.Errorf("after the operator's reset: %+v, %v", p.After, err)
	}
	if s, err := bob.SetLimits(ctx, reset); err != nil || s.Limits.MaxMessages != 0 || s.Limits.MaxDeliveries != 5 {
		t.Errorf("after the owner's reset: %+v, %v", s.Limits, err)
	}

	n.succeeds(api.Pause(ctx, admin.PauseRequest{SubscriptionRef: own}))
	n.refuses(admin.ErrConflict, "has paused")(bob.Seek(ctx, rewind))
	n.succeeds(api.Resume(ctx, own))
	n.succeeds(api.UpdateRole(ctx, admin.UpdateRoleRequest{Name: "bob", Receive: &[]string{"jobs"}}))
	n.refuses(admin.ErrForbidden, "may not receive")(bob.Seek(ctx, rewind))
	n.refuses(admin.ErrForbidden, "may not receive")(bob.SetLimits(ctx, set(model.Limits{MaxMessages: 1})))
}

func TestG13OwnerReadsAndRequeuesOnlyItsOwnDeadLetters(t *testing.T) {
	t.Parallel()
	n := start(t, "--policies", "pattern=shop.*,dead-letter-address=dead", "--policies", "pattern=dead,type=queue",
		"--policies", "pattern=mail,dead-letter-address=failed.${user}", "--policies", "pattern=failed.#,type=queue")
	api, ctx := n.client(), t.Context()
	bob := n.userWith(admin.CreateRoleRequest{Name: "bob", Receive: []string{"shop.*", "mail"}})
	n.userWith(admin.CreateRoleRequest{Name: "ann", Receive: []string{"shop.*", "mail"}})
	stranger := n.userWith(admin.CreateRoleRequest{Name: "eve", Receive: []string{"elsewhere"}})
	n.succeeds(api.CreateQueue(ctx, admin.CreateQueueRequest{Address: "shop.jobs"}))
	for _, s := range []admin.CreateSubscriptionRequest{
		{Name: "anns", Address: "shop.a", Owner: "ann"}, {Name: "bobs", Address: "shop.b", Owner: "bob"},
		{Name: "given-away", Address: "shop.c", Owner: "bob"}, {Name: "anns-mail", Address: "mail", Owner: "ann"},
	} {
		n.succeeds(api.CreateSubscription(ctx, s))
	}
	for _, name := range []string{"anns", "bobs", "anns", "shop.jobs", "given-away", "bobs", "anns-mail"} {
		s, err := api.Subscription(ctx, admin.SubscriptionRef{Name: name})
		n.succeeds(s, err)
		n.succeeds(api.Publish(ctx, admin.PublishRequest{Address: s.Address, Text: "x", Properties: map[string]string{"of": name}}))
		page, err := api.Peek(ctx, admin.PeekRequest{Name: name})
		n.succeeds(page, err)
		n.succeeds(api.Skip(ctx, admin.SkipRequest{Name: name, Seq: page.Messages[0].Seq}))
	}
	n.succeeds(api.EditSubscription(ctx, admin.EditSubscriptionRequest{Name: "given-away", NewOwner: "ann"}))
	wantLetters := func(c *admin.Client, want string) {
		t.Helper()
		page, err := c.Peek(ctx, admin.PeekRequest{Name: "dead"})
		var origins []string
		for _, m := range page.Messages {
			origins = append(origins, m.DeadLetter.Subscription)
		}
		if got := fmt.Sprint(origins); err != nil || got != want {
			t.Errorf("%q sees the dead letters of %s, want %s: %v", c.User, got, want, err)
		}
	}

	wantLetters(bob, "[bobs shop.jobs given-away bobs]")
	if page, err := bob.Export(ctx, admin.ExportRequest{Name: "dead"}); err != nil || len(page.Parts) != 4 {
		t.Errorf("bob exports %d dead letters, want 4: %v", len(page.Parts), err)
	}
	if page, err := bob.Peek(ctx, admin.PeekRequest{Name: "dead", Selector: "of = 'anns'", Count: 1}); err != nil ||
		len(page.Messages) != 0 || page.Next != 0 || page.Searched != 4 {
		t.Errorf("a selector reveals another user's letters: %+v, %v", page, err)
	}
	for address, want := range map[string]int{"shop.a": 0, "shop.b": 1} {
		page, err := api.Peek(ctx, admin.PeekRequest{Name: "dead"})
		n.succeeds(page, err)
		for _, m := range page.Messages {
			if m.DeadLetter.Address != address {
				continue
			}
			find := admin.FindRequest{Address: "dead", DeadLettersOf: address, OriginalSeq: m.DeadLetter.Seq}
			if found, err := bob.Find(ctx, find); err != nil || len(found.Findings) != want {
				t.Errorf("bob finds %+v among the letters of %s, want %d: %v", found, address, want, err)
			}
			n.refuses(admin.ErrForbidden, "may not receive")(stranger.Find(ctx, find))
			n.refuses(admin.ErrForbidden, "may not receive")(bob.Find(ctx, admin.FindRequest{Address: "dead", Seq: m.Seq}))
		}
	}
	if queues, err := bob.DeadLetterQueues(ctx); err != nil || len(queues) != 2 || queues[0].Address != "dead" || queues[1].Subscription != nil {
		t.Errorf("bob's dead-letter queues are %+v: %v", queues, err)
	}
	if queues, err := stranger.DeadLetterQueues(ctx); err != nil || len(queues) != 0 {
		t.Errorf("a stranger's dead-letter queues are %+v: %v", queues, err)
	}
	n.refuses(admin.ErrForbidden, "has no subscription")(stranger.Peek(ctx, admin.PeekRequest{Name: "dead"}))
	n.refuses(admin.ErrForbidden, "has no subscription")(bob.Peek(ctx, admin.PeekRequest{Name: "failed.ann"}))
	n.refuses(admin.ErrForbidden, "has no subscription")(bob.Requeue(ctx, admin.RequeueRequest{Name: "failed.ann"}))
	n.refuses(admin.ErrForbidden, "only return")(bob.Requeue(ctx, admin.RequeueRequest{Name: "dead", To: "shop.b"}))

	queue, err := bob.Subscription(ctx, admin.SubscriptionRef{Name: "dead"})
	n.succeeds(queue, err)
	all := admin.RequeueRequest{Name: "dead", Through: queue.LastSeq}
	if p, err := loss.OfRequeue(ctx, bob, &queue, all); err != nil || p.Selected != 4 || !p.Fails {
		t.Errorf("the preview is %+v, %v; want 4 letters, of which some fail", p, err)
	}
	// Without the send permission, bob can fill neither the queue nor the subscription that is now ann's.
	if result, err := bob.Requeue(ctx, all); err != nil || result.Requeued != 2 || len(result.Failed) != 2 {
		t.Errorf("requeue: got %+v, %v; want 2 moved and 2 refused", result, err)
	}
	wantLetters(api, "[anns anns shop.jobs given-away]")

	n.succeeds(api.UpdateRole(ctx, admin.UpdateRoleRequest{Name: "bob", Receive: &[]string{"shop.jobs"}, Send: &[]string{"shop.*"}}))
	wantLetters(bob, "[shop.jobs]")
	// The permission on the queue lets bob read all letters, as a consumer could, but still move only his own.
	n.succeeds(api.UpdateRole(ctx, admin.UpdateRoleRequest{Name: "bob", Receive: &[]string{"shop.*", "dead"}}))
	n.succeeds(bob.Requeue(ctx, all))
	wantLetters(bob, "[anns anns]")
	if losses, err := api.Losses(ctx, admin.LossesRequest{}); err != nil || len(losses.Causes) != 1 || losses.Causes[0].Messages != 7 {
		t.Errorf("the losses are %+v, %v; want the 7 skipped messages, and no requeued ones", losses.Causes, err)
	}
}

func TestG13OwnerNeedsSendToRequeueWhatOthersCouldReplay(t *testing.T) {
	t.Parallel()
	n := start(t, "--policies", "pattern=shop.#,retain-age=1h", "--policies", "pattern=shop.orders,dead-letter-address=dead",
		"--policies", "pattern=mail,dead-letter-address=dead", "--policies", "pattern=dead,type=queue")
	api, ctx := n.client(), t.Context()
	bob := n.userWith(admin.CreateRoleRequest{Name: "bob", Receive: []string{"shop.orders", "mail"}, Send: []string{"dead"}})
	for address, reason := range map[string]string{"shop.orders": "has a history", "mail": "may send to the dead-letter queue"} {
		n.succeeds(api.CreateSubscription(ctx, admin.CreateSubscriptionRequest{Name: address, Address: address, Owner: "bob"}))
		n.succeeds(api.Publish(ctx, admin.PublishRequest{Address: address, Text: "x"}))
		page, err := api.Peek(ctx, admin.PeekRequest{Name: address})
		n.succeeds(page, err)
		n.succeeds(api.Skip(ctx, admin.SkipRequest{Name: address, Seq: page.Messages[0].Seq}))
		result, err := bob.Requeue(ctx, admin.RequeueRequest{Name: "dead", Subscription: address})
		if err != nil || result.Requeued != 0 || !strings.Contains(fmt.Sprint(result.Failed), reason) {
			t.Errorf("requeue to %s: got %+v, %v; want a refusal with %q", address, result, err, reason)
		}
	}
	n.succeeds(api.UpdateRole(ctx, admin.UpdateRoleRequest{Name: "bob", Send: &[]string{"dead", "shop.orders", "mail"}}))
	if result, err := bob.Requeue(ctx, admin.RequeueRequest{Name: "dead"}); err != nil || result.Requeued != 2 {
		t.Errorf("requeue with the permission: got %+v, %v; want 2 moved", result, err)
	}
}
