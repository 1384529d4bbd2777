package operations

import (
	"context"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/meta"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// This file implements the part of store.QueueAdmin for RabbitMQ-style exchanges. A queue that is bound to exchanges is stored as
// a shared subscription, whose address is the list of the bindings. The first binding replaces the plain queue with such a
// subscription (bindFirst), and later bindings edit the address (rebind). See bound.go in package meta.

func (c clientQueues) Exchange(ctx context.Context, name, user string, create model.ExchangeType) (model.ExchangeType, *amqp.Error) {
	x, err := callMeta[*pb.ExchangeResponse](ctx, c.admin, &pb.ExchangeRequest{Name: name, User: user, Create: string(create)})
	if err == nil && x.Type == "" {
		err = admin.Errorf(admin.ErrNotFound, "there is no exchange %q; declare it first", name)
	}
	return model.ExchangeType(x.GetType()), c.toAMQP(ctx, err)
}

func (c clientQueues) DeleteExchange(ctx context.Context, name, user string, unbound func(string, store.MessageCount)) *amqp.Error {
	x, err := callMeta[*pb.ExchangeResponse](ctx, c.admin, &pb.ExchangeRequest{Name: name, User: user})
	if err != nil || x.Type == "" {
		return c.toAMQP(ctx, err)
	}
	if x.Creator != user && !c.isOperator(user) {
		return amqp.Errorf(amqp.ErrCondUnauthorizedAccess,
			"deleting the exchange %q requires the role operator, because another user has created it", name)
	}
	var queues []*pb.SubscriptionInfo
	err = c.admin.listEach(ctx, &pb.ListSubscriptionsRequest{AnyOwner: true}, func(s *pb.SubscriptionInfo) {
		if s.Bound && model.WithoutExchange(s.Address, name) != s.Address {
			queues = append(queues, s)
		}
	})
	if err != nil {
		return c.toAMQP(ctx, err)
	}
	for _, queue := range queues {
		find := func() (*pb.SubscriptionInfo, error) { return c.findRecord(ctx, model.QueueAddress(queue.Name)) }
		err := c.rebind(ctx, user, find, func(s *pb.SubscriptionInfo) (string, error) { return model.WithoutExchange(bindingsOf(s), name), nil })
		if err == nil {
			unbound(queue.Name, c.countBacklog(ctx, queue))
		} else if err.Condition != amqp.ErrCondNotFound && err.Condition != amqp.ErrCondResourceDeleted {
			return err
		}
	}
	// Delete the exchange's record last, so that a failed request can be retried.
	_, err = callMeta[*pb.ExchangeResponse](ctx, c.admin, &pb.ExchangeRequest{Name: name, User: user, Delete: true})
	return c.toAMQP(ctx, err)
}

func (c clientQueues) Bind(ctx context.Context, q store.QueueRequest, b model.Binding) (store.BindingChange, *amqp.Error) {
	if err := c.checkLevel(ctx); err != nil {
		return store.BindingChange{}, err
	}
	return c.changeBindings(ctx, q, b.AddTo)
}

func (c clientQueues) Unbind(ctx context.Context, q store.QueueRequest, b model.Binding) (store.BindingChange, *amqp.Error) {
	return c.changeBindings(ctx, q, func(list string) (string, error) { return b.RemoveFrom(list), nil })
}

// changeBindings applies a client's change to the list of one queue's bindings, and reports whether the list changed.
func (c clientQueues) changeBindings(ctx context.Context, q store.QueueRequest,
	change func(list string) (string, error)) (result store.BindingChange, refusal *amqp.Error) {
	find := func() (*pb.SubscriptionInfo, error) { return c.findToChange(ctx, q) }
	refusal = c.rebind(ctx, q.User, find, func(s *pb.SubscriptionInfo) (string, error) {
		list, err := change(bindingsOf(s))
		if err != nil {
			return "", invalidf("%v", err)
		}
		// Only the user who bound the queue, or an operator, may change the bindings. A consumer must be allowed to receive from
		// the address of every binding, so another user could otherwise lock the queue's consumers out by adding a binding.
		belongsToOtherUser := s.Bound && s.Owner != q.User && !c.isOperator(q.User)
		if belongsToOtherUser && list != s.Address {
			return "", admin.Errorf(admin.ErrForbidden,
				"changing the bindings of the queue %q requires the role operator, because another user has bound it", s.Name)
		}
		if list != bindingsOf(s) {
			result = store.BindingChange{Changed: true, Messages: s.Stats.Messages}
		}
		return list, nil
	})
	return result, refusal
}

// bindingsOf returns the list of a queue's bindings, or "" if the queue has never been bound.
func bindingsOf(s *pb.SubscriptionInfo) string {
	if s.Bound {
		return s.Address
	}
	return ""
}

// rebind looks up a queue with find, and replaces the queue's bindings with the list that change returns. Several instances of an
// application often bind at the same time. When meta reports a conflict, rebind therefore starts over, and calls find and change
// again. If the queue has not changed since the conflict, rebind returns the conflict instead.
func (c clientQueues) rebind(ctx context.Context, user string, find func() (*pb.SubscriptionInfo, error),
	change func(*pb.SubscriptionInfo) (string, error)) *amqp.Error {
	var refused *pb.SubscriptionInfo // the queue's state when meta last reported a conflict
	var refusal error
	for {
		s, err := find()
		if err != nil {
			return c.toAMQP(ctx, err)
		}
		if s.Id == refused.GetId() && s.BindingVersion == refused.GetBindingVersion() && !s.Editing {
			// The queue has not changed since the conflict, so no concurrent request caused it, and a retry would fail too.
			return c.toAMQP(ctx, refusal)
		}
		list, err := change(s)
		if err != nil {
			return c.toAMQP(ctx, err)
		}
		switch {
		case s.Bound:
			edit := &pb.EditSubscriptionRequest{Id: s.Id, Address: list, Selector: s.Selector, Shared: true, BaseVersion: s.BindingVersion}
			if _, err = callMeta[*pb.SubscriptionInfo](ctx, c.admin, edit); err == nil {
				return nil
			}
		case list == "":
			return nil // there is nothing to unbind
		default:
			// The queue has no binding yet. Go round the loop again even if bindFirst succeeds, because a concurrent request may
			// have created the bound queue with a different binding. The next iteration finds the bound queue, and applies change
			// to its list.
			err = c.bindFirst(ctx, s, user, list)
		}
		if err != nil && !isRefusal(err, admin.ErrConflict) {
			return c.toAMQP(ctx, err)
		}
		if err != nil {
			refused, refusal = s, err
			tick.Sleep(ctx, 20*time.Millisecond) // If ctx ends, the next call of find fails and ends the loop.
		}
	}
}

// bindFirst replaces a plain queue with a bound queue that user owns. queue.Stats must be set.
func (c clientQueues) bindFirst(ctx context.Context, queue *pb.SubscriptionInfo, user, list string) error {
	policy, err := c.admin.Policy(ctx)
	if err != nil {
		return err
	}
	policy.Prepare()
	// The first binding needs the same rights as a deletion, because it replaces the queue, and clients can then no longer
	// publish to the queue by name. The exception (isPrepared) is a queue that an operator has created or configured, and that
	// has not been used yet. This lets an operator set a queue's limits before the application binds the queue.
	createdByOtherUser := queue.Creator != "" && queue.Creator != model.QueueOwner && queue.Creator != user
	isPrepared := belongsToOperator(queue) && !createdByOtherUser && queue.Stats.Enqueued == 0 && queue.Stats.Seeks == 0
	if reason := c.whyNotDeletable(queue, user); reason != "" && !isPrepared {
		if belongsToOperator(queue) && !createdByOtherUser && !rpc.IsPaused(queue.Stats) {
			reason += ", and it has been used"
		}
		return admin.Errorf(admin.ErrForbidden, "the first binding of the queue %q requires the role operator, because %s; "+
			"bind a new queue, or ask an operator to bind this one or to delete it", queue.Name, reason)
	}
	var reason string
	switch err := meta.CheckBindable(&policy.Policy, queue.Address); {
	case rpc.IsPaused(queue.Stats):
		reason = "it is paused; ask an operator to resume it"
	case err != nil:
		reason = err.Error() + "; omit the binding, or bind another queue"
	default:
		_, err := c.admin.cfg.Leaders.CallLeader(ctx, rpc.MetaGroup, &pb.CreateSubscriptionRequest{Owner: user, Address: list, Binds: queue.Id})
		return err
	}
	return rpc.Errorf(amqp.ErrCondPreconditionFailed, "the queue %q cannot get its first binding: %s", queue.Name, reason)
}
