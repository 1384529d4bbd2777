package waypoint

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/meta"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// anonymous is the user name of a client that does not authenticate.
const anonymous = "anonymous"

// Subscriptions lists all subscriptions, or the deleted ones.
func (a *Admin) Subscriptions(ctx context.Context, req admin.ListSubscriptionsRequest) (_ []admin.Subscription, err error) {
	defer a.translate(ctx, &err)
	ctx, cancel := a.readContext(ctx)
	defer cancel()
	infos, err := a.w.list(ctx, meta.ListRequest{Stats: true, AnyOwner: true, Deleted: req.Deleted})
	all := make([]admin.Subscription, len(infos))
	for i := range infos {
		all[i] = subscriptionView(&infos[i])
	}
	return all, err
}

// Subscription returns one subscription.
func (a *Admin) Subscription(ctx context.Context, ref admin.SubscriptionRef) (_ admin.Subscription, err error) {
	defer a.translate(ctx, &err)
	ctx, cancel := a.readContext(ctx)
	defer cancel()
	return a.find(ctx, metaRef(ref))
}

// CreateSubscription creates a durable subscription.
func (a *Admin) CreateSubscription(ctx context.Context, req admin.CreateSubscriptionRequest) (s admin.Subscription, err error) {
	defer a.translate(ctx, &err)
	limits, err := limitsOf(req.Limits)
	if err != nil {
		return s, err
	}
	address := amqp.CanonicalAddress(req.Address)
	if req.Name == "" || address == "" {
		return s, invalidf("name and address are required")
	}
	info, err := a.meta.Create(ctx, meta.CreateRequest{
		Owner: cmp.Or(req.Owner, anonymous), Name: req.Name, Address: address, Selector: req.Selector, Limits: limits,
	})
	if err != nil {
		return s, err
	}
	return a.find(ctx, byID(info.ID))
}

// SetLimits changes the limits of a subscription.
func (a *Admin) SetLimits(ctx context.Context, req admin.SetLimitsRequest) (s admin.Subscription, err error) {
	defer a.translate(ctx, &err)
	limits, err := limitsOf(req.Limits)
	if err != nil {
		return s, err
	}
	info, err := a.meta.Set(ctx, meta.SetRequest{Ref: metaRef(req.SubscriptionRef), Limits: limits, Reset: req.Reset})
	if err != nil {
		return s, err
	}
	return a.find(ctx, byID(info.ID))
}

// PreviewLimits reports what SetLimits would do. It fails where SetLimits would.
func (a *Admin) PreviewLimits(ctx context.Context, req admin.SetLimitsRequest) (p admin.LimitsPreview, err error) {
	defer a.translate(ctx, &err)
	limits, err := limitsOf(req.Limits)
	if err != nil {
		return p, err
	}
	before, err := a.find(ctx, metaRef(req.SubscriptionRef))
	if err != nil {
		return p, err
	}
	after, err := a.meta.Set(ctx, meta.SetRequest{Ref: byID(before.ID), Limits: limits, Reset: req.Reset, DryRun: true})
	if err != nil {
		return p, err
	}
	var resp rpc.DryRunLimitsResponse
	dryRun := rpc.DryRunLimitsRequest{Limits: []rpc.CursorLimits{{Sub: after.ID, Limits: after.Limits}}}
	if err := a.w.AskShard(ctx, after.Shard, rpc.OpWouldGiveUp, dryRun, &resp); err != nil {
		return p, err
	}
	if len(resp.Causes) != 1 {
		return p, fmt.Errorf("shard %d returned %d results for one subscription", after.Shard, len(resp.Causes))
	}
	p = admin.LimitsPreview{
		Name: before.Name, Before: before.Limits, After: limitsView(after.Limits),
		Expires: wouldExpire(&after, after.Limits), Drops: map[string]admin.Amount{},
	}
	for cause, amount := range resp.Causes[0] {
		p.Drops[cause] = admin.Amount{Messages: amount.Messages, Bytes: amount.Bytes}
	}
	return p, nil
}

// wouldExpire reports whether a subscription has had no subscriber for longer than l allows.
func wouldExpire(i *meta.Info, l model.Limits) bool {
	idle := time.Now().UnixMilli() - i.Left
	return i.Left != 0 && idle > 0 && uint64(idle) >= l.ExpiresAfterMS
}

// DeleteSubscription deletes a subscription and returns its last state.
func (a *Admin) DeleteSubscription(ctx context.Context, req admin.DeleteSubscriptionRequest) (_ admin.Subscription, err error) {
	defer a.translate(ctx, &err)
	ref := metaRef(req.SubscriptionRef)
	s, err := a.find(ctx, ref)
	if err != nil && req.Now {
		// A permanent delete also applies to a subscription that is already deleted.
		if deleted, e := a.findOne(ctx, meta.ListRequest{Ref: &ref, Stats: true, AnyOwner: true, Deleted: true}); e == nil {
			s, err = deleted, nil
		}
	}
	switch {
	case err != nil:
		return s, err
	case !req.Now && s.Owner == meta.Operator && (s.Messages > 0 || s.Error != ""):
		return s, admin.Errorf(admin.ErrConflict,
			"%q is a queue, which cannot be undeleted: its backlog (%s) would be lost; set now (--now) to delete it anyway",
			s.Name, countMessages(s.Messages))
	case req.DryRun:
		return s, nil
	case req.Now:
		return s, a.meta.DropNow(ctx, byID(s.ID))
	}
	if err := a.meta.Drop(ctx, byID(s.ID)); err != nil {
		return s, err
	}
	// The subscription is not among the deleted ones if it cannot be undeleted.
	if deleted, err := a.findOne(ctx, meta.ListRequest{Ref: new(byID(s.ID)), AnyOwner: true, Deleted: true}); err == nil {
		s.Deleted, s.DeletedUntil = deleted.Deleted, deleted.DeletedUntil
	}
	return s, nil
}

// Undelete restores a deleted subscription.
func (a *Admin) Undelete(ctx context.Context, req admin.UndeleteRequest) (s admin.Subscription, err error) {
	defer a.translate(ctx, &err)
	info, err := a.meta.Undelete(ctx, meta.UndeleteRequest{Ref: metaRef(req.SubscriptionRef), As: req.As})
	if err != nil {
		return s, err
	}
	return a.find(ctx, byID(info.ID))
}

// Pause stops deliveries from a subscription.
func (a *Admin) Pause(ctx context.Context, req admin.PauseRequest) (s admin.Subscription, err error) {
	defer a.translate(ctx, &err)
	var pause rpc.PauseRequest
	switch {
	case req.Until != nil && req.For != "":
		return s, invalidf("until and for are mutually exclusive")
	case req.For != "":
		d, err := model.ParseDuration(req.For)
		if err != nil {
			return s, invalidf("for: %v", err)
		}
		if pause.For = d.Milliseconds(); pause.For <= 0 {
			return s, invalidf("for: %s is too short; use at least 1ms", req.For)
		}
	case req.Until != nil:
		if pause.Until = req.Until.UnixMilli(); pause.Until <= time.Now().UnixMilli() {
			return s, invalidf("until: %s is in the past", req.Until.UTC().Format(time.RFC3339))
		}
	default:
		pause.For = rpc.UntilResumed
	}
	if s, err = a.find(ctx, metaRef(req.SubscriptionRef)); err != nil {
		return s, err
	}
	pause.Sub = s.ID
	if err := a.w.AskShard(ctx, s.Shard, rpc.OpPause, pause, &struct{}{}); err != nil {
		return s, err
	}
	a.log.Info("operator paused a subscription", "subscription", s.Name, "address", s.Address)
	return a.find(ctx, byID(s.ID))
}

// Resume ends a pause, and a suspension by a limit.
func (a *Admin) Resume(ctx context.Context, ref admin.SubscriptionRef) (s admin.Subscription, err error) {
	defer a.translate(ctx, &err)
	if s, err = a.find(ctx, metaRef(ref)); err != nil {
		return s, err
	}
	// A pause without an end time clears the pause.
	if err := a.w.AskShard(ctx, s.Shard, rpc.OpPause, rpc.PauseRequest{Sub: s.ID}, &struct{}{}); err != nil {
		return s, err
	}
	if _, err := meta.RemoteShards(a.w.hub).Change(ctx, s.Shard, rpc.UpdateCursorsRequest{Resume: []uint64{s.ID}}); err != nil {
		return s, err
	}
	a.log.Info("operator resumed a subscription", "subscription", s.Name, "address", s.Address)
	return a.find(ctx, byID(s.ID))
}

// subscriptionView combines meta's record of a subscription and its shard's statistics into the API's form.
func subscriptionView(i *meta.Info) admin.Subscription {
	s := admin.Subscription{
		ID: i.ID, Name: i.Name, Owner: i.Owner, Address: i.Address, Selector: i.Selector, State: i.State, Shard: i.Shard,
		Generation: i.Generation, Created: time.UnixMilli(i.Created).UTC(), Limits: limitsView(i.Limits),
		AttachedNode: i.Router, AutoCreated: i.AutoCreated, BlockedReasons: blockedReasons(i), Error: i.StatsError,
		Reason: i.Reason, Deleted: optionalTime(i.Deleted), DeletedUntil: optionalTime(i.DeletedUntil),
	}
	if i.Missed != (rpc.PartitionLoss{}) {
		s.PartitionLoss = &admin.PartitionLoss{
			AtMost: i.Missed.AtMost, Unreported: i.Missed.AtMost - min(i.Missed.AtMost, i.Heard.AtMost), PendingNodes: i.Missed.Unknown,
		}
	}
	if i.Router == "" && !i.Kept && i.State == meta.Active.String() {
		s.DetachedSince = optionalTime(i.Left)
	}
	x := i.Stats
	if x == nil {
		return s
	}
	s.Messages, s.Bytes, s.InFlight, s.PinnedBytes, s.Head = x.Messages, x.Bytes, x.InFlight, x.Pinned, x.Head
	s.Enqueued, s.Acknowledged, s.Dropped, s.Causes, s.Unreported = x.Stored, x.Acked, x.Dropped, x.Causes, x.Unreported
	if x.Messages > 0 {
		s.OldestAge = (time.Duration(x.OldestMs) * time.Millisecond).String()
	}
	if i.Kept {
		s.Queue, s.Consumers = true, x.Links
	}
	if x.SuspendCause != "" {
		s.Overflowing = &admin.OverflowState{Cause: x.SuspendCause, Since: time.UnixMilli(x.SuspendedAt).UTC(), Dropped: x.Skipped}
	}
	if x.Lost.Messages > 0 {
		s.LimitDrops = &admin.LimitDrops{Messages: x.Lost.Messages, Bytes: x.Lost.Bytes, Since: optionalTime(x.LostSince)}
	}
	if f := x.Forecast; f != nil {
		s.Forecast = &admin.Forecast{Window: wholeSeconds(f.WindowMs), In: rateView(f.In), Out: rateView(f.Out), Limit: f.Limit}
		if f.Limit != "" {
			s.Forecast.LimitIn = wholeSeconds(f.RemainingMs)
		}
	}
	return s
}

func wholeSeconds(ms uint64) string {
	return (time.Duration(ms) * time.Millisecond).Round(time.Second).String()
}

func rateView(r rpc.Rate) admin.Rate {
	return admin.Rate{Messages: math.Round(r.Messages*100) / 100, Bytes: math.Round(r.Bytes*100) / 100}
}

// publishEvent passes an event from one of this node's leaders to Config.Events.
func (w *Waypoint) publishEvent(e rpc.Event) {
	if w.cfg.Events == nil {
		return
	}
	w.cfg.Events(admin.Event{
		Event: string(e.Kind), Subscription: e.Name, Address: e.Address, ID: e.Sub, Owner: e.Owner, Shard: e.Shard,
		Node: w.cfg.Network.Node(), Time: time.UnixMilli(e.Time).UTC(),
		Limit: e.Limit, Max: e.Max, Used: e.Used, Overflow: e.Overflow,
		Messages: e.Messages, Causes: e.Causes, TotalDropped: e.Total,
		By: e.By, Reason: e.Reason, Until: optionalTime(e.Until),
	})
}
