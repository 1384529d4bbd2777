package meta

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// CheckEdit returns an *rpc.Error if the address, selector or sharing of s may not be edited as the request asks. The parameter
// operator holds the limits that the operator has set on s, or is about to set.
func CheckEdit(policy *model.Policy, s *pb.SubscriptionInfo, operator model.Limits, in *pb.EditSubscriptionRequest) error {
	refuse := func(format string, args ...any) error {
		return rpc.Errorf(amqp.ErrCondPreconditionFailed, format, args...)
	}
	switch {
	case s.Queue:
		return refuse("%q is a queue, which is shared and has one address; create a shared subscription instead", s.Name)
	case s.Volatile:
		return refuse("subscription %q is not durable; change its consumers instead", s.Name)
	case s.Bound && in.Owner != "":
		return refuse("owner: %q is a queue, which every user with the receive permission may consume", s.Name)
	case s.Shared && !in.Shared:
		return refuse("shared: %q cannot become exclusive again; for one consumer at a time, set max-active-consumers to 1", s.Name)
	case in.Shared && !s.Shared && s.LinkName != "":
		return refuse("shared: only the container-id (client ID) %q can attach to %q; first give it a name with "+
			"`posthouse subscription rm` and `posthouse subscription undelete --as NAME`", s.ContainerId, s.Name)
	}
	identity := &pb.Identity{Name: s.Name}
	if s.LinkName != "" {
		identity = &pb.Identity{LinkName: s.LinkName}
	}
	if err := checkSubscription(identity, in.Address, in.Selector, nil); err != nil {
		return err
	}
	if err := checkStorable(policy, in.Address); err != nil {
		return err
	}
	edited := limitsRequestOf(s).withOperator(operator)
	var addedBindings []string
	for element := range model.Elements(in.Address) {
		// A bound queue (s.Bound) is a queue that a client has bound to an exchange. Its address is a list of bindings, which are
		// the addresses whose messages the queue receives. Check only the bindings that this edit adds, because removing a
		// binding must always be possible. IsUnbound skips the placeholder that stands for an empty list.
		isNew := !model.IsUnbound(element) && !model.AnyElement(s.Address, func(old string) bool { return old == element })
		if !s.Bound || !isNew {
			continue
		}
		if err := checkBindings(policy, element); err != nil {
			return err
		}
		addedBindings = append(addedBindings, element)
	}
	if len(addedBindings) > 0 {
		rejectsWith := func(bindings string) bool {
			return edited.at(bindings).limits(policy).Overflow == model.OverflowReject
		}
		// The overflow mode, which says what a full queue does, depends on the policy for the queue's bindings. Refuse a binding
		// that would make a full queue drop messages when its users expect it to reject publishes. They expect that in three
		// cases:
		//
		//   - The queue rejects today. This counts even if no binding is left, because the queue may still hold messages.
		//   - The new bindings alone would reject. This makes the result independent of the order of binding.
		//   - A client or operator has requested reject. The policy may have allowed that mode only for a binding that has since
		//     been removed.
		requestsReject := edited.requested().Overflow == model.OverflowReject
		expectsReject := rejectsWith(s.Address) || rejectsWith(model.JoinList(addedBindings)) || requestsReject
		if expectsReject && !rejectsWith(in.Address) {
			return errEndsReject(s.Name, in.Address)
		}
	}
	if namespace := policy.Namespace(s.Address); policy.Namespace(in.Address) != namespace {
		return refuse("address: %.200q is outside the namespace %q, which has the backlog of %q; create another subscription for it",
			in.Address, namespace, s.Name)
	}
	if lowered := edited.loweredByMove(policy, in.Address); lowered != "" && !s.Bound {
		return refuse("address: the policy for %.200q would lower the limits of %q: %s; "+
			"first set those limits on the subscription, or change the policy", in.Address, s.Name, lowered)
	}
	return nil
}

// loweredByMove describes the limits that the policy would lower if a subscription moved to another address, or returns "" if
// there are none. Callers refuse such a move, because an edit must not drop messages.
func (r limitsRequest) loweredByMove(policy *model.Policy, to string) string {
	return r.limits(policy).LoweredBy(r.at(to).limits(policy))
}

// checkPendingEdit validates a new policy, or newly requested limits, while s is being moved to another address. It refuses the
// change if the limits of s would then be lower at the new address than at the old address.
func (s *Subscription) checkPendingEdit(policy *model.Policy, r limitsRequest) error {
	if s.Pending == nil || s.State == Removing || s.Identity.Bound {
		return nil
	}
	if lowered := r.loweredByMove(policy, s.Pending.Address); lowered != "" {
		return rpc.Errorf(amqp.ErrCondNotAllowed, "subscription %q is moving to %.200q, where this change would lower its limits: %s; "+
			"try again when its state is no longer editing", s.Name(), s.Pending.Address, lowered)
	}
	return nil
}

// edit handles a request to edit a subscription. It first changes the owner, then the address and selector (a rebind), then
// makes the subscription shared, and finally waits until the shard has the limits. Each call does one of these steps, and arranges
// to be called again. The step is derived from the current state, so a request that is retried after a leader change continues
// where the first attempt stopped.
func (as *adminService) edit(q *request, in *pb.EditSubscriptionRequest) {
	if q.answered {
		return
	}
	s := as.machine.sub(in.Id)
	if s == nil || s.State.ended() || s.isHistory() {
		q.fail(rpc.Errorf(amqp.ErrCondResourceDeleted, "the subscription was removed or replaced"))
		return
	}
	policy, _ := as.machine.Policy()
	if err := CheckEdit(policy, as.info(s), s.OperatorLimits, in); err != nil {
		q.fail(err)
		return
	}
	retry := func() { as.edit(q, in) }
	rebinds := s.view() != view{in.Address, in.Selector}
	_, replacement := as.machine.find(s.Identity)
	switch stopped := as.admission.checkShard(s.Address); {
	case stopped != nil:
		q.fail(stopped)
	case replacement != nil:
		as.lifecycle.await(replacement.ID, q, retry)
	case s.State == Creating || s.Pending != nil || s.Retiring:
		as.lifecycle.await(s.ID, q, retry)
	case rebinds && s.Revision.GetVersion() != in.BaseVersion:
		q.fail(rpc.Errorf(amqp.ErrCondPreconditionFailed, "subscription %q has just been edited; check it, and try again", s.Name()))
	case in.Owner != "" && in.Owner != s.Identity.Owner:
		as.handOver(q, s, in, retry)
	case rebinds:
		as.admitRebind(q, s, in, retry)
	case in.DryRun:
		q.respond(as.info(s))
	case in.Shared && !s.Identity.Shared:
		// Share only after any rebind has succeeded. Sharing cannot be undone, so a rebind that was refused afterward would leave
		// the edit half done.
		as.proposer.add(&pb.MetaShare{Id: s.ID}, func(outcome) {
			as.lifecycle.advance(s.ID)
			retry()
		})
	default:
		as.awaitLimits(q, s.ID)
	}
}

// admitRebind begins a rebind if the quotas have room for the old and the new view (address and selector) at once, because the
// subscription has both until the rebind finishes.
func (as *adminService) admitRebind(q *request, s *Subscription, in *pb.EditSubscriptionRequest, retry func()) {
	o := &pb.MetaBeginRebind{Id: s.ID, Address: in.Address, Selector: in.Selector, Version: s.Revision.GetVersion() + 1}
	target := s.rebound(o)
	memory := account.Claim{
		Resource: resourceMemory, Amount: target.memory(),
		Held: as.quotas.held(s.payer()).memory, Total: as.quotas.total().memory, Bound: as.cfg.MaxMemory,
	}
	switch refusal := firstRefusal(s.payer(), append(as.quotas.views.claims(target), memory)...); {
	case countFormer(target.Revision) > maxFormer:
		q.fail(rpc.Errorf(amqp.ErrCondResourceLimitExceeded, "subscription %q cannot remember more than %d earlier selectors "+
			"and removed addresses, which its consumers may still ask for; create another subscription", s.Name(), maxFormer))
	case refusal != nil && !as.quotas.isExact():
		// The refusal may be wrong, because the quota ledger can count an operation twice while its Raft command is in flight:
		// once as reserved, and once as applied. Retry after that command, when the ledger is exact.
		as.fairQueue.afterCommand(q, retry)
	case refusal != nil:
		q.fail(errRefused(refusal))
	case in.DryRun:
		q.respond(as.info(s))
	default:
		as.lifecycle.beginRebind(s, o, retry)
	}
}
