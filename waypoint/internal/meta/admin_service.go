package meta

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// adminService handles the requests of operators.
type adminService struct {
	*env
	leases            *leaseTable
	quotas            *quotaLedger
	admission         *admission
	lifecycle         *lifecycle
	sweep             *policySweep
	expirer           *expirer
	checker           *linkChecker
	historyReconciler *historyReconciler
}

// create creates a subscription without a link. It also succeeds if the subscription exists with the same address and
// selector. The caller compares the limits.
func (as *adminService) create(q *request, in *pb.CreateSubscriptionRequest) {
	if in.Binds != 0 {
		as.bind(q, in, 0)
		return
	}
	policy, _ := as.machine.Policy()
	c, err := newCreation(policy, in)
	if err != nil {
		q.fail(err)
		return
	}
	as.continueCreate(q, c, in.DryRun, 0)
}

// newCreation validates an operator's request for a subscription, and returns the operation that creates the subscription.
func newCreation(policy *model.Policy, in *pb.CreateSubscriptionRequest) (*pb.MetaCreate, error) {
	i := &pb.Identity{Owner: in.Owner, Name: in.Name, Shared: in.Shared}
	terminus := in.Terminus
	if terminus.GetDurable() == 0 && terminus.GetExpiryPolicy() == "" {
		// The request sets no lifetime, so never expire. With the AMQP defaults, the subscription would expire before its first
		// link could attach.
		terminus = neverExpiring(terminus)
	}
	if in.Name == "" {
		return nil, rpc.Errorf(amqp.ErrCondInvalidField, "the subscription has no name")
	}
	if err := selector.CheckNoExclusion(in.Selector); err != nil {
		return nil, rpc.Errorf(err.Condition, "%s", err.Description)
	}
	if err := checkSubscription(i, in.Address, in.Selector, terminus); err != nil {
		return nil, err
	}
	start, err := checkStart(in.Start)
	if err != nil {
		return nil, err
	}
	c := &pb.MetaCreate{
		Identity: i, Address: in.Address, Selector: in.Selector, Terminus: terminus, OperatorLimits: in.Limits,
		CreatedBy: createdByOperator, Start: start,
	}
	limits, adjusted := resolveCreation(policy, c)
	if len(adjusted) > 0 {
		return nil, errOverCap(adjusted)
	}
	if err := CheckPriority(rpc.Limits(in.Limits), limits, i.Shared); err != nil {
		return nil, err
	}
	return c, nil
}

// continueCreate creates the subscription, or checks that the existing subscription of that name matches the request. It is
// called again after each wait. awaited is the ID of the subscription that the request last waited for, or 0, and is used to
// report a creation that has failed.
func (as *adminService) continueCreate(q *request, c *pb.MetaCreate, dryRun bool, awaited uint64) {
	if q.answered {
		return
	}
	if err := as.lifecycle.startError(awaited); err != nil {
		q.fail(err)
		return
	}
	policy, _ := as.machine.Policy()
	if err := checkStorable(policy, c.Address); err != nil {
		q.fail(err)
		return
	}
	current, replacement := as.machine.find(c.Identity)
	if replacement != nil {
		// Another subscription is being created to replace the name's current holder, so compare the request with that
		// replacement.
		current = replacement
	}
	switch {
	case current == nil:
		if err := as.machine.checkNameIsFree(c.Identity); err != nil {
			q.fail(err)
			return
		}
		retry := func() { as.continueCreate(q, c, dryRun, awaited) }
		strict := rpc.Limits(c.OperatorLimits).MaxBytes != 0 // an explicit max-bytes is granted in full or refused
		if dryRun {
			// A dry run must not call admit, which could purge a deleted subscription to make room.
			if _, ok := as.admission.admitToCaps(q, newSubscription(c), strict, retry); ok {
				q.respond(nil)
			}
		} else if as.admission.admit(q, c, strict, retry) {
			// Call continueCreate again whatever the outcome. If a concurrent request has taken the name, the cases below compare
			// this request with the existing subscription.
			as.lifecycle.create(c, func(out outcome) { as.continueCreate(q, c, dryRun, out.id) })
		}
	case current.Identity.Shared != c.Identity.Shared || current.Identity.Volatile:
		// A volatile (non-durable) subscription ends with its last link, so it cannot stand in for the requested one.
		q.fail(errSharing(current))
	case current.Address != c.Address:
		q.fail(rpc.Errorf(amqp.ErrCondPreconditionFailed, "subscription %q already exists on the address %q",
			current.Name(), current.Address))
	case current.Selector != c.Selector:
		q.fail(rpc.Errorf(amqp.ErrCondPreconditionFailed, "subscription %q already exists with the selector %q",
			current.Name(), current.Selector))
	case c.Start != "" && c.Start != current.Start:
		// The start position applies only at creation. Success would wrongly suggest that the cursor has moved.
		q.fail(rpc.Errorf(amqp.ErrCondPreconditionFailed, "subscription %q already exists; move it with posthouse subscription seek",
			current.Name()))
	case current.State == Creating:
		as.lifecycle.await(current.ID, q, func() { as.continueCreate(q, c, dryRun, current.ID) })
	default:
		q.respond(as.info(current))
	}
}

// resolve returns the subscription that an operator's reference selects. It returns an error if there is no match or several
// matches.
func (as *adminService) resolve(ref *pb.SubscriptionRef) (*Subscription, error) {
	ref = cmp.Or(ref, new(pb.SubscriptionRef))
	if ref.Id != 0 {
		s := as.machine.sub(ref.Id)
		switch {
		case s == nil || s.isHistory():
			// The subscription that holds a history for replay is hidden, so it is reported as missing too.
			return nil, errNotFound(fmt.Sprintf("with ID %d", ref.Id))
		case !hasName(s, ref):
			return nil, rpc.Errorf(amqp.ErrCondPreconditionFailed, "the subscription with ID %d is named %q, not %q",
				ref.Id, s.Name(), ref.Name)
		case !ref.AnyOwner && s.Identity.Owner != ref.Owner && nameKeyOf(s.Identity).owner != ref.Owner:
			return nil, errNotOwner(s)
		}
		return s, nil
	}
	list := as.machine.findByName(ref)
	switch {
	case len(list) == 0 && ref.AnyOwner:
		return nil, errNotFound(fmt.Sprintf("named %q", ref.Name))
	case len(list) == 0 && ref.Owner == model.QueueOwner:
		return nil, rpc.Errorf(amqp.ErrCondNotFound, "there is no queue %q; `posthouse queue ls` lists the queues", ref.Name)
	case len(list) == 0:
		return nil, errNotFound(fmt.Sprintf("named %q with the owner %q", ref.Name, ref.Owner))
	case len(list) > 1:
		return nil, errAmbiguous(ref.Name, "subscriptions", list)
	}
	return list[0], nil
}

// errAmbiguous refuses a name that matches all the subscriptions in list, and tells the caller how to select one.
func errAmbiguous(name, noun string, list []*Subscription) error {
	choices, owners := make([]string, len(list)), map[string]bool{}
	for i, s := range list {
		choices[i] = fmt.Sprintf("owner %q, ID %d", s.Identity.Owner, s.ID)
		owners[s.Identity.Owner] = true
	}
	flags := "--owner or --id (API: owner or id)"
	if len(owners) < len(list) { // An owner has several matches, so --owner may not suffice.
		flags = "--id (API: id)"
	}
	return rpc.Errorf(amqp.ErrCondPreconditionFailed, "%d %s are named %q; select one with %s: %s",
		len(list), noun, name, flags, strings.Join(choices, "; "))
}

// hasName reports whether s has the name in ref. A reference with only an ID matches any name.
func hasName(s *Subscription, ref *pb.SubscriptionRef) bool {
	isQueueAddress := hasQueueName(s.Identity) && (ref.Name == s.queueAddress() || model.CanonicalQueue(ref.Name) == s.queueAddress())
	return (ref.Name == "" && ref.Id != 0) || ref.Name == s.Name() || isQueueAddress
}

// setLimits changes the operator's or the client's limits on a subscription, and responds when the shard has the new limits.
func (as *adminService) setLimits(q *request, in *pb.SetLimitsRequest) {
	s, err := as.resolve(in.Ref)
	if err != nil {
		q.fail(err)
		return
	}
	if s.State.ended() {
		q.fail(rpc.Errorf(amqp.ErrCondResourceDeleted, "subscription %q is being removed", s.Name()))
		return
	}
	if s.Retiring && s.Identity.Bound {
		// The bound queue is retiring: its shard is checking whether the queue is unused, and may already have ended its cursor.
		// If this request raises expires-after, it could succeed and yet fail to save the queue. So wait for the shard's answer.
		as.lifecycle.await(s.ID, q, func() { as.setLimits(q, in) })
		return
	}
	policy, _ := as.machine.Policy()
	next, err := s.limitsRequest().changedBy(in)
	if err != nil {
		q.fail(err)
		return
	}
	wanted, adjusted := next.resolve(policy)
	// adjusted lists the limits that the policy's caps have lowered. Refuse only for limits in this request, because limits that
	// were requested earlier may stay capped.
	adjusted = slices.DeleteFunc(adjusted, func(a model.Adjustment) bool { return !rpc.Limits(in.Limits).IsSet(a.Limit) })
	if len(adjusted) > 0 {
		q.fail(errOverCap(adjusted))
		return
	}
	if asked := rpc.Limits(in.Limits); s.Identity.Volatile && (asked.Overflow == model.OverflowReject || asked.KeepDroppedMS > model.Off) {
		// Refuse the request, because limitsRequest.resolve would silently replace the value.
		q.fail(rpc.Errorf(amqp.ErrCondNotAllowed,
			"%q is not durable, so it can have neither overflow reject nor keep-dropped; subscribe durably", s.Name()))
		return
	}
	err = CheckPriority(next.requested(), wanted, s.Identity.Shared || s.Identity.Queue)
	if err != nil && affectsPriority(rpc.Limits(in.Limits)) {
		q.fail(err)
		return
	}
	limits, ok := as.lifecycle.planLimits(q, s, next, func() { as.setLimits(q, in) })
	if !ok {
		return
	}
	reducedByQuota := limits.MaxBytes < wanted.MaxBytes
	if reducedByQuota && rpc.Limits(in.Limits).MaxBytes != 0 { // an explicit max-bytes is granted in full or refused
		q.fail(errUserBytes(s.payer(), policy.CapsFor(s.payer()), limits.MaxBytes))
		return
	}
	if in.DryRun {
		changed := *s
		changed.OperatorLimits = next.operator
		changed.ClientLimits = next.client
		changed.Limits = limits
		q.respond(as.info(&changed))
		return
	}
	set := &pb.MetaSetLimits{Id: s.ID, OperatorLimits: next.operator.Encode(), ClientLimits: next.client.Encode(), Limits: limits.Encode()}
	as.lifecycle.changeLimits(s, limits, set, func(out outcome) {
		if out.code != codeOK {
			q.fail(rpc.Errorf(amqp.ErrCondResourceDeleted, "subscription %q is being removed", s.Name()))
			return
		}
		as.awaitLimits(q, s.ID)
	})
}

// awaitLimits responds once the subscription is active and its shard has the current limits.
func (as *adminService) awaitLimits(q *request, id uint64) {
	s := as.machine.sub(id)
	// The shard normally has the current limits if ShardLimitsVersion equals LimitsVersion. But after an edit has changed the
	// subscription's address, the limits for the new address are proposed separately, and the two versions stay equal until that
	// proposal is applied. So also wait while a change of limits is in flight.
	_, isChanging := as.lifecycle.changing[id]
	switch {
	case s == nil:
		q.fail(rpc.Errorf(amqp.ErrCondResourceDeleted, "the subscription was removed"))
	case s.State == Active && s.ShardLimitsVersion == s.LimitsVersion && !isChanging:
		q.respond(as.info(s))
	default:
		as.lifecycle.park(id, q, func() { as.awaitLimits(q, id) })
	}
}

// remove removes a subscription or queue.
//
//   - Without in.Now, a queue must be empty, and an active durable subscription stays restorable (Deleted) for the undelete
//     window.
//   - With in.Now, the removal is permanent, and also applies to a subscription that is already Deleted.
func (as *adminService) remove(q *request, in *pb.DeleteSubscriptionRequest) {
	s, err := as.resolve(in.Ref)
	if err != nil && in.Now {
		// A deleted subscription has released its name, so resolve does not find it by name.
		s, _ = as.resolveDeleted(in.Ref)
	}
	switch {
	case s == nil:
		q.fail(err)
	case in.Now && s.State == Deleted:
		as.expirer.purge(s, "purged by an operator", func() { q.respond(nil) })
	case in.Now && hasQueueName(s.Identity):
		// The backlog is lost. The queue leaves a tombstone, a marker that makes routers reject publishes to the address for the
		// undelete window.
		as.lifecycle.commitRemoval(q, s, as.lifecycle.queueRemoval(s, removedOnRequest))
	case in.Now:
		as.lifecycle.commitRemoval(q, s, &pb.MetaRemove{Id: s.ID, Reason: removedByOperator})
	case s.Identity.Bound:
		q.fail(rpc.Errorf(amqp.ErrCondPreconditionFailed, "%q is a bound queue, which cannot be restored; use `posthouse queue rm`", s.Name()))
	case s.Identity.Queue:
		as.lifecycle.removeQueueIfEmpty(q, s)
	default:
		undeleteMs := as.cfg.UndeleteWindow.Milliseconds()
		as.lifecycle.commitRemoval(q, s, &pb.MetaRemove{Id: s.ID, Reason: removedByOperator, UndeleteMs: undeleteMs})
	}
}

// Bounds of one page of a list.
const (
	maxPage      = 500
	maxPageBytes = 1 << 20
	statsBytes   = 1024 // approximate size in bytes of one subscription's stats
)

// list responds with the subscription that in.Ref selects, or, without a reference, with one page of subscriptions.
func (as *adminService) list(q *request, in *pb.ListSubscriptionsRequest) {
	out := &pb.ListSubscriptionsResponse{}
	if in.Ref != nil {
		resolve := as.resolve
		if in.Deleted {
			resolve = as.resolveDeleted
		}
		s, err := resolve(in.Ref)
		if err != nil {
			q.fail(err)
			return
		}
		out.Subscriptions = append(out.Subscriptions, as.info(s))
	} else {
		limit := int(in.Limit)
		if limit <= 0 || limit > maxPage {
			limit = maxPage
		}
		page := as.machine.pageWhere(in.After, limit, func(s *Subscription) bool {
			// Queues belong to $operator rather than to a user, so list a queue under the user whose quota it counts against.
			owned := in.AnyOwner || s.Identity.Owner == in.Owner || (in.WithQueues && s.payer() == in.Owner)
			return owned && (s.State == Deleted) == in.Deleted && s.isHistory() == in.Retentions
		})
		if len(page) == limit {
			out.Next = page[limit-1].ID
		}
		for i, bytes := 0, 0; i < len(page); i++ {
			s := page[i]
			if bytes > maxPageBytes {
				// The page ends early. The next page starts after the last subscription that fit.
				out.Next = page[i-1].ID
				break
			}
			info := as.info(s)
			out.Subscriptions = append(out.Subscriptions, info)
			bytes += statsBytes + proto.Size(info)
		}
	}
	if !in.Stats || len(out.Subscriptions) == 0 {
		q.respond(out)
		return
	}
	// The calls to the shards block, so they must not run on the controller's event loop.
	as.loop.Go(func() {
		as.addStats(out.Subscriptions, in.UnreachableShards)
		as.loop.Post(func() { q.respond(out) })
	})
}

// addStats fills in the cursor statistics, with one concurrent call per shard. unreachable holds the error of each shard that
// could not be reached for an earlier page.
func (as *adminService) addStats(list []*pb.SubscriptionInfo, unreachable map[uint32]string) {
	byShard := map[uint32][]uint64{}
	for _, i := range list {
		byShard[i.Shard] = append(byShard[i.Shard], i.Id)
	}
	var wg sync.WaitGroup
	for shard, ids := range byShard {
		wg.Go(func() {
			var stats map[uint64]*pb.CursorStats
			var err error
			if reason, failedBefore := unreachable[shard]; failedBefore {
				// Do not call the shard again. That could add statsTimeout to every page, while other list requests wait in line.
				err = errors.New(reason)
			} else {
				stats, err = as.cursorStats(shard, ids)
			}
			for _, i := range list {
				switch {
				case i.Shard != shard:
					// The goroutine for the other shard fills in this entry.
				case err != nil:
					i.StatsError = err.Error()
					i.ShardUnreachable = true
				case stats[i.Id] == nil:
					i.StatsError = "the shard has no cursor for this subscription"
				default:
					i.Stats = stats[i.Id]
					i.Router = stats[i.Id].Router // prefer the shard's value, because it learns of a link's end before meta
				}
			}
		})
	}
	wg.Wait()
}

func (as *adminService) info(s *Subscription) *pb.SubscriptionInfo {
	timeline := as.cfg.Group.Timeline()
	deletion := s.Deletion.wall(timeline)
	policy, _ := as.machine.Policy()
	i := &pb.SubscriptionInfo{
		Id: s.ID, Name: s.Name(), Owner: s.Identity.Owner, ContainerId: s.Identity.ContainerId, LinkName: s.Identity.LinkName,
		Address: s.Address, Selector: s.Selector,
		Namespace: policy.Namespace(s.Address), Shard: as.machine.Shard(s.Address),
		State: s.State.String(), Reason: s.Reason, Terminus: s.Terminus,
		Limits: s.Limits.Encode(), RequestedLimits: s.requested().Encode(), LimitsApplied: s.ShardLimitsVersion == s.LimitsVersion,
		Generation: s.Gen, DetachedAt: timeline.Wall(s.unlinkedSince()),
		CreatedAt: timeline.Wall(s.CreatedAt), CreatedBy: s.CreatedBy, Loss: s.loss().Proto(), AckedLoss: s.AckedLoss.Proto(),
		Queue: s.Identity.Queue, QueueDisabled: s.isRetiring() && !as.machine.allowsQueue(s),
		DeletedAt: deletion.At, DeletedUntil: deletion.Until, AutoCreated: s.autoCreated(),
		Shared: s.Identity.Shared, Volatile: s.Identity.Volatile, Creator: s.Creator,
		OperatorLimits: s.OperatorLimits.Encode(), ClientLimits: s.ClientLimits.Encode(),
		DurablePattern: as.machine.durablePatternOver(s), BindingVersion: s.Revision.GetVersion(), Editing: s.Pending != nil,
		Bound: s.Identity.Bound, Claim: s.Identity.Claim, ExpiresOnlyIfEmpty: s.expiresOnlyIfEmpty(policy),
		IdleNamesakes: as.machine.idleNamesakesOf(s),
	}
	if s.DetachedAt == 0 && !s.State.ended() {
		i.Router = s.LinkRouter.Router
	}
	return i
}

// resolveDeleted returns the deleted subscription that an operator's reference selects. If several match, it returns the most
// recently deleted, unless they have different owners, which is an error.
func (as *adminService) resolveDeleted(ref *pb.SubscriptionRef) (*Subscription, error) {
	ref = cmp.Or(ref, new(pb.SubscriptionRef))
	var found []*Subscription
	for _, s := range as.machine.deletedSubs() {
		idMatches := ref.Id == s.ID || ref.Id == 0
		ownerMatches := ref.AnyOwner || ref.Owner == s.Identity.Owner
		if idMatches && hasName(s, ref) && ownerMatches {
			found = append(found, s)
		}
	}
	hasOtherOwner := func(s *Subscription) bool { return s.Identity.Owner != found[0].Identity.Owner }
	switch {
	case slices.ContainsFunc(found, hasOtherOwner):
		return nil, errAmbiguous(ref.Name, "deleted subscriptions", found)
	case len(found) > 0:
		return found[len(found)-1], nil
	case ref.Id != 0:
		return nil, rpc.Errorf(amqp.ErrCondNotFound, "no deleted subscription %q with ID %d can be restored", ref.Name, ref.Id)
	}
	return nil, rpc.Errorf(amqp.ErrCondNotFound, "no deleted subscription %q can be restored", ref.Name)
}

// undelete restores a deleted subscription, and responds when its shard has restored the cursor's limits.
func (as *adminService) undelete(q *request, in *pb.UndeleteRequest) {
	if s := as.machine.sub(in.Ref.GetId()); s != nil && s.State == Active {
		as.awaitLimits(q, s.ID) // a retry of a request that has succeeded
		return
	}
	s, err := as.resolveDeleted(in.Ref)
	if err != nil {
		q.fail(err)
		return
	}
	identity := s.Identity
	if in.As != "" {
		identity = &pb.Identity{Owner: s.Identity.Owner, Name: in.As, Shared: s.Identity.Shared}
	}
	if err := checkSubscription(identity, s.Address, "", nil); err != nil {
		q.fail(err)
		return
	}
	// Check that the restored subscription fits into the user's caps without a reduction of its max-bytes. The cluster's bounds
	// need no check, because they already count deleted subscriptions.
	restored := &Subscription{Identity: s.Identity, Limits: s.Limits}
	if _, ok := as.admission.admitToCaps(q, restored, true, func() { as.undelete(q, in) }); !ok {
		return
	}
	release := as.quotas.reserve(s.payer(), liveUsage(false, s.Limits.MaxBytes))
	as.proposer.add(&pb.MetaUndelete{Id: s.ID, Identity: identity}, func(out outcome) {
		release()
		switch out.code {
		case codeOK:
			as.log.Info("restored a deleted subscription", "subscription", displayName(identity), "id", s.ID, "address", s.Address)
			as.awaitLimits(q, s.ID)
			as.lifecycle.advance(s.ID)
		case codeNameTaken:
			q.fail(rpc.Errorf(amqp.ErrCondPreconditionFailed,
				"another subscription is now named %q; restore this one under another name with --as (API: as)",
				displayName(identity)))
		default:
			q.fail(rpc.Errorf(amqp.ErrCondNotFound, "subscription %q has been purged", s.Name()))
		}
	})
}
