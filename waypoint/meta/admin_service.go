package meta

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// adminService handles the requests of operators.
type adminService struct {
	*env
	leases    *leaseTable
	quotas    *quotaLedger
	lifecycle *lifecycle
	sweep     *policySweep
	expirer   *expirer
}

// createSubscription makes a subscription without a link, for an operator. To ask again for one that is there, at the same
// address, is a success.
func (as *adminService) create(q *request, in *CreateRequest) {
	i := &pb.Identity{Owner: in.Owner, Name: in.Name}
	terminus := in.Terminus
	if terminus.GetDurable() == 0 && terminus.GetExpiryPolicy() == "" {
		terminus = neverExpiring(terminus)
	}
	if in.Name == "" {
		q.fail(refusal(amqp.ErrCondInvalidField, "the subscription has no name"))
		return
	}
	if err := checkSubscription(i, in.Address, in.Selector, terminus); err != nil {
		q.fail(err)
		return
	}
	policy, _ := as.machine.Policy()
	if err := checkStorable(policy, in.Address); err != nil {
		q.fail(err)
		return
	}
	limits, adjusted := policy.Resolve(in.Address, in.Limits)
	if len(adjusted) > 0 {
		q.fail(errOverCap(adjusted))
		return
	}
	c := &pb.MetaCreate{Identity: i, Address: in.Address, Selector: in.Selector, Terminus: terminus, OperatorLimits: in.Limits.Encode(), Limits: limits.Encode(), CreatedBy: "operator"}
	as.continueCreate(q, c, 0)
}

func (as *adminService) continueCreate(q *request, c *pb.MetaCreate, awaits uint64) {
	if q.answered {
		return
	}
	if err := as.lifecycle.startError(awaits); err != nil {
		q.fail(err)
		return
	}
	has, coming := as.machine.find(c.Identity)
	if coming != nil {
		has = coming
	}
	switch {
	case has == nil:
		again := func() { as.continueCreate(q, c, awaits) }
		if as.quotas.admitToCluster(q, again) && as.quotas.admitSelector(q, c) && as.quotas.admitNew(q, c, limitsOf(c.OperatorLimits).MaxBytes != 0, again) {
			as.lifecycle.create(c, func(out outcome) { as.continueCreate(q, c, out.id) })
		}
	case has.Identity.Owner != c.Identity.Owner:
		q.fail(errNotOwner(has))
	case has.Address != c.Address:
		q.fail(refusal(amqp.ErrCondPreconditionFailed, "the subscription %q is on the address %q already", has.Name(), has.Address))
	case has.Selector != c.Selector:
		q.fail(refusal(amqp.ErrCondPreconditionFailed, "the subscription %q has the selector %q already", has.Name(), has.Selector))
	case has.State == Creating:
		as.lifecycle.park(has.ID, q, func() { as.continueCreate(q, c, has.ID) })
		as.lifecycle.ensureTask(has.ID)
	default:
		q.respond(as.info(has))
	}
}

// resolve finds whom an operator means.
func (as *adminService) resolve(ref Ref) (*Subscription, error) {
	if ref.ID != 0 {
		s := as.machine.sub(ref.ID)
		switch {
		case s == nil:
			return nil, errNotFound(fmt.Sprintf("with the id %d", ref.ID))
		case !ref.AnyOwner && s.Identity.Owner != ref.Owner:
			return nil, errNotOwner(s)
		}
		return s, nil
	}
	list := as.machine.findByName(ref.Name)
	if len(list) == 0 {
		return nil, errNotFound(fmt.Sprintf("called %q", ref.Name))
	}
	if !ref.AnyOwner {
		mine := slices.DeleteFunc(slices.Clone(list), func(s *Subscription) bool { return s.Identity.Owner != ref.Owner })
		if len(mine) == 0 {
			return nil, errNotOwner(list[0])
		}
		list = mine
	}
	if len(list) > 1 {
		ids := make([]uint64, len(list))
		for i, s := range list {
			ids[i] = s.ID
		}
		return nil, refusal(amqp.ErrCondPreconditionFailed, "%d subscriptions are called %q; name one by its id: %v", len(list), ref.Name, ids)
	}
	return list[0], nil
}

// changeLimits is answered when the shard has them.
func (as *adminService) setLimits(q *request, in *SetRequest) {
	s, err := as.resolve(in.Ref)
	if err != nil {
		q.fail(err)
		return
	}
	if s.State.ended() {
		q.fail(refusal(amqp.ErrCondResourceDeleted, "the subscription %q is being removed", s.Name()))
		return
	}
	policy, _ := as.machine.Policy()
	operator := in.Limits
	if !in.Reset {
		operator = in.Limits.Or(s.OperatorLimits)
	}
	wanted, adjusted := resolveFor(policy, s.Address, operator.Or(s.ClientLimits), s.policyQueue())
	// What was adjusted before stays adjusted; what is asked for now must be allowed.
	adjusted = slices.DeleteFunc(adjusted, func(a model.Adjustment) bool { return !in.Limits.IsSet(a.Limit) })
	if len(adjusted) > 0 {
		q.fail(errOverCap(adjusted))
		return
	}
	limits, ok := as.lifecycle.planLimits(q, s, wanted, func() { as.setLimits(q, in) })
	if !ok {
		return
	}
	if limits.MaxBytes < wanted.MaxBytes && in.Limits.MaxBytes != 0 {
		q.fail(as.quotas.errUserBytes(s.Identity.Owner, policy.CapsFor(s.Identity.Owner), limits.MaxBytes))
		return
	}
	if in.DryRun {
		info := as.info(s)
		info.Limits = limits
		q.respond(info)
		return
	}
	as.lifecycle.changeLimits(s, limits, &pb.MetaSetLimits{Id: s.ID, OperatorLimits: operator.Encode(), ClientLimits: s.ClientLimits.Encode(), Limits: limits.Encode()}, func(out outcome) {
		if out.code != codeOK {
			q.fail(refusal(amqp.ErrCondResourceDeleted, "the subscription %q is being removed", s.Name()))
			return
		}
		as.awaitLimits(q, s.ID)
	})
}

func (as *adminService) awaitLimits(q *request, id uint64) {
	s := as.machine.sub(id)
	switch {
	case s == nil:
		q.fail(refusal(amqp.ErrCondResourceDeleted, "the subscription was removed"))
	case s.State == Active && s.ShardLimitsVersion == s.LimitsVersion:
		q.respond(as.info(s))
	default:
		as.lifecycle.park(id, q, func() { as.awaitLimits(q, id) })
	}
}

func (as *adminService) remove(q *request, in *DropRequest) {
	if in.Now {
		as.removeNow(q, in)
		return
	}
	s, err := as.resolve(in.Ref)
	if err != nil {
		q.fail(err)
		return
	}
	if s.Identity.Queue {
		as.lifecycle.removeQueueIfEmpty(q, s)
		return
	}
	as.lifecycle.commitRemoval(q, s, &pb.MetaRemove{Id: s.ID, Reason: removedByOperator, UndeleteMs: as.cfg.UndeleteWindow.Milliseconds()})
}

// Bounds of one page.
const (
	maxPage      = 500
	maxPageBytes = 1 << 20
	statsBytes   = 1024 // what is added to one of them, about
	statsTimeout = 3 * time.Second
)

func jsonSize(i Info) int {
	b, _ := json.Marshal(i)
	return len(b)
}

func (as *adminService) list(q *request, in *ListRequest) {
	out := ListResponse{Subscriptions: []Info{}}
	if in.Ref != nil {
		resolve := as.resolve
		if in.Deleted {
			resolve = as.resolveDeleted
		}
		s, err := resolve(*in.Ref)
		if err != nil {
			q.fail(err)
			return
		}
		out.Subscriptions = append(out.Subscriptions, as.info(s))
	} else {
		limit := in.Limit
		if limit <= 0 || limit > maxPage {
			limit = maxPage
		}
		page := as.machine.listSubscriptions(in.After, limit)
		if len(page) == limit {
			out.Next = page[limit-1].ID
		}
		for i, bytes := 0, 0; i < len(page); i++ {
			s := &page[i]
			if bytes > maxPageBytes {
				out.Next = page[i-1].ID
				break
			}
			if (in.AnyOwner || s.Identity.Owner == in.Owner) && (s.State == Deleted) == in.Deleted {
				info := as.info(s)
				out.Subscriptions = append(out.Subscriptions, info)
				bytes += statsBytes + jsonSize(info) // what is escaped takes up to six times as much
			}
		}
	}
	if !in.Stats || len(out.Subscriptions) == 0 {
		q.respond(out)
		return
	}
	as.loop.Go(func() {
		addStats(as.loop.Context(), as.cfg.Shards, out.Subscriptions)
		as.loop.Post(func() { q.respond(out) })
	})
}

// addStats asks each shard once, all at the same time.
func addStats(ctx context.Context, shards Shards, list []Info) {
	ctx, cancel := context.WithTimeout(ctx, statsTimeout)
	defer cancel()
	by := map[uint32][]uint64{}
	for _, i := range list {
		by[i.Shard] = append(by[i.Shard], i.ID)
	}
	type answer struct {
		shard uint32
		stats []rpc.CursorStats
		err   error
	}
	answers := make(chan answer, len(by))
	for shard, ids := range by {
		go func() {
			stats, err := shards.Stats(ctx, shard, ids)
			answers <- answer{shard, stats, err}
		}()
	}
	got, failed := map[uint64]*rpc.CursorStats{}, map[uint32]error{}
	for range by {
		a := <-answers
		failed[a.shard] = a.err
		for i := range a.stats {
			got[a.stats[i].Sub] = &a.stats[i]
		}
	}
	for i := range list {
		if list[i].Stats = got[list[i].ID]; list[i].Stats != nil {
			// meta hears of a link's end a little later.
			list[i].Router = list[i].Stats.Router
		} else {
			list[i].StatsError = "the shard has no cursor of it"
			if err := failed[list[i].Shard]; err != nil {
				list[i].StatsError, list[i].ShardLost = err.Error(), true
			}
		}
	}
}

func (as *adminService) info(s *Subscription) Info {
	timeline := as.cfg.Group.Timeline()
	deletion := s.Deletion.wall(timeline)
	i := Info{
		ID: s.ID, Name: s.Name(), Owner: s.Identity.Owner, ContainerID: s.Identity.ContainerId, LinkName: s.Identity.LinkName,
		Address: s.Address, Selector: s.Selector, Shard: as.machine.shard(s.Address), State: s.State.String(), Reason: s.Reason, Terminus: s.Terminus,
		Limits: s.Limits, Asked: s.requested(), LimitsAt: s.ShardLimitsVersion == s.LimitsVersion, Generation: s.Gen, Left: timeline.Wall(s.unlinkedSince()),
		Created: timeline.Wall(s.CreatedAt), CreatedBy: s.CreatedBy, Missed: s.loss(), Heard: s.AckedLoss, Kept: s.Identity.Queue, Unkept: s.isRetiring() && !as.machine.allowsQueue(s),
		Deleted: deletion.At, DeletedUntil: deletion.Until, AutoCreated: s.autoCreated(),
	}
	if s.DetachedAt == 0 && !s.State.ended() {
		i.Router = s.LinkRouter.Router
	}
	return i
}

func (as *adminService) status() Status {
	st := Status{Term: as.loop.Term(), Epoch: as.machine.Epoch(), Captures: as.machine.interestCount(), Subscriptions: map[string]int{}, Waiting: as.leases.waiterCount()}
	st.IsolatedMessages, st.IsolatedReports = as.machine.lossTotals()
	for state, n := range as.machine.countByState() {
		st.Subscriptions[state.String()] = n
	}
	st.Routers = as.leases.routerStatus()
	return st
}

// resolveDeleted finds which deleted subscription an operator means: of several that were called so, the last.
func (as *adminService) resolveDeleted(ref Ref) (*Subscription, error) {
	var found *Subscription
	for _, s := range as.machine.deletedSubs() {
		if (ref.ID == s.ID || ref.ID == 0 && ref.Name == s.Name()) && (ref.AnyOwner || ref.Owner == s.Identity.Owner) {
			found = s
		}
	}
	if found == nil {
		return nil, refusal(amqp.ErrCondNotFound, "no subscription %q was deleted that could come back", cmp.Or(ref.Name, "with that id"))
	}
	return found, nil
}

// undelete is answered when the subscription is as it was before it was deleted.
func (as *adminService) undelete(q *request, in *UndeleteRequest) {
	s, err := as.resolveDeleted(in.Ref)
	if err != nil {
		q.fail(err)
		return
	}
	identity := s.Identity
	if in.As != "" {
		identity = &pb.Identity{Owner: s.Identity.Owner, Name: in.As}
	}
	if len(in.As) > maxNameBytes {
		q.fail(refusal(amqp.ErrCondInvalidField, "the name has %d bytes; %d are allowed", len(in.As), maxNameBytes))
		return
	}
	if !as.quotas.admitNew(q, &pb.MetaCreate{Identity: s.Identity, Limits: s.Limits.Encode()}, true, func() { as.undelete(q, in) }) {
		return
	}
	over := as.quotas.reserve(s.Identity.Owner, 1, s.Limits.MaxBytes)
	as.proposer.add(&pb.MetaUndelete{Id: s.ID, Identity: identity}, func(out outcome) {
		defer over()
		switch out.code {
		case codeOK:
			as.log.Info("a deleted subscription is back", "subscription", displayName(identity), "id", s.ID, "address", s.Address)
			as.awaitLimits(q, s.ID)
			as.lifecycle.advance(s.ID)
		case codeNameTaken:
			q.fail(refusal(amqp.ErrCondPreconditionFailed, "there is another subscription %q by now: this one can come back under another name", displayName(identity)))
		default:
			q.fail(refusal(amqp.ErrCondNotFound, "the subscription %q is gone for good", s.Name()))
		}
	})
}

// dropNow ends a subscription for good, also one that could come back.
func (as *adminService) removeNow(q *request, in *DropRequest) {
	s, err := as.resolve(in.Ref)
	if err != nil {
		deleted, none := as.resolveDeleted(in.Ref)
		if none != nil {
			q.fail(err)
			return
		}
		s = deleted
	}
	if s.State == Deleted {
		as.expirer.purge(s, "an operator has ended its time to come back", func() { q.respond(nil) })
		return
	}
	as.lifecycle.commitRemoval(q, s, &pb.MetaRemove{Id: s.ID, Reason: removedByOperator})
}
