package operations

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// OwnerView offers the operations of Admin that any user may call, even without a role such as monitor or operator. A user's own
// subscriptions, and the queues that the user may receive from, are "visible". The user can read the visible subscriptions, and
// redeliver their dropped messages. The user can also seek in its own subscriptions and change their limits, and read and requeue
// its own dead letters (owner_dead_letters.go). A request for any other subscription gets the same refusal whether or not the
// subscription exists. The caller must audit every write.
type OwnerView struct {
	admin *Admin
	user  *auth.Permissions
}

// OwnedBy returns the view of a user.
func (a *Admin) OwnedBy(user *auth.Permissions) OwnerView { return OwnerView{a, user} }

// visible reports whether the user may see a subscription or queue with the given owner and address.
func (v OwnerView) visible(owner, address string) bool {
	if owner == admin.QueueOwner {
		return v.user.Check(auth.Receive, address) == nil
	}
	return owner == v.user.User
}

// owners returns the owners of the visible subscriptions. The user comes first, so that the user's subscription takes precedence
// over a queue of the same name.
func (v OwnerView) owners() []string { return []string{v.user.User, admin.QueueOwner} }

// resolve finds the visible subscription that ref names. The returned reference includes the ID, and so can never select another
// subscription.
func (v OwnerView) resolve(ctx context.Context, ref admin.SubscriptionRef) (admin.SubscriptionRef, error) {
	ctx, cancel := v.admin.readContext(ctx)
	defer cancel()
	for _, owner := range v.owners() {
		if ref.Owner != "" && ref.Owner != owner {
			continue
		}
		s, err := v.admin.findOne(ctx, &pb.ListSubscriptionsRequest{Ref: &pb.SubscriptionRef{Id: ref.ID, Name: ref.Name, Owner: owner}})
		v.admin.translate(ctx, &err)
		// Meta reports a conflict in two cases. If ref has no ID, several subscriptions have the name, and the user gets the
		// error in order to choose one. If ref has an ID, the subscription with that ID has another name. Hide this second error,
		// because it quotes the real name of what may be another user's subscription.
		ambiguous := ref.ID == 0 && errors.Is(err, admin.ErrConflict)
		// A queue with bindings to exchanges is visible to the users who may consume from it, even if another user is the owner.
		consumesBound := s.Bound && v.visible(admin.QueueOwner, model.QueueAddress(s.Name)) && v.visible(admin.QueueOwner, s.Address)
		switch {
		case err == nil && (v.visible(s.Owner, s.Address) || consumesBound):
			return admin.SubscriptionRef{Name: s.Name, Owner: s.Owner, ID: s.ID}, nil
		case ambiguous, errors.Is(err, admin.ErrUnavailable):
			return ref, err
		}
	}
	return ref, admin.Errorf(admin.ErrForbidden, "user %q has no subscription %.200q, and no such queue to receive from", v.user.User, ref.Name)
}

// Subscriptions lists a page of the visible subscriptions, ordered by ID. req.Deleted selects the deleted subscriptions. The list
// is paged, because any user could otherwise exhaust a node's memory.
func (v OwnerView) Subscriptions(ctx context.Context, req admin.ListSubscriptionsRequest) (_ []admin.Subscription, err error) {
	defer v.admin.translate(ctx, &err)
	ctx, cancel := v.admin.readContext(ctx)
	defer cancel()
	var infos []*pb.SubscriptionInfo
	// List the user's subscriptions and then the queues with the same request. listPage records the unreachable shards in the
	// request, so the second listing does not wait for those shards again.
	list := &pb.ListSubscriptionsRequest{Stats: true, Deleted: req.Deleted}
	for _, owner := range v.owners() {
		list.Owner = owner
		list.After = req.After
		first, err := v.firstVisible(ctx, list)
		if err != nil {
			return nil, err
		}
		infos = append(infos, first...)
	}
	slices.SortFunc(infos, func(a, b *pb.SubscriptionInfo) int { return cmp.Compare(a.Id, b.Id) })
	page := []admin.Subscription{}
	problems := v.admin.brokerProblems(ctx, usesBacklog)
	for _, info := range infos[:min(len(infos), admin.OwnerPageSize)] {
		s := subscriptionView(info)
		problems.explain(&s)
		page = append(page, v.redact(s))
	}
	return page, nil
}

// firstVisible collects visible subscriptions until there are enough for a page. It modifies req.
func (v OwnerView) firstVisible(ctx context.Context, req *pb.ListSubscriptionsRequest) (infos []*pb.SubscriptionInfo, err error) {
	for {
		page, err := v.admin.listPage(ctx, req)
		if err != nil {
			return nil, err
		}
		for _, info := range page.Subscriptions {
			if v.visible(info.Owner, info.Address) {
				infos = append(infos, info)
			}
		}
		if page.Next == 0 || len(infos) >= admin.OwnerPageSize {
			return infos, nil
		}
		req.After = page.Next
	}
}

// redact removes what a subscription reveals about external brokers and other users.
func (v OwnerView) redact(s admin.Subscription) admin.Subscription {
	if s.Creator != v.user.User {
		s.Creator = ""
	}
	if s.Queue && !v.visible(s.Owner, s.Address) {
		s.BlockedReasons = nil // in a shared dead-letter queue, they can describe other users' messages
	}
	for i, r := range s.BlockedReasons {
		if r.Reason == admin.ReasonBroker {
			s.BlockedReasons[i] = admin.BlockedReason{Reason: r.Reason, Text: "a broker rule does not move messages: ask an operator"}
		}
	}
	return s
}

// Search searches the visible subscriptions.
func (v OwnerView) Search(ctx context.Context, req admin.SearchRequest) (admin.SearchResult, error) {
	return v.admin.search(ctx, req, v.visible)
}

// Subscription returns one visible subscription, or one of the user's dead-letter queues.
func (v OwnerView) Subscription(ctx context.Context, ref admin.SubscriptionRef) (s admin.Subscription, err error) {
	if ref, err = v.resolveReadable(ctx, ref); err != nil {
		return s, err
	}
	s, err = v.admin.Subscription(ctx, ref)
	return v.redact(s), err
}

// Diagnose explains why no messages flow to a visible subscription. It describes the attached client, unless that client belongs
// to another user.
func (v OwnerView) Diagnose(ctx context.Context, ref admin.SubscriptionRef) (admin.Diagnosis, error) {
	ref, err := v.resolve(ctx, ref)
	if err != nil {
		return admin.Diagnosis{}, err
	}
	s, err := v.admin.Subscription(ctx, ref)
	if err != nil {
		return admin.Diagnosis{}, err
	}
	s = v.redact(s)
	explainRefusals(&s, v.refusals(ctx, s.Address))
	d := admin.Diagnosis{Name: s.Name, Reasons: s.BlockedReasons}
	if s.AttachedNode != "" {
		if client := v.admin.nodes.Subscriber(ctx, &s); client != nil && client.User == v.user.User {
			d.Client = client
		}
	}
	d.Text = diagnosisText(&s, d.Client)
	return d, nil
}

// refusals reports the publishes that were refused at the addresses that source matches. The user sees only the addresses that
// the user may receive from.
//
// For another user's publishes, the report has just the address, the count and the last time. The error text is withheld, because
// it can quote the message or name another subscription.
func (v OwnerView) refusals(ctx context.Context, source string) (visible []admin.Refusal) {
	for _, r := range v.admin.nodes.Refusals(ctx, source) {
		if r.User != v.user.User {
			r = admin.Refusal{Address: r.Address, Messages: r.Messages, Last: r.Last}
		}
		if v.user.Check(auth.Receive, r.Address) == nil {
			visible = append(visible, r)
		}
	}
	return visible
}

// BacklogHistory returns the recent sizes of a visible backlog.
func (v OwnerView) BacklogHistory(ctx context.Context, ref admin.SubscriptionRef) (_ []admin.BacklogSample, err error) {
	if ref, err = v.resolve(ctx, ref); err != nil {
		return nil, err
	}
	return v.admin.BacklogHistory(ctx, ref)
}

// Peek returns a page of a visible backlog, which needs the receive permission on its address, or of the user's own dead letters.
func (v OwnerView) Peek(ctx context.Context, req admin.PeekRequest) (page admin.Messages, err error) {
	if req.SubscriptionRef, err = v.resolveReadable(ctx, req.SubscriptionRef); err != nil {
		return page, err
	}
	return v.admin.Peek(ctx, v.user, req)
}

// Export is like Peek, but returns encoded messages.
func (v OwnerView) Export(ctx context.Context, req admin.ExportRequest) (page admin.ExportPage, err error) {
	if req.SubscriptionRef, err = v.resolveReadable(ctx, req.SubscriptionRef); err != nil {
		return page, err
	}
	return v.admin.Export(ctx, v.user, req)
}

// Drops lists the drops of a visible subscription.
func (v OwnerView) Drops(ctx context.Context, req admin.DropsRequest) (drops admin.Drops, err error) {
	if req.SubscriptionRef, err = v.resolve(ctx, req.SubscriptionRef); err != nil {
		return drops, err
	}
	return v.admin.Drops(ctx, v.user, req)
}

// Redeliver redelivers a page of a visible subscription's dropped messages.
func (v OwnerView) Redeliver(ctx context.Context, req admin.RedeliverRequest) (page admin.RedeliverPage, err error) {
	if req.SubscriptionRef, err = v.resolve(ctx, req.SubscriptionRef); err != nil {
		return page, err
	}
	return v.admin.Redeliver(ctx, v.user, req)
}

// findOwn returns a subscription that the user may change. That excludes queues, because other users may consume from them.
//
// The user needs the receive permission, as a link that requests limits or a start position does. Having it now is enough even for
// a seek into an older history, because the user has then been allowed to receive since those messages were published (G13).
func (v OwnerView) findOwn(ctx context.Context, ref admin.SubscriptionRef) (s admin.Subscription, err error) {
	defer v.admin.translate(ctx, &err)
	if ref, err = v.resolve(ctx, ref); err != nil {
		return s, err
	}
	if s, err = v.admin.find(ctx, metaRef(ref)); err != nil {
		return s, err
	}
	if s.Queue || s.Bound {
		return s, admin.Errorf(admin.ErrForbidden, "%q is a queue, which other users may share", s.Name)
	}
	return s, v.admin.checkReadable(ctx, v.user, &s)
}

func pinnedRef(s *admin.Subscription) admin.SubscriptionRef {
	return admin.SubscriptionRef{Name: s.Name, Owner: s.Owner, ID: s.ID}
}

// Seek moves one of the user's subscriptions, unless an operator has paused it in order to keep its backlog as it is.
func (v OwnerView) Seek(ctx context.Context, req admin.SeekRequest) (admin.SeekResult, error) {
	s, err := v.findOwn(ctx, req.SubscriptionRef)
	if err != nil {
		return admin.SeekResult{}, err
	}
	if isPaused(&s) {
		return admin.SeekResult{}, admin.Errorf(admin.ErrConflict, "an operator has paused %q; ask one to resume it, or to seek", s.Name)
	}
	req.SubscriptionRef = pinnedRef(&s)
	return v.admin.Seek(ctx, req)
}

// limitsChange converts a request into a change of the client's limits. As the operator's limits, the values would override the
// subscriber's later requests, become part of the manifest, and replace what an operator has set.
func (v OwnerView) limitsChange(ctx context.Context, req admin.SetLimitsRequest) (*pb.SetLimitsRequest, error) {
	s, err := v.findOwn(ctx, req.SubscriptionRef)
	req.SubscriptionRef = pinnedRef(&s)
	change := limitsChange(req)
	change.AsClient = true
	return change, err
}

// SetLimits changes those limits of one of the user's subscriptions that no operator has set.
func (v OwnerView) SetLimits(ctx context.Context, req admin.SetLimitsRequest) (s admin.Subscription, err error) {
	change, err := v.limitsChange(ctx, req)
	if err == nil {
		s, err = v.admin.setLimits(ctx, change)
	}
	return v.redact(s), err
}

// PreviewLimits reports what SetLimits would do.
func (v OwnerView) PreviewLimits(ctx context.Context, req admin.SetLimitsRequest) (admin.LimitsPreview, error) {
	change, err := v.limitsChange(ctx, req)
	if err != nil {
		return admin.LimitsPreview{}, err
	}
	return v.admin.previewLimits(ctx, change)
}
