package meta

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/model"
)

// quotaLedger enforces the cluster's limits on subscriptions and selectors, and the caps on each user's subscriptions.
//
// The limits must hold under concurrent requests, so an operation reserves its share until it has been applied. If a
// request fails only because of reservations, it waits until those operations have been applied and is then decided again.
type quotaLedger struct {
	*env
	reserved    map[string]*reservation     // by owner
	creating    map[*pb.MetaCreate]struct{} // creations that have not been applied yet
	slotWaiters []func()                    // creations that wait for those in creating
}

func newQuotaLedger(e *env) *quotaLedger {
	return &quotaLedger{env: e, reserved: map[string]*reservation{}, creating: map[*pb.MetaCreate]struct{}{}}
}

// reserveCreation reserves a slot and the owner's quota for a new subscription. When the operation has been applied, the
// caller must call creationApplied at once, and release after it has handled the outcome.
func (ql *quotaLedger) reserveCreation(c *pb.MetaCreate) (release func()) {
	ql.creating[c] = struct{}{}
	releaseQuota := ql.reserve(c.Identity.Owner, 1, rpc.Limits(c.Limits).MaxBytes)
	return func() {
		releaseQuota()
		ql.wakeSlotWaiters()
	}
}

// creationApplied stops counting a creation as pending, because the state now counts it.
func (ql *quotaLedger) creationApplied(c *pb.MetaCreate) { delete(ql.creating, c) }

// pendingAddresses returns the addresses of the creations that have not been applied yet.
func (ql *quotaLedger) pendingAddresses() (list []string) {
	for c := range ql.creating {
		list = append(list, c.Address)
	}
	return list
}

// hasFreeSlot reports whether one more subscription fits into the cluster even if all pending creations succeed.
func (ql *quotaLedger) hasFreeSlot() bool {
	return ql.machine.count()+len(ql.creating) < ql.cfg.MaxSubscriptions
}

// admitLimits returns the wanted limits, reduced to the owner's quota. If the result depends on pending reservations, it
// returns false and calls retry later.
func (ql *quotaLedger) admitLimits(q *request, s *Subscription, wanted model.Limits, retry func()) (model.Limits, bool) {
	limits := ql.capLimits(s, wanted)
	if pending := ql.reserved[s.Identity.Owner]; pending != nil && limits != wanted {
		pending.wait(q, retry)
		return limits, false
	}
	return limits, true
}

// reservation is the quota that a user's pending operations may use.
type reservation struct {
	usage
	ops     int // pending operations
	waiters []func()
}

// reserve counts subscriptions and bytes against a user's caps until release is called.
func (ql *quotaLedger) reserve(owner string, subs, bytes uint64) (release func()) {
	if subs == 0 && bytes == 0 {
		return func() {}
	}
	r := ql.reserved[owner]
	if r == nil {
		r = &reservation{}
		ql.reserved[owner] = r
	}
	r.ops++
	r.subs += subs
	r.grow(bytes)
	return func() {
		r.ops--
		r.subs -= subs
		r.shrink(bytes)
		if r.ops > 0 {
			return
		}
		delete(ql.reserved, owner)
		for _, retry := range r.waiters {
			retry()
		}
	}
}

// wait calls retry once all of the user's pending operations have been applied, unless the request is complete by then.
func (r *reservation) wait(q *request, retry func()) {
	r.waiters = append(r.waiters, func() {
		if !q.answered {
			retry()
		}
	})
}

// minGrantBytes is the least max-bytes that a new subscription is reduced to. A smaller backlog could not hold one
// large message, so the subscriber would lose messages instead of being refused.
const minGrantBytes = 1 << 20

// admitNew checks a new subscription against its owner's caps, and reduces c's max-bytes to the free quota. If strict, it
// refuses instead of reducing. The subscription that c replaces does not count. If admitNew returns false, it has
// failed the request or will call retry later.
func (ql *quotaLedger) admitNew(q *request, c *pb.MetaCreate, strict bool, retry func()) bool {
	policy, _ := ql.machine.Policy()
	owner, limits := c.Identity.Owner, rpc.Limits(c.Limits)
	caps := policy.CapsFor(owner)
	used, inherited := ql.machine.usageOf(owner), uint64(0)
	if old := ql.machine.sub(c.Replaces); old != nil && !old.State.ended() {
		used.subs--
		inherited = old.Limits.MaxBytes
	}
	pending := ql.reserved[owner]
	if pending != nil {
		used = used.plus(pending.usage)
	}
	granted := used.grant(caps, inherited, limits.MaxBytes)
	var err *rpc.Error
	switch {
	case caps.MaxSubscriptions != model.Unlimited && used.subs >= caps.MaxSubscriptions:
		err = rpc.Errorf(amqp.ErrCondResourceLimitExceeded,
			"user %q has reached the limit of %d durable subscriptions (max-subscriptions under users in the policy)",
			owner, caps.MaxSubscriptions)
	case granted < limits.MaxBytes && (strict || granted < minGrantBytes):
		err = ql.errUserBytes(owner, caps, granted)
	}
	switch {
	case pending != nil && (err != nil || granted < limits.MaxBytes):
		pending.wait(q, retry)
		return false
	case err != nil:
		q.fail(err)
		return false
	}
	limits.MaxBytes = granted
	c.Limits = limits.Encode()
	return true
}

// readerBytes returns the default max-bytes of a non-durable reader: the largest history that it can have, plus an
// ordinary backlog. It leaves the owner half of the free quota, so that reading does not keep the owner from subscribing.
func (ql *quotaLedger) readerBytes(owner, address string) uint64 {
	policy, _ := ql.machine.Policy()
	var history uint64
	for pattern, limits := range policy.Retentions() {
		if model.Subscribes(pattern, address) {
			history = max(history, limits.MaxBytes)
		}
	}
	ordinary, _ := policy.Resolve(address, model.Limits{})
	wanted := ordinary.MaxBytes + min(history, model.Unlimited-ordinary.MaxBytes)
	if quota := policy.CapsFor(owner).MaxBytes; quota != model.Unlimited {
		return min(wanted, max(ql.machine.usageOf(owner).remaining(quota)/2, minGrantBytes))
	}
	return wanted
}

func (ql *quotaLedger) errUserBytes(owner string, caps model.UserCaps, left uint64) *rpc.Error {
	return rpc.Errorf(amqp.ErrCondResourceLimitExceeded,
		"the backlogs of user %q are limited to %d bytes in total (max-bytes under users in the policy), "+
			"of which %d are left for this one",
		owner, caps.MaxBytes, left)
}

// capLimits reduces new limits for a subscription to what its owner's caps leave.
func (ql *quotaLedger) capLimits(s *Subscription, limits model.Limits) model.Limits {
	policy, _ := ql.machine.Policy()
	used := ql.machine.usageOf(s.Identity.Owner)
	if p := ql.reserved[s.Identity.Owner]; p != nil {
		used = used.plus(p.usage)
	}
	limits.MaxBytes = used.grant(policy.CapsFor(s.Identity.Owner), s.Limits.MaxBytes, limits.MaxBytes)
	return withoutReject(s.Identity, limits)
}

// overQuota returns the deleted subscriptions that must be purged, in the order given, for the rest to fit into their
// owners' caps. Live subscriptions take precedence.
func (ql *quotaLedger) overQuota(deleted []*Subscription) map[uint64]bool {
	policy, _ := ql.machine.Policy()
	total := map[string]usage{}
	for _, s := range deleted {
		u, found := total[s.Identity.Owner]
		if !found {
			u = ql.machine.usageOf(s.Identity.Owner)
		}
		u.add(s.Limits.MaxBytes)
		total[s.Identity.Owner] = u
	}
	excess := map[uint64]bool{}
	for _, s := range deleted {
		if u := total[s.Identity.Owner]; u.exceeds(policy.CapsFor(s.Identity.Owner)) {
			excess[s.ID] = true
			u.remove(s.Limits.MaxBytes)
			total[s.Identity.Owner] = u
		}
	}
	return excess
}

// allowedLimits returns the limits that a subscription should have under the current policy and its owner's caps.
func (ql *quotaLedger) allowedLimits(s *Subscription) model.Limits {
	policy, _ := ql.machine.Policy()
	if s.retains() {
		return retentionLimits(policy, s)
	}
	limits, _ := resolveFor(policy, s.Address, s.requested(), s.policyQueue())
	return ql.capLimits(s, limits)
}

// checkQueueCount bounds the queues, which are created on first use, so that random addresses leave capacity for
// subscriptions.
func (ql *quotaLedger) checkQueueCount() *rpc.Error {
	if n, limit := ql.machine.usageOf(Operator).subs, max(ql.cfg.MaxSubscriptions/2, 1); int(n) >= limit {
		return rpc.Errorf(amqp.ErrCondResourceLimitExceeded,
			"the cluster has %d queues and allows at most %d (half of limits.max-subscriptions)", n, limit)
	}
	return nil
}

// admitToCluster reports whether the cluster can take one more subscription. If the cluster is full, it fails the
// request. If only pending creations may fill it, it calls retry later, because one of them may be the requested
// subscription.
func (ql *quotaLedger) admitToCluster(q *request, retry func()) bool {
	switch n := ql.machine.count(); {
	case n >= ql.cfg.MaxSubscriptions:
		q.fail(rpc.Errorf(amqp.ErrCondResourceLimitExceeded,
			"the cluster has %d subscriptions and allows at most %d (limits.max-subscriptions)", n, ql.cfg.MaxSubscriptions))
	case n+len(ql.creating) >= ql.cfg.MaxSubscriptions:
		ql.slotWaiters = append(ql.slotWaiters, retry)
	default:
		return true
	}
	return false
}

// wakeSlotWaiters retries the creations that wait in admitToCluster, once pending creations no longer affect the
// result.
func (ql *quotaLedger) wakeSlotWaiters() {
	if len(ql.creating) > 0 && ql.machine.count() < ql.cfg.MaxSubscriptions {
		return
	}
	waiters := ql.slotWaiters
	ql.slotWaiters = nil
	for _, retry := range waiters {
		retry()
	}
}

// maxSelectors bounds the distinct selectors on one address, because each is evaluated for every message.
const maxSelectors = 250

// admitSelector reports whether the address can take c's selector, and fails the request if not.
func (ql *quotaLedger) admitSelector(q *request, c *pb.MetaCreate) bool {
	if c.Selector == "" {
		return true
	}
	selectors := ql.machine.selectors(c.Address)
	for pending := range ql.creating {
		if pending.Address == c.Address && pending.Selector != "" {
			selectors[pending.Selector]++
		}
	}
	if selectors[c.Selector] > 0 || len(selectors) < maxSelectors {
		return true
	}
	q.fail(rpc.Errorf(amqp.ErrCondResourceLimitExceeded,
		"the subscriptions on %q already have %d different selectors, which is the maximum; "+
			"reuse one, or use a separate address for each kind of message", c.Address, len(selectors)))
	return false
}
