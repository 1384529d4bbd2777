package meta

import (
	"fmt"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// limitsRequest holds everything about a subscription or queue that determines its limits, apart from the policy and the payer's
// free quota. To find the limits after a change, modify a field and call resolve.
type limitsRequest struct {
	address          string // the bindings, for a bound queue
	operator, client model.Limits
	payer            string
	volatile         bool
	endRequested     bool // see pb.Terminus

	queue       string // the queue's own address, even if the queue is bound; empty for a subscription
	autoCreated bool
	bound       bool
}

func (s *Subscription) limitsRequest() limitsRequest {
	r := limitsRequest{
		address: s.Address, operator: s.OperatorLimits, client: s.ClientLimits, payer: s.payer(), volatile: s.Identity.Volatile,
		autoCreated: s.autoCreated(), bound: s.Identity.Bound, endRequested: s.Terminus.GetEndRequested(),
	}
	if hasQueueName(s.Identity) {
		r.queue = s.queueAddress()
	}
	return r
}

// limitsRequestOf is like Subscription.limitsRequest, for a pb.SubscriptionInfo.
func limitsRequestOf(s *pb.SubscriptionInfo) limitsRequest {
	r := limitsRequest{
		address: s.Address, operator: rpc.Limits(s.OperatorLimits), client: rpc.Limits(s.ClientLimits), payer: payerOf(s),
		volatile: s.Volatile, autoCreated: s.AutoCreated, bound: s.Bound, endRequested: s.Terminus.GetEndRequested(),
	}
	if s.HasQueueName() {
		r.queue = model.QueueAddress(s.Name)
	}
	return r
}

// at returns r for another address.
func (r limitsRequest) at(address string) limitsRequest {
	r.address = address
	return r
}

// withOperator returns r with other limits from the operator.
func (r limitsRequest) withOperator(limits model.Limits) limitsRequest {
	r.operator = limits
	return r
}

// changedBy returns r after a request to set limits. It refuses a change that the other party's choice would leave without effect.
func (r limitsRequest) changedBy(in *pb.SetLimitsRequest) (limitsRequest, error) {
	asked, target := rpc.Limits(in.Limits), &r.operator
	switch {
	case in.AsClient:
		target = &r.client
		granted := r.operator.Or(asked)
		conflict := asked.Conflict(granted, granted)
		if in.ClearOverflow && r.operator.Overflow != model.OverflowUnset {
			conflict = fmt.Sprintf("overflow %s, not none", r.operator.Overflow)
		}
		if conflict != "" {
			return r, rpc.Errorf(amqp.ErrCondPreconditionFailed, "an operator has set %s; only an operator can change that limit", conflict)
		}
	case in.ClearOverflow && r.operator.Overflow == model.OverflowUnset && r.client.Overflow != model.OverflowUnset:
		return r, rpc.Errorf(amqp.ErrCondPreconditionFailed, "overflow: the client has requested %s, and no operator has set a mode; "+
			"override it with another mode, or have the owner clear it", r.client.Overflow)
	}
	if in.Replace {
		*target = model.Limits{}
	}
	if in.ClearOverflow {
		target.Overflow = model.OverflowUnset
	}
	*target = asked.Or(*target)
	return r, nil
}

// requested returns the limits before policy defaults and caps apply.
func (r limitsRequest) requested() model.Limits { return r.operator.Or(r.client) }

// limits returns the effective limits.
func (r limitsRequest) limits(policy *model.Policy) model.Limits {
	limits, _ := r.resolve(policy)
	return limits
}

// defaultQueueExpiry is how long a declared queue may stay unused if the policy sets no expires-after. The default keeps queues
// with random names from filling the cluster.
const defaultQueueExpiry = 24 * time.Hour

// resolve returns the effective limits, and lists the requested limits that the policy has adjusted.
func (r limitsRequest) resolve(policy *model.Policy) (limits model.Limits, adjusted []model.Adjustment) {
	policy = policy.ForUser(r.payer)
	requested := r.requested()
	switch {
	case r.volatile:
		limits, adjusted = policy.WithBuiltinSizes().Resolve(r.address, requested)
		// A non-durable subscription keeps no dropped messages, and never rejects a publish (G9).
		limits.KeepDroppedMS = model.Off
		if limits.Overflow == model.OverflowReject {
			limits.Overflow = model.OverflowDropOldest
		}
	case r.queue == "":
		limits, adjusted = policy.Resolve(r.address, requested)
	case r.bound:
		limits, adjusted = policy.ResolveBoundQueue(r.queue, r.address, requested)
	default:
		if r.client.MaxMessages != 0 {
			// A queue with a declared max-messages drops the oldest messages by default, as in RabbitMQ. This default is applied
			// here instead of being stored in ClientLimits. If the client later binds the queue to an exchange, a stored value
			// would override the policy's overflow mode for the bound addresses, which may be reject.
			requested = requested.Or(model.Limits{Overflow: model.OverflowDropOldest})
		}
		limits, adjusted = policy.ResolveQueue(r.queue, requested)
	}

	clientLiftsSize := r.client.MaxMessages == model.Unlimited || r.client.MaxBytes == model.Unlimited
	if limits.Overflow == model.OverflowUnset && clientLiftsSize {
		// A backlog without an overflow mode can stop its publishers when the disk fills. If the policy has a default size, a
		// client must not gain that power by asking for "none" (G15), so keep the mode that the backlog would otherwise have.
		withoutClient := r
		withoutClient.client = model.Limits{}
		limits.Overflow = withoutClient.limits(policy).Overflow
	}

	// An idle declared queue can be removed, because its next use recreates it. But an auto-created queue's address would silently
	// turn into a topic, and a queue with an operator's limits would come back without them.
	canBeRecreated := r.queue != "" && !r.autoCreated && r.operator == model.Limits{}
	switch isChosen := limits.ExpiresAfterMS != model.Unlimited || requested.ExpiresAfterMS != 0; {
	case isChosen:
	case canBeRecreated:
		limits.ExpiresAfterMS = uint64(defaultQueueExpiry.Milliseconds())
	case r.endRequested:
		limits.ExpiresAfterMS = uint64(requestedEndExpiry.Milliseconds())
	}
	return limits, adjusted
}

// ResolveQueue returns the limits that the policy gives a declared queue.
func ResolveQueue(policy *model.Policy, address string) model.Limits {
	return limitsRequest{address: address, queue: address, payer: Operator}.limits(policy)
}

// ResolveAt returns the limits that s would have at an address with the given limits from the operator. It ignores how much of the
// payer's quota is free.
func ResolveAt(policy *model.Policy, s *pb.SubscriptionInfo, address string, operator model.Limits) model.Limits {
	return limitsRequestOf(s).at(address).withOperator(operator).limits(policy)
}

// resolveCreation sets c.Limits from the other fields of c, and lists the requested limits that the policy has adjusted.
func resolveCreation(policy *model.Policy, c *pb.MetaCreate) (limits model.Limits, adjusted []model.Adjustment) {
	limits, adjusted = newSubscription(c).limitsRequest().resolve(policy)
	c.Limits = limits.Encode()
	return limits, adjusted
}
