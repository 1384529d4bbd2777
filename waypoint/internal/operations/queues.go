package operations

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// CreateQueue creates a queue with an operator's limits. If the queue already exists with these limits, CreateQueue returns the
// existing queue.
func (a *Admin) CreateQueue(ctx context.Context, req admin.CreateQueueRequest) (s admin.Subscription, err error) {
	defer a.translate(ctx, &err)
	if err := amqp.CheckPlainAddress(req.Address); err != nil {
		return s, invalidf("address: %v", err)
	}
	policy, err := a.Policy(ctx)
	if err != nil {
		return s, err
	}
	address := model.CanonicalQueue(req.Address)
	// Refuse to turn a topic that has non-durable subscribers into a queue. Only the routers know these subscribers. The check is
	// unnecessary if the policy already makes the address a queue.
	if !policy.For(address).IsQueue() {
		if err := a.nodes.CheckNewQueue(address); err != nil {
			return s, err
		}
	}
	limits := withExpiryDefault(&policy.Policy, address, req.Limits)
	open := &pb.OpenQueueRequest{Address: address, AutoCreate: true, Limits: limits.Encode(), Declare: true}
	queue, err := callMeta[*pb.OpenQueueResponse](ctx, a, open)
	if err != nil {
		return s, err
	}
	if err := checkQueueLimits(address, req.Limits, rpc.Limits(queue.Limits), model.Limits{}); err != nil {
		return s, err
	}
	return a.find(ctx, byID(queue.Sub))
}

// withExpiryDefault returns the limits for a queue that an operator creates, with expires-after set to unlimited unless the
// operator or the policy sets an expiry. If expires-after stayed unset, meta would give a queue that the policy declares the
// default expiry, unless the operator has set some other limit. That queue would be removed after a day without use.
func withExpiryDefault(policy *model.Policy, address string, limits model.Limits) model.Limits {
	if defaults, _ := policy.ResolveQueue(address, model.Limits{}); defaults.ExpiresAfterMS == model.Unlimited {
		return limits.Or(model.Limits{ExpiresAfterMS: model.Unlimited})
	}
	return limits
}

// checkQueueLimits returns a conflict if a limit in wanted matches neither the value in force nor the value that was declared
// when the queue was created. For example, an application declares max-messages 100, and an operator later overrides that with
// 500. When the application restarts and declares 100 again, the declaration still succeeds.
func checkQueueLimits(address string, wanted, inForce, declared model.Limits) error {
	if conflict := wanted.Conflict(inForce, declared); conflict != "" {
		return admin.Errorf(admin.ErrConflict, "the queue %q exists with %s; omit that limit, or change it with `posthouse queue set`",
			address, conflict)
	}
	return nil
}

// clientQueues implements store.QueueAdmin, where the methods are documented.
type clientQueues struct{ admin *Admin }

// NewQueueAdmin returns the operations with which AMQP clients manage queues.
func NewQueueAdmin(cfg Config, nodes NodeView) store.QueueAdmin {
	// Admin logs every purge, so a client that purges repeatedly could fill the log. Disable this Admin's logging. The router
	// audits the clients' requests instead, and throttles a flood.
	cfg.Logger = slog.New(slog.DiscardHandler)
	return clientQueues{New(cfg, nodes)}
}

func (c clientQueues) Declare(ctx context.Context, q store.QueueRequest, limits model.Limits) (store.QueueInfo, *amqp.Error) {
	if q.Claim != 0 {
		if err := c.checkLevel(ctx); err != nil {
			return store.QueueInfo{}, err
		}
	}
	open := &pb.OpenQueueRequest{
		Address: q.Address, User: q.User, AutoCreate: q.AutoCreate, Limits: limits.Encode(), Declare: true, Claim: c.claimOf(q),
	}
	opened, err := callMeta[*pb.OpenQueueResponse](ctx, c.admin, open)
	for until := time.Now().Add(claimWait); q.Claim != 0 && isLocked(err) && time.Now().Before(until) && tick.Sleep(ctx, claimWait/25); {
		opened, err = callMeta[*pb.OpenQueueResponse](ctx, c.admin, open)
	}
	if !q.AutoCreate && isRefusal(err, admin.ErrConflict) {
		err = admin.Errorf(admin.ErrForbidden, "the queue %q does not exist, and creating it requires the create-queue permission", q.Address)
	}
	if err != nil {
		return store.QueueInfo{}, c.toAMQP(ctx, err)
	}
	info, refusal := c.describe(ctx, q, limits)
	info.Created = opened.Created
	return info, refusal
}

// claimWait is how long the declaration of an exclusive queue waits while another connection still owns (claims) the queue. After
// a node fails, its client reconnects and declares the queue again before meta notices that the old connection is gone.
const claimWait = 5 * time.Second

func isNotFound(err error) bool {
	return isRefusal(err, admin.ErrNotFound) || errors.Is(err, admin.ErrNotFound)
}

func isLocked(err error) bool {
	refusal, ok := errors.AsType[*rpc.Error](err)
	return ok && amqp.Symbol(refusal.Condition) == amqp.ErrCondResourceLocked
}

// claimOf returns the claim that identifies the request's connection as the owner of an exclusive queue, or nil if the request
// has none.
func (c clientQueues) claimOf(q store.QueueRequest) *pb.QueueClaim {
	if q.Claim == 0 {
		return nil
	}
	return &pb.QueueClaim{Router: c.admin.cfg.Node, Incarnation: c.admin.cfg.Incarnation, Id: q.Claim}
}

// checkLevel returns an error if the cluster's feature level is too low for exchanges and exclusive queues
// (storage.ExchangesLevel). It sends an empty ExchangeRequest to meta (the Raft group for cluster-wide state), which checks the
// level. The real request cannot serve as the check, because an older leader would silently ignore its unknown fields.
func (c clientQueues) checkLevel(ctx context.Context) *amqp.Error {
	_, err := callMeta[*pb.ExchangeResponse](ctx, c.admin, &pb.ExchangeRequest{})
	return c.toAMQP(ctx, err)
}

func (c clientQueues) Release(ctx context.Context, q store.QueueRequest) (deleted store.MessageCount, _ *amqp.Error) {
	// Repeat until no queue with this connection's claim is left. When a queue is first bound to an exchange, meta replaces the
	// queue with one that has another ID. If that happens between the lookup and the deletion, the new queue survives the
	// deletion by ID.
	for {
		s, err := c.findRecord(ctx, q.Address)
		if isNotFound(err) || (err == nil && !proto.Equal(s.Claim, c.claimOf(q))) {
			return deleted, nil
		}
		if err == nil {
			backlog := c.countBacklog(ctx, s)
			deleted.Messages += backlog.Messages
			deleted.Unknown = deleted.Unknown || backlog.Unknown
			err = c.admin.deleteFound(ctx, &pb.DeleteSubscriptionRequest{Ref: byID(s.Id), Now: true})
		}
		if err != nil {
			return deleted, c.toAMQP(ctx, err)
		}
	}
}

// countBacklog returns the number of messages in a queue. On an error the count is Unknown, because a stopped shard must not
// prevent the deletion of an exclusive queue.
func (c clientQueues) countBacklog(ctx context.Context, s *pb.SubscriptionInfo) store.MessageCount {
	resp, err := rpc.Call[*pb.StatsResponse](ctx, c.admin.cfg.Leaders, s.Shard, &pb.StatsRequest{Subs: []uint64{s.Id}})
	switch {
	case err != nil:
		return store.MessageCount{Unknown: true}
	case len(resp.Stats) == 0:
		return store.MessageCount{} // the shard no longer has the queue
	}
	return store.MessageCount{Messages: resp.Stats[0].Messages}
}

func (c clientQueues) Get(ctx context.Context, q store.QueueRequest) (store.QueueInfo, *amqp.Error) {
	return c.describe(ctx, q, model.Limits{})
}

// describe returns information about a queue, or an error if the queue's limits conflict with wanted.
func (c clientQueues) describe(ctx context.Context, q store.QueueRequest, wanted model.Limits) (store.QueueInfo, *amqp.Error) {
	s, err := c.find(ctx, q.Address)
	if err != nil {
		return store.QueueInfo{}, c.toAMQP(ctx, err)
	}
	if err := checkQueueLimits(q.Address, wanted, rpc.Limits(s.Limits), rpc.Limits(s.ClientLimits)); err != nil {
		return store.QueueInfo{}, c.toAMQP(ctx, err)
	}
	info := store.QueueInfo{Limits: rpc.Limits(s.Limits).Bounds(), Exclusive: s.Claim != nil}
	// A publisher may declare a queue too, but must not see the counts without the receive permission.
	if c.checkReceive(q, s) == nil {
		info.Waiting = s.Stats.Messages - min(s.Stats.Messages, s.Stats.InFlight)
		info.Consumers = uint32(s.Stats.Consumers)
	}
	return info, nil
}

// checkReceive returns an error unless the user may receive from a queue and from the queue's bindings, including removed
// bindings whose messages are still stored. s must have statistics.
func (c clientQueues) checkReceive(q store.QueueRequest, s *pb.SubscriptionInfo) error {
	user := c.admin.cfg.Guard.User(q.User)
	err := cmp.Or(user.Check(auth.Receive, q.Address), user.Check(auth.Receive, s.Address), user.CheckBacklog(s.Stats.StoredAddresses))
	if err != nil {
		return admin.Errorf(admin.ErrForbidden, "%v", err)
	}
	return nil
}

func (c clientQueues) Purge(ctx context.Context, q store.QueueRequest) (uint64, *amqp.Error) {
	s, err := c.findToChange(ctx, q)
	if err == nil {
		err = c.checkReceive(q, s)
	}
	if err != nil {
		return 0, c.toAMQP(ctx, err)
	}
	if rpc.IsPaused(s.Stats) && !c.isOperator(q.User) {
		return 0, errNeedsOperator("purging", q.Address, "it is paused")
	}
	// As in RabbitMQ, a purge spares the messages that are in flight. Erase stays unset, because only an operator may make
	// messages unrecoverable.
	result, err := c.admin.drop(ctx, admin.SubscriptionRef{ID: s.Id}, &pb.DropMessagesRequest{SpareInFlight: true}, false)
	return result.Messages, c.toAMQP(ctx, err)
}

func (c clientQueues) Delete(ctx context.Context, q store.QueueRequest) (uint64, *amqp.Error) {
	s, err := c.findToChange(ctx, q)
	if err != nil {
		return 0, c.toAMQP(ctx, err)
	}
	if reason := c.whyNotDeletable(s, q.User); reason != "" {
		return 0, errNeedsOperator("deleting", q.Address, reason)
	}
	deleted, err := c.admin.DeleteSubscription(ctx, admin.DeleteSubscriptionRequest{ID: s.Id, Now: true})
	return deleted.Messages, c.toAMQP(ctx, err)
}

// whyNotDeletable returns why a user may not delete a queue, or "". s must have statistics.
func (c clientQueues) whyNotDeletable(s *pb.SubscriptionInfo, user string) string {
	switch {
	case c.isOperator(user), s.Claim != nil: // An exclusive queue's owner could delete it anyway by disconnecting.
		return ""
	case rpc.IsPaused(s.Stats):
		return "it is paused"
	case belongsToOperator(s):
		// A user could otherwise escape an operator's limits by declaring the queue again.
		return "an operator has configured it"
	case s.Creator != user:
		return "another user has created it"
	}
	return ""
}

// belongsToOperator reports whether an operator has created the queue s, has named s in the policy, or has set limits on s.
func belongsToOperator(s *pb.SubscriptionInfo) bool {
	return s.Creator == "" || s.Creator == model.QueueOwner || isConfigured(s)
}

func (c clientQueues) isOperator(user string) bool {
	return c.admin.cfg.Guard.User(user).Level >= auth.Operator
}

func errNeedsOperator(action, address, reason string) *amqp.Error {
	return amqp.Errorf(amqp.ErrCondUnauthorizedAccess, "%s the queue %q requires the role operator, because %s", action, address, reason)
}

// findToChange is like find, but fails if the queue is exclusive to another connection.
func (c clientQueues) findToChange(ctx context.Context, q store.QueueRequest) (*pb.SubscriptionInfo, error) {
	s, err := c.find(ctx, q.Address)
	if err == nil && s.Claim != nil && !proto.Equal(s.Claim, c.claimOf(q)) {
		return nil, rpc.ErrClaimed(s.Name)
	}
	return s, err
}

func errNoQueue(address string) error {
	return admin.Errorf(admin.ErrNotFound, "there is no queue %q; declare it first", address)
}

// findRecord returns meta's record of the queue at a canonical address, whether or not the queue has bindings to exchanges.
func (c clientQueues) findRecord(ctx context.Context, address string) (*pb.SubscriptionInfo, error) {
	list := &pb.ListSubscriptionsRequest{Ref: &pb.SubscriptionRef{Name: address, Owner: model.QueueOwner}}
	page, err := callMeta[*pb.ListSubscriptionsResponse](ctx, c.admin, list)
	if err != nil {
		return nil, err
	}
	// Require an exact match. Meta's lookup of "/a" also finds the queue "a", but the user's permissions were checked only for
	// "/a".
	if len(page.Subscriptions) != 1 || model.QueueAddress(page.Subscriptions[0].Name) != address {
		return nil, errNoQueue(address)
	}
	return page.Subscriptions[0], nil
}

// find is findRecord with the queue's statistics.
func (c clientQueues) find(ctx context.Context, address string) (*pb.SubscriptionInfo, error) {
	s, err := c.findRecord(ctx, address)
	if err != nil {
		return nil, err
	}
	// Ask the shard for the statistics, instead of getting them through meta. If the shard is electing a leader, this call waits
	// for the new leader, whereas meta would respond without statistics.
	resp, err := rpc.Call[*pb.StatsResponse](ctx, c.admin.cfg.Leaders, s.Shard, &pb.StatsRequest{Subs: []uint64{s.Id}})
	if err != nil {
		return nil, err
	}
	if len(resp.Stats) == 0 {
		// Meta has the queue but the shard does not. The queue is being created or removed, or is being replaced because of its
		// first binding to an exchange. Retry until meta and the shard agree.
		if !tick.Sleep(ctx, 20*time.Millisecond) {
			return nil, ctx.Err()
		}
		return c.find(ctx, address)
	}
	s.Stats = resp.Stats[0]
	return s, nil
}

// toAMQP converts the error of an operation, which may be nil.
func (c clientQueues) toAMQP(ctx context.Context, err error) *amqp.Error {
	c.admin.translate(ctx, &err)
	if e, ok := errors.AsType[*admin.Error](err); ok {
		return &amqp.Error{Condition: amqp.Symbol(e.Condition), Description: e.Message}
	}
	return nil
}
