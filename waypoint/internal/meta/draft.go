package meta

import (
	"maps"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Draft lets `posthouse apply` plan its changes to subscriptions and queues before making any. A Draft predicts which of an
// operator's requests meta would refuse, and which limits meta would grant, under a policy that may not be in force yet. Each
// simulated request uses up quota for the following requests. Draft checks the policy and the per-user caps, but not the
// cluster-wide bounds, which only meta's leader knows.
//
// All errors are *rpc.Error. A Draft is not safe for concurrent use.
type Draft struct {
	policy *model.Policy
	// used is what each payer's live subscriptions and queues count against the payer's caps, including the simulated requests.
	used   map[string]usage
	limits map[uint64]model.Limits // of the existing subscriptions, by ID
	topics map[string]bool         // the addresses that have durable subscriptions
}

// NewDraft returns a draft in which policy is in force and the limits of all subscriptions have been adjusted to match. The
// caller must have called policy.Prepare.
func NewDraft(policy *model.Policy, all []*pb.SubscriptionInfo) *Draft {
	d := &Draft{policy: policy, used: map[string]usage{}, limits: map[uint64]model.Limits{}, topics: map[string]bool{}}
	for i, limits := range PreviewLimits(policy, all) {
		if s := all[i]; !ended(s) {
			d.limits[s.Id] = limits
			d.used[payerOf(s)] = d.used[payerOf(s)].plus(liveUsage(s.HasQueueName(), limits.MaxBytes))
			for address := range model.Elements(s.Address) {
				d.topics[address] = d.topics[address] || !s.Queue
			}
		}
	}
	return d
}

// CreatedByOperator reports whether an operator, and not a client, has created a subscription.
func CreatedByOperator(s *pb.SubscriptionInfo) bool { return s.CreatedBy == createdByOperator }

// Limits returns the limits that an existing subscription has in the draft.
func (d *Draft) Limits(s *pb.SubscriptionInfo) model.Limits { return d.limits[s.Id] }

// Resolve returns the limits that an existing subscription would have if an operator set the given limits. The result combines
// those limits with the client's limits and the policy, but ignores the user's caps.
func (d *Draft) Resolve(s *pb.SubscriptionInfo, operator model.Limits) model.Limits {
	return ResolveAt(d.policy, s, s.Address, operator)
}

// SetLimits replaces the operator's limits of an existing subscription.
func (d *Draft) SetLimits(s *pb.SubscriptionInfo, operator model.Limits) error {
	user := payerOf(s)
	held := d.used[user]
	caps := d.policy.CapsFor(user)
	limits := d.Resolve(s, operator)
	if err := CheckPriority(operator, limits, s.Shared || s.Queue); err != nil {
		return err
	}
	granted := held.grant(caps, d.limits[s.Id].MaxBytes, limits.MaxBytes)
	if granted < limits.MaxBytes && operator.MaxBytes != 0 {
		return errUserBytes(user, caps, granted)
	}
	limits.MaxBytes = granted
	held.shrink(d.limits[s.Id].MaxBytes)
	held.grow(granted)
	d.used[user] = held
	d.limits[s.Id] = limits
	return nil
}

// Create adds a subscription to the draft, and returns the limits granted. The name must not be in use.
func (d *Draft) Create(in *pb.CreateSubscriptionRequest) (model.Limits, error) {
	c, err := newCreation(d.policy, in)
	if err != nil {
		return model.Limits{}, err
	}
	if err := checkStorable(d.policy, c.Address); err != nil {
		return model.Limits{}, err
	}
	s := newSubscription(c)
	held := d.used[s.payer()]
	caps := d.policy.CapsFor(s.payer())
	if refusal := refusalByCaps(s, held, caps); refusal != nil {
		return model.Limits{}, errRefused(refusal)
	}
	granted := held.grant(caps, 0, s.Limits.MaxBytes)
	if isTooSmall(granted, s.Limits.MaxBytes, s.OperatorLimits.MaxBytes != 0) {
		return model.Limits{}, errUserBytes(s.payer(), caps, granted)
	}
	s.Limits.MaxBytes = granted
	d.used[s.payer()] = held.plus(s.usage())
	return s.Limits, nil
}

// CheckQueue returns an error if an address cannot have a queue. existing is the address's current queue, or nil if there is
// none.
func (d *Draft) CheckQueue(address string, existing *pb.SubscriptionInfo) error {
	if err := checkSubscription(queueIdentity(address), address, "", nil); err != nil {
		return err
	}
	rule := d.policy.For(address)
	reason := whyNoAutoCreation(rule, address)
	switch {
	case rule.IsQueue() || (existing.GetAutoCreated() && rule.AllowsQueue()):
		return nil
	case existing != nil:
		return errNotQueue(address, "the policy does not declare it any more; give it a rule with type: queue, or remove this entry")
	case reason != "":
		return errNotQueue(address, reason)
	case d.topics[address]:
		return errNotQueue(address, reasonHasSubscribers)
	}
	return nil
}

// OverCaps returns the deleted subscriptions that meta may purge (remove for good) under the draft's policy before their undelete
// window ends. A deleted subscription is at risk if its payer would exceed a cap with the live and all the deleted subscriptions
// counted together; see quotaLedger.overQuota.
func (d *Draft) OverCaps(deleted []*pb.SubscriptionInfo) (over []*pb.SubscriptionInfo) {
	total := maps.Clone(d.used)
	for _, s := range deleted {
		total[payerOf(s)] = total[payerOf(s)].plus(liveUsage(false, rpc.Limits(s.Limits).MaxBytes))
	}
	for _, s := range deleted {
		if held := total[payerOf(s)]; held.exceeds(d.policy.CapsFor(payerOf(s))) {
			over = append(over, s)
		}
	}
	return over
}
