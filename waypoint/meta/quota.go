package meta

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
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
	releaseQuota := ql.reserve(c.Identity.Owner, 1, limitsOf(c.Limits).MaxBytes)
	return func() {
		releaseQuota()
		ql.wakeSlotWaiters()
	}
}

// creationApplied stops counting a creation as pending, because the state now counts it.
func (ql *quotaLedger) creationApplied(c *pb.MetaCreate) { delete(ql.creating, c) }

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

// reservation are what a user's operations on their way may take.
type reservation struct {
	usage
	ops     int // operations
	waiters []func()
}

// pledge counts what an operation may take until the function that it returns is called.
func (ql *quotaLedger) reserve(owner string, subs, bytes uint64) (over func()) {
	if subs == 0 && bytes == 0 {
		return func() {}
	}
	p := ql.reserved[owner]
	if p == nil {
		p = &reservation{}
		ql.reserved[owner] = p
	}
	p.ops++
	p.subs += subs
	p.grow(bytes)
	return func() {
		p.ops--
		p.subs -= subs
		p.shrink(bytes)
		if p.ops > 0 {
			return
		}
		delete(ql.reserved, owner)
		for _, again := range p.waiters {
			again()
		}
	}
}

func (p *reservation) wait(q *request, again func()) {
	p.waiters = append(p.waiters, func() {
		if !q.answered {
			again()
		}
	})
}

// minGrantBytes is what is worth having: less would not hold a message of some size, and who asked for more would lose all in silence.
const minGrantBytes = 1 << 20

// cutNew cuts a new subscription down to what its user's caps leave, or refuses it: if it is strict, also where it would only be cut. replaces is the one
// that ends when it begins. It has again called, and returns false, if that can't be said yet.
func (ql *quotaLedger) admitNew(q *request, c *pb.MetaCreate, strict bool, again func()) bool {
	policy, _ := ql.machine.Policy()
	owner, limits := c.Identity.Owner, limitsOf(c.Limits)
	caps := policy.CapsFor(owner)
	used, has := ql.machine.usageOf(owner), uint64(0)
	if old := ql.machine.sub(c.Replaces); old != nil && !old.State.ended() {
		used.subs--
		has = old.Limits.MaxBytes
	}
	promised := ql.reserved[owner]
	if promised != nil {
		used = used.with(promised.usage)
	}
	gets := used.grant(caps, has, limits.MaxBytes)
	var err *rpc.Error
	switch {
	case caps.MaxSubscriptions != model.Unlimited && used.subs >= caps.MaxSubscriptions:
		err = refusal(amqp.ErrCondResourceLimitExceeded, "the user %q may have %d durable subscriptions (max-subscriptions of users in the policy), and has them", owner, caps.MaxSubscriptions)
	case gets < limits.MaxBytes && (strict || gets < minGrantBytes):
		err = ql.errUserBytes(owner, caps, gets)
	}
	switch {
	case promised != nil && (err != nil || gets < limits.MaxBytes):
		promised.wait(q, again)
		return false
	case err != nil:
		q.fail(err)
		return false
	}
	limits.MaxBytes = gets
	c.Limits = limits.Encode()
	return true
}

func (ql *quotaLedger) errUserBytes(owner string, caps model.UserCaps, left uint64) *rpc.Error {
	return refusal(amqp.ErrCondResourceLimitExceeded, "all backlogs of the user %q may have %d bytes together (max-bytes of users in the policy), of which %d are left for this one",
		owner, caps.MaxBytes, left)
}

// cutTo cuts other limits for a subscription down to what its user's caps leave now.
func (ql *quotaLedger) capLimits(s *Subscription, limits model.Limits) model.Limits {
	policy, _ := ql.machine.Policy()
	used := ql.machine.usageOf(s.Identity.Owner)
	if p := ql.reserved[s.Identity.Owner]; p != nil {
		used = used.with(p.usage)
	}
	limits.MaxBytes = used.grant(policy.CapsFor(s.Identity.Owner), s.Limits.MaxBytes, limits.MaxBytes)
	return limits
}

// noRoom finds those deleted subscriptions that their users' caps leave no room for, the first ones first: who is there goes before who could come back.
func (ql *quotaLedger) overQuota(deleted []*Subscription) map[uint64]bool {
	policy, _ := ql.machine.Policy()
	with := map[string]usage{}
	for _, s := range deleted {
		u, found := with[s.Identity.Owner]
		if !found {
			u = ql.machine.usageOf(s.Identity.Owner)
		}
		u.add(s.Limits.MaxBytes)
		with[s.Identity.Owner] = u
	}
	none := map[uint64]bool{}
	for _, s := range deleted {
		if u := with[s.Identity.Owner]; u.above(policy.CapsFor(s.Identity.Owner)) {
			none[s.ID] = true
			u.remove(s.Limits.MaxBytes)
			with[s.Identity.Owner] = u
		}
	}
	return none
}

// allowed is what the policy gives a subscription for what was asked for, beside what its user has else.
func (ql *quotaLedger) allowedLimits(s *Subscription) model.Limits {
	policy, _ := ql.machine.Policy()
	limits, _ := resolveFor(policy, s.Address, s.requested(), s.policyQueue())
	return ql.capLimits(s, limits)
}

// tooManyKept bounds the addresses that are made because somebody uses them: random ones must leave room for subscriptions.
func (ql *quotaLedger) checkQueueCount() *rpc.Error {
	if n, most := ql.machine.usageOf(Operator).subs, max(ql.cfg.MaxSubscriptions/2, 1); int(n) >= most {
		return refusal(amqp.ErrCondResourceLimitExceeded, "%d addresses are kept, and no more than %d are (half of limits.max-subscriptions)", n, most)
	}
	return nil
}

func (ql *quotaLedger) errTooManySubscriptions() *rpc.Error {
	return refusal(amqp.ErrCondResourceLimitExceeded, "the cluster has %d subscriptions, and takes no more than %d (limits.max-subscriptions)", ql.machine.count(), ql.cfg.MaxSubscriptions)
}

// room says whether there is room for one more subscription. If there is none it refuses the request, or, if only those on their way
// may leave none, has it look again when they are there: one of them may be the very same.
func (ql *quotaLedger) admitToCluster(q *request, again func()) bool {
	switch n := ql.machine.count(); {
	case n >= ql.cfg.MaxSubscriptions:
		q.fail(ql.errTooManySubscriptions())
	case n+len(ql.creating) >= ql.cfg.MaxSubscriptions:
		ql.slotWaiters = append(ql.slotWaiters, again)
	default:
		return true
	}
	return false
}

// uncrowd has those look again that waited for room, when there is none or nobody else can take it.
func (ql *quotaLedger) wakeSlotWaiters() {
	if len(ql.creating) > 0 && ql.machine.count() < ql.cfg.MaxSubscriptions {
		return
	}
	crowd := ql.slotWaiters
	ql.slotWaiters = nil
	for _, again := range crowd {
		again()
	}
}

// maxSelectors is how many selectors the subscriptions on one address have at most: each is evaluated for each message.
const maxSelectors = 250

// selectable says whether a subscription may have its selector, and refuses the request if not.
func (ql *quotaLedger) admitSelector(q *request, c *pb.MetaCreate) bool {
	if c.Selector == "" {
		return true
	}
	has := ql.machine.selectors(c.Address)
	for coming := range ql.creating {
		if coming.Address == c.Address && coming.Selector != "" {
			has[coming.Selector] = struct{}{}
		}
	}
	if _, known := has[c.Selector]; known || len(has) < maxSelectors {
		return true
	}
	q.fail(refusal(amqp.ErrCondResourceLimitExceeded, "the subscriptions on %q have %d different selectors, and no more are taken: use one that is there, or an address for each kind of message", c.Address, len(has)))
	return false
}
