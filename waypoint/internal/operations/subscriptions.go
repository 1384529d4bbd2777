package operations

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/meta"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Subscriptions lists all subscriptions, or with req.Deleted, the deleted subscriptions.
func (a *Admin) Subscriptions(ctx context.Context, req admin.ListSubscriptionsRequest) (_ []admin.Subscription, err error) {
	defer a.translate(ctx, &err)
	ctx, cancel := a.readContext(ctx)
	defer cancel()
	infos, err := a.listAll(ctx, &pb.ListSubscriptionsRequest{Stats: true, AnyOwner: true, Deleted: req.Deleted, After: req.After})
	all := make([]admin.Subscription, len(infos))
	problems := a.brokerProblems(ctx, usesBacklog)
	for i := range infos {
		all[i] = subscriptionView(infos[i])
		problems.explain(&all[i])
	}
	return all, err
}

// Subscription returns one subscription.
func (a *Admin) Subscription(ctx context.Context, ref admin.SubscriptionRef) (_ admin.Subscription, err error) {
	defer a.translate(ctx, &err)
	ctx, cancel := a.readContext(ctx)
	defer cancel()
	s, err := a.find(ctx, metaRef(ref))
	if err == nil {
		a.explainBrokers(ctx, &s)
	}
	return s, err
}

// BacklogHistory returns the recent sizes of a backlog. The last sample is the current size.
func (a *Admin) BacklogHistory(ctx context.Context, ref admin.SubscriptionRef) (samples []admin.BacklogSample, err error) {
	defer a.translate(ctx, &err)
	s, err := a.Subscription(ctx, ref)
	if err != nil {
		return nil, err
	}
	if s.Error != "" {
		return nil, admin.Errorf(admin.ErrUnavailable, "shard %d is unavailable: %s", s.Shard, s.Error)
	}
	resp, err := rpc.Call[*pb.BacklogHistoryResponse](ctx, a.cfg.Leaders, s.Shard, &pb.BacklogHistoryRequest{Sub: s.ID})
	if err != nil {
		return nil, err
	}
	now := time.Now().UnixMilli()
	for _, x := range append(resp.Samples, &pb.BacklogSample{Messages: s.Messages, Bytes: s.Bytes}) {
		samples = append(samples, admin.BacklogSample{
			Time: time.UnixMilli(now - int64(x.AgeMs)).UTC(), Messages: x.Messages, Bytes: x.Bytes,
		})
	}
	return samples, nil
}

// CreateSubscription creates a durable subscription. With a selector, the caller needs the receive permission on the address,
// because the size of the backlog then reveals what the messages contain.
func (a *Admin) CreateSubscription(ctx context.Context, caller *auth.Permissions,
	req admin.CreateSubscriptionRequest) (s admin.Subscription, err error) {
	defer a.translate(ctx, &err)
	create, err := a.checkCreation(caller, req, a.userExists)
	if err != nil {
		return s, err
	}
	info, err := callMeta[*pb.SubscriptionInfo](ctx, a, create)
	if err != nil {
		return s, err
	}
	if err := checkSubscriptionLimits(create, info); err != nil {
		return s, err
	}
	return a.find(ctx, byID(info.Id))
}

// checkSubscriptionLimits returns an error if meta has answered create with an existing subscription that has other limits.
func checkSubscriptionLimits(create *pb.CreateSubscriptionRequest, s *pb.SubscriptionInfo) error {
	if conflict := rpc.Limits(create.Limits).Conflict(rpc.Limits(s.Limits), rpc.Limits(s.OperatorLimits)); conflict != "" {
		return admin.Errorf(admin.ErrConflict, "subscription %q already exists with %s; omit that limit, or change it with "+
			"`posthouse subscription set`", s.Name, conflict)
	}
	return nil
}

// PreviewSubscription is a dry run of CreateSubscription. It reports the broker rules (which move messages between an external
// broker and Posthouse) that could make a backlog drop messages once the new subscription exists. It fails if the request is
// invalid, conflicts with an existing subscription, exceeds the policy's caps, or has an impossible start position.
func (a *Admin) PreviewSubscription(ctx context.Context, caller *auth.Permissions,
	req admin.CreateSubscriptionRequest) (preview admin.SubscriptionPreview, err error) {
	defer a.translate(ctx, &err)
	create, err := a.checkCreation(caller, req, a.userExists)
	if err != nil {
		return preview, err
	}
	create.DryRun = true
	response, err := a.cfg.Leaders.CallLeader(ctx, rpc.MetaGroup, create)
	if err != nil {
		return preview, err
	}
	policy, slots, err := a.policyAndSlots(ctx)
	if err != nil {
		return preview, err
	}
	limits, _ := policy.ForUser(create.Owner).Resolve(create.Address, req.Limits)
	if existing, exists := response.(*pb.SubscriptionInfo); exists {
		err = checkSubscriptionLimits(create, existing)
	} else {
		err = a.checkStart(ctx, slots.Shard(policy.Namespace(create.Address)), create, limits)
	}
	if err != nil {
		return preview, err
	}
	added := backlog{name: create.Name, owner: create.Owner, limits: limits.Enforced()}
	preview.BrokerRules, err = a.rulesPutAtRiskBy(ctx, &policy.Policy, create.Address, added)
	return preview, err
}

// checkCreation validates a request for a new subscription, and converts it into a request for meta, the Raft group that records
// the subscriptions.
func (a *Admin) checkCreation(caller *auth.Permissions, req admin.CreateSubscriptionRequest,
	userExists func(name string) bool) (*pb.CreateSubscriptionRequest, error) {
	if req.Name == "" || req.Address == "" {
		return nil, invalidf("name and address are required")
	}
	address, err := parseSubscriptionAddress(req.Address)
	if err != nil {
		return nil, err
	}
	if req.Owner == admin.QueueOwner {
		return nil, invalidf("owner: %q is reserved for queues; use `posthouse queue create`, or declare a queue in the policy", req.Owner)
	}
	// With a selector, the size of the backlog reveals what the messages contain, so the caller needs the receive permission.
	if err := caller.Check(auth.Receive, address); err != nil && req.Selector != "" {
		return nil, admin.Errorf(admin.ErrForbidden, "selector: %v", err)
	}
	// If logins are required, insist on an owner that exists. Subscription names are scoped by owner. So after a typo in the
	// owner, the subscriber would not find this subscription, and its attach would silently create a second one.
	owner, guard := cmp.Or(req.Owner, auth.Anonymous), a.cfg.Guard
	if guard.Required() && req.Owner == "" {
		return nil, invalidf("owner is required: name the user who will attach to the subscription (--owner)")
	} else if guard.Required() && owner != auth.Anonymous && owner != model.BridgeUser && !userExists(owner) {
		return nil, invalidf("owner: %v", errMissing("user", owner))
	}
	if _, err := model.ParseStart(req.Start); err != nil && !strings.HasPrefix(req.Start, "+") {
		if ago, err := model.ParseStart("-" + req.Start); err == nil {
			req.Start = ago.String() // as with the flag --start, 2h means -2h
		}
	}
	return &pb.CreateSubscriptionRequest{
		Owner: owner, Name: req.Name, Address: address, Selector: req.Selector, Limits: req.Limits.Encode(), Shared: req.Shared,
		Start: req.Start,
	}, nil
}

// parseSubscriptionAddress returns the canonical form of an address, pattern or list that an operator has written.
func parseSubscriptionAddress(text string) (string, error) {
	address := model.CanonicalList(text)
	if address == "" {
		return "", invalidf("address: %q is empty without its leading slash", text)
	}
	for element := range model.Elements(text) {
		if err := amqp.CheckPlainAddress(strings.TrimSpace(element)); err != nil {
			return "", invalidf("address: %v", err)
		}
	}
	if topic, name, ok := strings.Cut(address, "::"); ok {
		return "", invalidf("address: %.200q is Artemis's spelling of a subscription; use the address %.200q and the name %.200q",
			address, topic, name)
	}
	return address, nil
}

// change sends meta a request that changes a subscription, and returns the subscription with statistics.
func (a *Admin) change(ctx context.Context, req proto.Message) (admin.Subscription, error) {
	found, err := callMeta[*pb.SubscriptionInfo](ctx, a, req)
	if err != nil {
		return admin.Subscription{}, err
	}
	return a.find(ctx, byID(found.Id))
}

// SetLimits changes the limits of a subscription.
func (a *Admin) SetLimits(ctx context.Context, req admin.SetLimitsRequest) (admin.Subscription, error) {
	return a.setLimits(ctx, limitsChange(req))
}

// limitsChange converts a request into a change of the operator's limits.
func limitsChange(req admin.SetLimitsRequest) *pb.SetLimitsRequest {
	return &pb.SetLimitsRequest{
		Ref: metaRef(req.SubscriptionRef), Limits: req.Limits.Encode(), Replace: req.Reset, ClearOverflow: req.ClearOverflow,
	}
}

func (a *Admin) setLimits(ctx context.Context, change *pb.SetLimitsRequest) (s admin.Subscription, err error) {
	defer a.translate(ctx, &err)
	if err := a.checkLimitsLevel(ctx, change); err != nil {
		return s, err
	}
	return a.change(ctx, change)
}

// checkLimitsLevel refuses a change of limits that an older leader of meta would misunderstand.
func (a *Admin) checkLimitsLevel(ctx context.Context, change *pb.SetLimitsRequest) error {
	if !change.AsClient && !change.ClearOverflow {
		return nil
	}
	policy, err := a.Policy(ctx)
	if err == nil && policy.HasBuiltinSizes() {
		return errNeedsUpgrade
	}
	return err
}

// errNeedsUpgrade refuses a request below feature level 3, at which a policy loses its built-in sizes.
var errNeedsUpgrade = admin.Errorf(admin.ErrConflict,
	"this needs feature level 3; upgrade all members first, and run `posthouse cluster finish-upgrade`")

// PreviewLimits reports what SetLimits would do. It fails where SetLimits would.
func (a *Admin) PreviewLimits(ctx context.Context, req admin.SetLimitsRequest) (admin.LimitsPreview, error) {
	return a.previewLimits(ctx, limitsChange(req))
}

func (a *Admin) previewLimits(ctx context.Context, change *pb.SetLimitsRequest) (p admin.LimitsPreview, err error) {
	defer a.translate(ctx, &err)
	before, err := a.find(ctx, change.Ref)
	if err := cmp.Or(err, a.checkLimitsLevel(ctx, change)); err != nil {
		return p, err
	}
	change.Ref, change.DryRun = byID(before.ID), true
	after, err := callMeta[*pb.SubscriptionInfo](ctx, a, change)
	if err != nil {
		return p, err
	}
	dryRun := &pb.DryRunLimitsRequest{Limits: []*pb.CursorLimits{{Sub: after.Id, Limits: after.Limits}}}
	resp, err := rpc.Call[*pb.DryRunLimitsResponse](ctx, a.cfg.Leaders, after.Shard, dryRun)
	if err != nil {
		return p, err
	}
	if len(resp.Results) != 1 {
		return p, fmt.Errorf("shard %d returned %d results for one subscription", after.Shard, len(resp.Results))
	}
	isExemptFromExpiry := before.Messages > 0 || before.Recoverable.Messages > 0 || isPaused(&before)
	p = admin.LimitsPreview{
		Name: before.Name, Before: before.Limits, After: rpc.Limits(after.Limits).Bounds(),
		Expires: expiresUnder(after, rpc.Limits(after.Limits), isExemptFromExpiry && after.ExpiresOnlyIfEmpty), Drops: map[string]admin.Amount{},
	}
	remaining := admin.Amount{Messages: before.Messages, Bytes: before.Bytes}
	for cause, amount := range resp.Results[0].Causes {
		p.Drops[cause] = admin.Amount{Messages: amount.Messages, Bytes: amount.Bytes}
		remaining.Messages -= min(remaining.Messages, amount.Messages)
		remaining.Bytes -= min(remaining.Bytes, amount.Bytes)
	}
	if p.Expires {
		p.Drops["expires-after"] = remaining
	}
	return p, nil
}

func isPaused(s *admin.Subscription) bool {
	return slices.ContainsFunc(s.BlockedReasons, func(b admin.BlockedReason) bool { return b.Reason == rpc.StallPaused })
}

// expiresUnder reports whether the subscription i has already been without a subscriber for the expires-after of the limits l, so
// that setting l would remove i. The caller sets isExemptFromExpiry if i is a bound queue (a queue that is bound to exchanges)
// that may expire only when empty, and that is paused or still has messages, including recoverable ones.
func expiresUnder(i *pb.SubscriptionInfo, l model.Limits, isExemptFromExpiry bool) bool {
	if i.Queue {
		// The preview does not predict the expiry of an ordinary queue, because only the shard knows how long the queue has been
		// idle. No warning is needed either, because such an expiry loses neither messages nor bindings.
		return false
	}
	idle := time.Now().UnixMilli() - i.DetachedAt
	return !isExemptFromExpiry && i.DetachedAt != 0 && idle > 0 && uint64(idle) >= l.ExpiresAfterMS
}

// DeleteSubscription deletes a subscription and returns its last state.
func (a *Admin) DeleteSubscription(ctx context.Context, req admin.DeleteSubscriptionRequest) (_ admin.Subscription, err error) {
	defer a.translate(ctx, &err)
	ref := metaRef(req.SubscriptionRef)
	s, err := a.find(ctx, ref)
	a.translate(ctx, &err)
	if selectsByName := req.ID == 0; err == nil && req.Now && selectsByName {
		if err := a.checkNoDeletedNamesake(ctx, req.SubscriptionRef, &s); err != nil {
			return admin.Subscription{}, err
		}
	}
	if err == nil {
		err = a.checkFeedsNoRule(ctx, &s)
	} else if req.Now && errors.Is(err, admin.ErrNotFound) {
		// No live subscription matches. But a permanent delete (req.Now) also applies to a subscription that is deleted and can
		// still be restored, so search those. If that search fails too, keep the first error, unless ref was ambiguous.
		deleted, e := a.findOne(ctx, &pb.ListSubscriptionsRequest{Ref: ref, Stats: true, AnyOwner: true, Deleted: true})
		a.translate(ctx, &e)
		if ambiguous := errors.Is(e, admin.ErrConflict); e == nil || ambiguous {
			s, err = deleted, e
		}
	}
	switch {
	case err != nil:
		return s, err
	case !req.Now && s.Deleted != nil:
		return s, admin.Errorf(admin.ErrNotFound, "%q has already been removed; pass --now (API: now=true) to delete it permanently", s.Name)
	case !req.Now && s.Bound:
		return s, admin.Errorf(admin.ErrConflict, "%q is a bound queue, which cannot be undeleted; pass --now (API: now=true) to delete it", s.Name)
	case !req.Now && s.Owner == meta.Operator && (s.Messages > 0 || s.Error != ""):
		// The owner meta.Operator marks a queue. If s.Error is set, the shard did not respond, so the queue may have messages.
		return s, admin.Errorf(admin.ErrConflict,
			"%q is a queue, which cannot be undeleted: its backlog (%s) would be lost; pass --now (API: now=true) to delete it anyway",
			s.Name, countMessages(s.Messages))
	case req.DryRun:
		restorable := !req.Now && s.Owner != model.QueueOwner && !s.NonDurable
		if window := a.cfg.UndeleteWindow; window > 0 && restorable {
			s.RestorableUntil = new(time.Now().Add(window).UTC())
		}
		return s, nil
	}
	err = a.deleteFound(ctx, &pb.DeleteSubscriptionRequest{Ref: byID(s.ID), Now: req.Now})
	if err != nil || req.Now {
		return s, err
	}
	// Look up the deadline for undeleting. The lookup fails if the subscription cannot be undeleted.
	if deleted, err := a.findOne(ctx, &pb.ListSubscriptionsRequest{Ref: byID(s.ID), AnyOwner: true, Deleted: true}); err == nil {
		s.Deleted = deleted.Deleted
		s.RestorableUntil = deleted.RestorableUntil
	}
	return s, nil
}

// checkNoDeletedNamesake refuses ref, which selects the subscription live, if ref also matches a deleted subscription. A
// permanent delete applies to deleted subscriptions too, so the caller could mean either. For example, an operator removes a
// subscription, its subscriber creates it again, and the operator then wants to free the space of the removed one.
func (a *Admin) checkNoDeletedNamesake(ctx context.Context, ref admin.SubscriptionRef, live *admin.Subscription) error {
	if ref.Owner == admin.QueueOwner {
		return nil // A deleted queue is not kept.
	}
	deleted, err := a.listAll(ctx, &pb.ListSubscriptionsRequest{AnyOwner: true, Deleted: true})
	if err != nil {
		return err
	}
	choices := []string{fmt.Sprintf("owner %q, ID %d (live)", live.Owner, live.ID)}
	for _, d := range deleted {
		if matchesOwner := ref.Owner == "" || d.Owner == ref.Owner; d.Name == ref.Name && matchesOwner {
			choices = append(choices, fmt.Sprintf("owner %q, ID %d (deleted)", d.Owner, d.Id))
		}
	}
	if len(choices) == 1 {
		return nil
	}
	return admin.Errorf(admin.ErrConflict, "several subscriptions are named %q; select one with --id (API: id): %s",
		ref.Name, strings.Join(choices, "; "))
}

// deleteFound deletes a subscription that the caller has just found, and that req names by ID.
func (a *Admin) deleteFound(ctx context.Context, req *pb.DeleteSubscriptionRequest) error {
	_, err := a.cfg.Leaders.CallLeader(ctx, rpc.MetaGroup, req)
	if isRefusal(err, admin.ErrNotFound) {
		// Treat "not found" as success. The call is retried after a leader change, and the first attempt may have removed the
		// subscription.
		return nil
	}
	return err
}

// Undelete restores a deleted subscription.
func (a *Admin) Undelete(ctx context.Context, req admin.UndeleteRequest) (s admin.Subscription, err error) {
	defer a.translate(ctx, &err)
	ref := metaRef(req.SubscriptionRef)
	if s, err = a.findOne(ctx, &pb.ListSubscriptionsRequest{Ref: ref, Deleted: true, AnyOwner: true}); err != nil {
		return s, err
	}
	ref.Id = s.ID // the call may be repeated after a leader change, and must then find the same subscription
	return a.change(ctx, &pb.UndeleteRequest{Ref: ref, As: req.As})
}

// Pause stops deliveries from a subscription.
func (a *Admin) Pause(ctx context.Context, req admin.PauseRequest) (s admin.Subscription, err error) {
	defer a.translate(ctx, &err)
	pause := new(pb.PauseRequest)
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
	if _, err := a.cfg.Leaders.CallLeader(ctx, s.Shard, pause); err != nil {
		return s, err
	}
	a.log.Info("operator paused a subscription", "subscription", s.Name, "address", s.Address)
	return a.find(ctx, byID(s.ID))
}

// Resume ends both an operator's pause and a suspension caused by a limit.
func (a *Admin) Resume(ctx context.Context, ref admin.SubscriptionRef) (s admin.Subscription, err error) {
	defer a.translate(ctx, &err)
	if s, err = a.find(ctx, metaRef(ref)); err != nil {
		return s, err
	}
	// A PauseRequest with neither For nor Until ends the pause.
	if _, err := a.cfg.Leaders.CallLeader(ctx, s.Shard, &pb.PauseRequest{Sub: s.ID}); err != nil {
		return s, err
	}
	if _, err := a.cfg.Leaders.CallLeader(ctx, s.Shard, &pb.UpdateCursorsRequest{Resume: []uint64{s.ID}}); err != nil {
		return s, err
	}
	a.log.Info("operator resumed a subscription", "subscription", s.Name, "address", s.Address)
	return a.find(ctx, byID(s.ID))
}

// patternWarning returns the warning for a queue whose address matches the pattern of a durable subscription, and is not declared
// as a queue in the policy. The pattern's subscribers get nothing from that address.
func patternWarning(address, pattern string) string {
	return fmt.Sprintf("the queue %q matches the durable pattern %q, whose subscribers get nothing from it while it rejects publishes; "+
		"remove it with `posthouse queue rm`, or declare it with type: queue in the policy", address, pattern)
}

// subscriptionView combines meta's record of a subscription and the shard's statistics into the API's form.
func subscriptionView(i *pb.SubscriptionInfo) admin.Subscription {
	s := admin.Subscription{
		ID: i.Id, Name: i.Name, Owner: i.Owner, Address: i.Address, Selector: i.Selector, State: i.State,
		Namespace: i.Namespace, Shard: i.Shard, Queue: i.Queue, Shared: i.Shared, NonDurable: i.Volatile,
		Bound: i.Bound, ExclusiveNode: i.Claim.GetRouter(), ExpiresOnlyIfEmpty: i.Queue || i.ExpiresOnlyIfEmpty,
		Generation: i.Generation, Created: time.UnixMilli(i.CreatedAt).UTC(), Limits: rpc.Limits(i.Limits).Bounds(),
		AttachedNode: i.Router, AutoCreated: i.AutoCreated, Creator: i.Creator, BlockedReasons: blockedReasons(i), Error: i.StatsError,
		Reason: i.Reason, Deleted: optionalTime(i.DeletedAt), RestorableUntil: optionalTime(i.DeletedUntil),
		IdleNamesakes: i.IdleNamesakes,
	}
	if loss := rpc.PartitionLossFromProto(i.Loss); loss != (rpc.PartitionLoss{}) {
		s.PartitionLoss = &admin.PartitionLoss{
			AtMost: loss.UpperBound, Unreported: loss.UpperBound - min(loss.UpperBound, i.AckedLoss.GetAtMost()), PendingNodes: loss.PendingNodes,
		}
	}
	if i.Router == "" && !i.Queue && i.Stats.GetConsumers() == 0 && i.State == meta.Active.String() {
		s.IdleSince = optionalTime(i.DetachedAt)
	}
	if i.Editing && i.State == meta.Active.String() {
		s.State = stateEditing
	}
	s.Warning = selector.Warning(i.Selector)
	if i.DurablePattern != "" {
		s.DurablePattern = i.DurablePattern
		s.Warning = patternWarning(i.Address, i.DurablePattern)
	}
	if after := s.Limits.ExpiresAfter(); s.IdleSince != nil && i.Terminus.GetEndRequested() && after > 0 {
		s.Expires = optionalTime(s.IdleSince.Add(after).UnixMilli())
		s.Warning = joinWarnings(s.Warning, expiryText(&s))
	}
	for _, lowered := range meta.LoweredRequests(i) {
		s.Warning = joinWarnings(s.Warning, lowered.String())
	}
	x := i.Stats
	if x == nil {
		return s
	}
	s.Messages = x.Messages
	s.Bytes = x.Bytes
	s.InFlight = x.InFlight
	s.PinnedBytes = x.PinnedBytes
	s.LastSeq = x.LastSeq
	s.Enqueued = x.Enqueued
	s.Acknowledged = x.Acknowledged
	s.Dropped = x.Dropped
	s.Superseded = x.Superseded
	s.Causes = x.Causes
	s.Recoverable = admin.Amount{Messages: x.Recoverable.GetMessages(), Bytes: x.Recoverable.GetBytes()}
	s.RecoverableLimit = x.RecoverableLimit
	s.Redelivered = x.Redelivered
	s.DroppedFrom = x.DroppedFrom
	s.DroppedThrough = x.DroppedThrough
	s.Unreported = x.Unreported
	s.Seeks = x.Seeks
	s.UnknownGap = x.UnknownGap
	s.DiskLimit = x.DiskLimit
	s.Warning = joinWarnings(s.Warning, model.VolumeWarning("max-bytes", s.Limits.MaxBytes, x.Volume))
	if x.Messages > 0 {
		s.OldestAge = (time.Duration(x.OldestAgeMs) * time.Millisecond).String()
	}
	if i.Queue || i.Shared {
		s.Consumers = x.Consumers
		s.ActiveNodes = x.ActiveNodes
		s.Standby = x.Standby
	}
	if x.SuspendCause != "" {
		s.Overflowing = &admin.OverflowState{Cause: x.SuspendCause, Since: time.UnixMilli(x.SuspendedAt).UTC(), Dropped: x.DroppedWhileSuspended}
	}
	if x.LimitDrops.GetMessages() > 0 {
		s.LimitDrops = &admin.LimitDrops{Messages: x.LimitDrops.Messages, Bytes: x.LimitDrops.Bytes, Since: optionalTime(x.LimitDropsSince)}
	}
	if f := x.Forecast; f != nil {
		s.Forecast = &admin.Forecast{Window: wholeSeconds(f.WindowMs), In: rateView(f.In), Out: rateView(f.Out), Limit: f.Limit}
		if f.Limit != "" {
			s.Forecast.TimeToLimit = wholeSeconds(f.TimeToLimitMs)
		}
	}
	return s
}

// joinWarnings joins two warnings, of which either may be empty.
func joinWarnings(a, b string) string {
	if a == "" || b == "" {
		return a + b
	}
	return a + "; also, " + b
}

func wholeSeconds(ms uint64) string {
	return (time.Duration(ms) * time.Millisecond).Round(time.Second).String()
}

func rateView(r *pb.Rate) admin.Rate {
	return admin.Rate{Messages: math.Round(r.GetMessages()*100) / 100, Bytes: math.Round(r.GetBytes()*100) / 100}
}

// EventView converts an event from a leader on the named node to the form that the admin API reports.
func EventView(e rpc.Event, node string) admin.Event {
	return admin.Event{
		Event: string(e.Kind), Subscription: e.Name, Address: e.Address, ID: e.Sub, Owner: e.Owner, Shard: e.Shard,
		Node: node, Time: time.UnixMilli(e.Time).UTC(),
		Limit: e.Limit, Max: e.Max, Used: e.Used, Overflow: e.Overflow,
		Seq: e.Seq, Messages: e.Messages, Causes: e.Causes, Dropped: e.TotalDropped,
		By: e.By, Reason: e.Reason, RestorableUntil: optionalTime(e.Until),
	}
}
