package meta

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// quotaLedger enforces the cluster's limits on subscriptions and selectors, and the caps on each user's subscriptions.
//
// The limits must hold under concurrent requests, so an operation reserves its share until it has been applied. If a
// request fails only because of reservations, it waits until those operations have been applied and is then decided again.
type quotaLedger struct {
	*env
	reserved    map[string]*promises // by owner
	creating    map[*create]struct{} // creations that have not been applied yet
	slotWaiters []func()             // creations that wait for those in creating
}

func newQuotaLedger(e *env) *quotaLedger {
	return &quotaLedger{env: e, reserved: map[string]*promises{}, creating: map[*create]struct{}{}}
}

// reserveCreation reserves a slot and the owner's quota for a new subscription. When the operation has been applied, the
// caller must call creationApplied at once, and release after it has handled the outcome.
func (ql *quotaLedger) reserveCreation(c *create) (release func()) {
	ql.creating[c] = struct{}{}
	releaseQuota := ql.reserve(c.identity.Owner, 1, c.limits.MaxBytes)
	return func() {
		releaseQuota()
		ql.wakeSlotWaiters()
	}
}

// creationApplied stops counting a creation as pending, because the state now counts it.
func (ql *quotaLedger) creationApplied(c *create) { delete(ql.creating, c) }

// hasFreeSlot reports whether one more subscription fits into the cluster even if all pending creations succeed.
func (ql *quotaLedger) hasFreeSlot() bool {
	return ql.machine.count()+len(ql.creating) < ql.cfg.MaxSubscriptions
}

// admitLimits returns the wanted limits, reduced to the owner's quota. If the result depends on pending reservations, it
// returns false and calls retry later.
func (ql *quotaLedger) admitLimits(q *request, s *Subscription, wanted rpc.Limits, retry func()) (rpc.Limits, bool) {
	limits := ql.capLimits(s, wanted)
	if pending := ql.reserved[s.Identity.Owner]; pending != nil && limits != wanted {
		pending.wait(q, retry)
		return limits, false
	}
	return limits, true
}

// promises are what a user's operations on their way may take.
type promises struct {
	usage
	n       int // operations
	waiting []func()
}

// pledge counts what an operation may take until the function that it returns is called.
func (ql *quotaLedger) reserve(owner string, subs, bytes uint64) (over func()) {
	if subs == 0 && bytes == 0 {
		return func() {}
	}
	p := ql.reserved[owner]
	if p == nil {
		p = &promises{}
		ql.reserved[owner] = p
	}
	p.n++
	p.subs += subs
	p.grow(bytes)
	return func() {
		p.n--
		p.subs -= subs
		p.shrink(bytes)
		if p.n > 0 {
			return
		}
		delete(ql.reserved, owner)
		for _, again := range p.waiting {
			again()
		}
	}
}

func (p *promises) wait(q *request, again func()) {
	p.waiting = append(p.waiting, func() {
		if !q.answered {
			again()
		}
	})
}

// leastBytes is what is worth having: less would not hold a message of some size, and who asked for more would lose all in silence.
const leastBytes = 1 << 20

// cutNew cuts a new subscription down to what its user's caps leave, or refuses it: if it is strict, also where it would only be cut. replaces is the one
// that ends when it begins. It has again called, and returns false, if that can't be said yet.
func (ql *quotaLedger) admitNew(q *request, c *create, strict bool, again func()) bool {
	policy, _ := ql.machine.Policy()
	owner := c.identity.Owner
	caps := policy.CapsOf(owner)
	used, has := ql.machine.usageOf(owner), uint64(0)
	if old := ql.machine.sub(c.replaces); old != nil && !old.State.ended() {
		used.subs--
		has = old.Limits.MaxBytes
	}
	promised := ql.reserved[owner]
	if promised != nil {
		used = used.with(promised.usage)
	}
	gets := used.grant(caps, has, c.limits.MaxBytes)
	var err *rpc.Error
	switch {
	case caps.MaxSubscriptions != rpc.Unlimited && used.subs >= caps.MaxSubscriptions:
		err = refusal(amqp.ErrCondResourceLimitExceeded, "the user %q may have %d durable subscriptions (max-subscriptions of users in the policy), and has them", owner, caps.MaxSubscriptions)
	case gets < c.limits.MaxBytes && (strict || gets < leastBytes):
		err = ql.errUserBytes(owner, caps, gets)
	}
	switch {
	case promised != nil && (err != nil || gets < c.limits.MaxBytes):
		promised.wait(q, again)
		return false
	case err != nil:
		q.fail(err)
		return false
	}
	c.limits.MaxBytes = gets
	return true
}

func (ql *quotaLedger) errUserBytes(owner string, caps rpc.UserCaps, left uint64) *rpc.Error {
	return refusal(amqp.ErrCondResourceLimitExceeded, "all backlogs of the user %q may have %d bytes together (max-bytes of users in the policy), of which %d are left for this one",
		owner, caps.MaxBytes, left)
}

// cutTo cuts other limits for a subscription down to what its user's caps leave now.
func (ql *quotaLedger) capLimits(s *Subscription, limits rpc.Limits) rpc.Limits {
	policy, _ := ql.machine.Policy()
	used := ql.machine.usageOf(s.Identity.Owner)
	if p := ql.reserved[s.Identity.Owner]; p != nil {
		used = used.with(p.usage)
	}
	limits.MaxBytes = used.grant(policy.CapsOf(s.Identity.Owner), s.Limits.MaxBytes, limits.MaxBytes)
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
		if u := with[s.Identity.Owner]; u.above(policy.CapsOf(s.Identity.Owner)) {
			none[s.ID] = true
			u.remove(s.Limits.MaxBytes)
			with[s.Identity.Owner] = u
		}
	}
	return none
}

// changeable tells whether other limits for a subscription can be decided now, and what they come to. If not it has again called later.
func (lc *lifecycle) planLimits(q *request, s *Subscription, wanted rpc.Limits, again func()) (limits rpc.Limits, ok bool) {
	if _, is := lc.changing[s.ID]; is {
		lc.park(s.ID, q, again)
		return limits, false
	}
	return lc.quotas.admitLimits(q, s, wanted, again)
}

// change commits other limits for a subscription, one after the other: each counts from those before. The next step waits for it.
func (lc *lifecycle) changeLimits(s *Subscription, limits rpc.Limits, o op, done func(Outcome)) {
	lc.changing[s.ID] = struct{}{}
	over := lc.quotas.reserve(s.Identity.Owner, 0, limits.MaxBytes-min(limits.MaxBytes, s.Limits.MaxBytes))
	lc.proposer.add(o, func(out Outcome) {
		delete(lc.changing, s.ID)
		lc.advance(s.ID)
		done(out)
		over()
	})
}
