package meta

import (
	"cmp"
	"errors"
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// A bound queue is a queue that a client has bound to exchanges, as in RabbitMQ. It is implemented as a shared subscription whose
// address is a list with one element for each binding.
//
// A queue starts as an ordinary queue. Once bound, it must be in the same shard as the exchanges, and stored messages do not move
// between shards. The first binding therefore replaces the ordinary queue, which must be empty, with a new subscription. Later
// bindings are edits of that subscription.
//
// Each binding is an address or an address pattern, so the policy's rules apply to a binding as they do to any address. The
// subscription's overflow mode (what happens when the backlog is full) comes from the rules for its bindings. The other limits
// come from the rule for the queue's name.
//
// The subscription keeps the queue's name, and counts against the same user's quota. The subscription's owner is the user who
// bound the queue. Routers learn that the name is a bound queue, so that they can attach consumers to the subscription, and
// reject publishes to the name.

// queueAddress returns the address at which clients know a queue, bound or not.
func (s *Subscription) queueAddress() string { return model.QueueAddress(s.Identity.Name) }

// hasQueueName reports whether i identifies an ordinary queue or a bound queue.
func hasQueueName(i *pb.Identity) bool { return i.GetQueue() || i.GetBound() }

// isBoundLocked reports whether address is the name of a bound queue.
func (m *Machine) isBoundLocked(address string) bool {
	s := m.subs[m.names[nameKeyOf(queueIdentity(address))]]
	return s != nil && s.Identity.Bound
}

// bind gives the ordinary queue in.Binds its first binding, by creating the bound queue that replaces it. bind cannot block, so
// it registers a callback and runs again from the top after each wait: for admission to allow the creation, for the creation to
// be applied, or for the replacement to start. awaited is the ID of the replacement that the request last waited for, or 0. If
// the start of that replacement was refused, the request fails with the same error.
func (as *adminService) bind(q *request, in *pb.CreateSubscriptionRequest, awaited uint64) {
	if q.answered {
		return
	}
	if err := as.lifecycle.startError(awaited); err != nil {
		q.fail(err)
		return
	}
	queue := as.machine.sub(in.Binds)
	if queue == nil || queue.State.ended() || !queue.Identity.Queue {
		// The ordinary queue is gone: either this request or another has replaced it with a bound queue, or it was removed.
		// Respond with success once the routers know of the change. The caller must then look the queue up to find out which
		// happened.
		as.leases.whenAcked(as.machine.Epoch(), func() { q.respond(nil) })
		return
	}
	if _, replacement := as.machine.find(queue.Identity); replacement != nil {
		as.lifecycle.await(replacement.ID, q, func() { as.bind(q, in, replacement.ID) })
		return
	}
	policy, _ := as.machine.Policy()
	if err := checkAddress(in.Address, false); err != nil {
		q.fail(err)
		return
	}
	if err := checkStorable(policy, in.Address); err != nil {
		q.fail(err)
		return
	}
	if err := checkBindings(policy, in.Address); err != nil {
		q.fail(err)
		return
	}
	c := &pb.MetaCreate{
		Identity: &pb.Identity{Owner: in.Owner, Name: queue.Name(), Shared: true, Bound: true, Claim: queue.Identity.Claim},
		Address:  in.Address, Terminus: neverExpiring(nil), CreatedBy: createdByLink, Replaces: queue.ID, ReplacesGen: queue.Gen,
		Creator: queue.payer(), OperatorLimits: queue.OperatorLimits.Encode(), ClientLimits: queue.ClientLimits.Encode(),
	}
	limits, _ := resolveCreation(policy, c)
	if queue.asksForReject(policy) && limits.Overflow != model.OverflowReject {
		q.fail(errEndsReject(queue.Name(), in.Address))
		return
	}
	if !as.admission.admit(q, c, false, func() { as.bind(q, in, 0) }) {
		return
	}
	as.lifecycle.create(c, func(out outcome) {
		if out.code == codeOK && limits.Enforced().Overflow != queue.Limits.Enforced().Overflow {
			as.log.Info("a queue takes the overflow mode of its first binding", "queue", queue.Name(), "binding", in.Address,
				"overflow", limits.Overflow.Format())
		}
		as.bind(q, in, out.id)
	})
}

// asksForReject reports whether the queue s has the overflow mode reject by choice rather than by inheritance: a client or an
// operator has requested reject, or the policy's rule for the queue's name sets it (ownRule).
func (s *Subscription) asksForReject(policy *model.Policy) bool {
	return s.Limits.Overflow == model.OverflowReject &&
		cmp.Or(s.requested().Overflow, ownRule(policy, s.queueAddress()).Defaults.Overflow) == model.OverflowReject
}

// ownRule returns the policy's rule for an address as the operator wrote it, without inherited fields. The result is empty if
// only the default rule applies. The running time is linear in the number of rules.
func ownRule(policy *model.Policy, address string) *model.Rule {
	pattern := policy.For(address).Pattern
	for i := range policy.Rules {
		if policy.Rules[i].Pattern == pattern {
			return &policy.Rules[i]
		}
	}
	return new(model.Rule)
}

// errEndsReject refuses a binding that would change a queue's overflow mode from reject to a mode that drops messages. Only a
// queue for which a client or an operator chose reject is protected in this way (asksForReject).
func errEndsReject(name, bindings string) *rpc.Error {
	return rpc.Errorf(amqp.ErrCondNotAllowed, "the queue %q should reject messages when it is full, but with the bindings %.300q it would "+
		"drop them, so that it cannot stop other subscribers; set default-overflow: reject in the policy's rule for each binding, "+
		"or run `posthouse queue set NAME --overflow drop-oldest`, or create the queue with x-overflow: drop-head", name, bindings)
}

// expiresOnlyIfEmpty reports whether s is a bound queue that must be empty to expire; see ExpiresOnlyIfEmpty.
func (s *Subscription) expiresOnlyIfEmpty(policy *model.Policy) bool {
	return s.Identity.Bound && ExpiresOnlyIfEmpty(policy, s.Name(), s.requested(), s.Limits)
}

// ExpiresOnlyIfEmpty reports whether the named bound queue must be empty to expire. That depends on where the queue's
// expires-after comes from:
//   - A value that was chosen for this queue applies even if the queue has messages, and the result is false. Such a value comes
//     from the client (x-expires, as in RabbitMQ), from an operator, or from the rule for the queue's name.
//   - An inherited default was probably meant for subscriptions. It must not delete messages, so the result is true.
//
// The result is also true for a queue that never expires.
func ExpiresOnlyIfEmpty(policy *model.Policy, name string, requested, effective model.Limits) bool {
	if model.Bound(effective.ExpiresAfterMS) == 0 {
		return true // the queue never expires
	}
	rule := ownRule(policy, model.QueueAddress(name))
	isRequested := model.Bound(requested.ExpiresAfterMS) != 0
	isFromOwnRule := slices.Contains([]uint64{rule.Defaults.ExpiresAfterMS, rule.Caps.ExpiresAfterMS}, effective.ExpiresAfterMS)
	return !isRequested && !isFromOwnRule
}

// renew applies a client's repeated declaration of a bound queue, which keeps the queue alive as in RabbitMQ. If the queue has no
// link (DetachedAt is set), the time until its expiry starts again.
func (a *applyContext) renew(o *pb.MetaRenew) outcome {
	s := a.subs[o.Id]
	if s == nil || s.State != Active || s.Retiring {
		return outcome{code: codeStale}
	}
	if s.DetachedAt != 0 {
		a.update(o.Id, func(s *Subscription) { s.DetachedAt, s.FirstDetachedAt = a.time, 0 })
	}
	return outcome{}
}

// checkBindings refuses a list of bindings if the policy makes any of their addresses a queue. RabbitMQ's clients can publish
// through an exchange only to topics.
func checkBindings(policy *model.Policy, list string) error {
	for element := range model.Elements(list) {
		// A binding may be a pattern, so two kinds of rule matter. policy.For returns the most specific rule that covers the
		// whole binding. makesPartAQueue finds a rule that makes only some of the binding's addresses queues.
		makesPartAQueue := func(r model.Rule) bool {
			return r.IsQueue() && model.Overlap(r.Pattern, element) && !model.Match(r.Pattern, element)
		}
		rule := policy.For(element)
		if i := slices.IndexFunc(policy.Rules, makesPartAQueue); i >= 0 {
			rule = &policy.Rules[i]
		}
		if rule.IsQueue() {
			return rpc.Errorf(amqp.ErrCondNotAllowed, "the binding %.300q needs topics, but the policy's rule %q makes one a queue; "+
				"give all of %s# the type: topic", element, cmp.Or(rule.Pattern, "default"), model.ExchangePrefix)
		}
	}
	return nil
}

// CheckBindable returns an error that says why the policy does not allow the queue at address to be bound, or nil. A bound queue
// accepts no messages that are sent to its name, so the name must not be one that dead letters or a broker rule use. The policy
// must be prepared (see model.Policy.Prepare).
func CheckBindable(policy *model.Policy, address string) error {
	switch {
	case policy.IsDeadLetterAddress(address):
		return errors.New("it takes dead letters, which need no exchange here")
	case slices.ContainsFunc(policy.BrokerRules, func(r model.BrokerRule) bool { return r.Address == address }):
		return errors.New("a broker rule uses it")
	case !policy.For(address).AllowsQueue():
		return errors.New("the policy makes its name a topic")
	}
	return nil
}

// checkBoundQueues refuses a new policy, which must be prepared, if CheckBoundQueue fails for any existing bound queue.
func (as *adminService) checkBoundQueues(policy *model.Policy) error {
	for _, s := range as.machine.subsWhere(func(s *Subscription) bool { return s.Identity.Bound && !s.State.ended() }) {
		list := s.Address
		if s.Pending != nil {
			list = s.Pending.Address // a binding is being added or removed, so check the new list
		}
		if err := CheckBoundQueue(policy, s.Name(), list); err != nil {
			return err
		}
	}
	return nil
}

// CheckBoundQueue refuses a prepared policy under which the named queue could not be bound (CheckBindable), or could not have the
// bindings in list (checkBindings).
func CheckBoundQueue(policy *model.Policy, name, list string) error {
	if err := CheckBindable(policy, model.QueueAddress(name)); err != nil {
		return rpc.Errorf(amqp.ErrCondNotAllowed, "the queue %q is bound to an exchange, which is impossible if %v; "+
			"use another address, or remove the queue first", name, err)
	}
	return checkBindings(policy, list)
}

// endUnboundQueue asks the shard to end the cursor of the ordinary queue that the bound queue s replaces, and then calls done. If
// the old queue is in use or gone, endUnboundQueue undoes the creation of s instead. Once the cursor has ended, the shard refuses
// any publishes that still arrive.
func (lc *lifecycle) endUnboundQueue(t *task, s, queue *Subscription, done func()) {
	if queue == nil || queue.State.ended() {
		// The queue was deleted during its first binding. Undo the creation of s, which no client expects to exist, and which
		// would fill up unnoticed.
		lc.refuseStart(t, s, rpc.Errorf(amqp.ErrCondNotFound, "the queue %q has just been deleted; declare it again", s.Name()))
		return
	}
	lc.callShard(t, queue, &pb.UpdateCursorsRequest{EndUnbound: []uint64{queue.ID}}, func(inUse *rpc.Error) {
		if inUse == nil {
			done()
			return
		}
		lc.refuseStart(t, s, rpc.Errorf(amqp.ErrCondPreconditionFailed, "the queue %q has messages or recoverable drops, or is in use, "+
			"so it cannot get its first binding; bind a new queue, or delete this one and declare it again", s.Name()))
	})
}
