package meta

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// The caps of a user (peer.UserCaps) hold however many of its subscriptions are made or changed at the same time: what is on its way is promised,
// and counts. Where only that may leave too little, a request waits until it is known what became of it.

// promises are what a user's operations on their way may take.
type promises struct {
	usage
	n       int // operations
	waiting []func()
}

// pledge counts what an operation may take until the function that it returns is called.
func (r *reign) pledge(owner string, subs, bytes uint64) (over func()) {
	if subs == 0 && bytes == 0 {
		return func() {}
	}
	p := r.promised[owner]
	if p == nil {
		p = &promises{}
		r.promised[owner] = p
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
		delete(r.promised, owner)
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
func (r *reign) cutNew(q *request, c *create, strict bool, again func()) bool {
	policy, _ := r.m.Policy()
	owner := c.identity.Owner
	caps := policy.CapsOf(owner)
	used, has := r.m.usageOf(owner), uint64(0)
	if old := r.m.sub(c.replaces); old != nil && !old.State.ended() {
		used.subs--
		has = old.Limits.MaxBytes
	}
	promised := r.promised[owner]
	if promised != nil {
		used = used.with(promised.usage)
	}
	gets := used.grant(caps, has, c.limits.MaxBytes)
	var err *rpc.Error
	switch {
	case caps.MaxSubscriptions != rpc.Unlimited && used.subs >= caps.MaxSubscriptions:
		err = refusal(amqp.ErrCondResourceLimitExceeded, "the user %q may have %d durable subscriptions (max-subscriptions of users in the policy), and has them", owner, caps.MaxSubscriptions)
	case gets < c.limits.MaxBytes && (strict || gets < leastBytes):
		err = r.noBytes(owner, caps, gets)
	}
	switch {
	case promised != nil && (err != nil || gets < c.limits.MaxBytes):
		promised.wait(q, again)
		return false
	case err != nil:
		r.refuse(q, err)
		return false
	}
	c.limits.MaxBytes = gets
	return true
}

func (r *reign) noBytes(owner string, caps rpc.UserCaps, left uint64) *rpc.Error {
	return refusal(amqp.ErrCondResourceLimitExceeded, "all backlogs of the user %q may have %d bytes together (max-bytes of users in the policy), of which %d are left for this one",
		owner, caps.MaxBytes, left)
}

// cutTo cuts other limits for a subscription down to what its user's caps leave now.
func (r *reign) cutTo(s *Subscription, limits rpc.Limits) rpc.Limits {
	policy, _ := r.m.Policy()
	used := r.m.usageOf(s.Identity.Owner)
	if p := r.promised[s.Identity.Owner]; p != nil {
		used = used.with(p.usage)
	}
	limits.MaxBytes = used.grant(policy.CapsOf(s.Identity.Owner), s.Limits.MaxBytes, limits.MaxBytes)
	return limits
}

// noRoom finds those deleted subscriptions that their users' caps leave no room for, the first ones first: who is there goes before who could come back.
func (r *reign) noRoom(deleted []*Subscription) map[uint64]bool {
	policy, _ := r.m.Policy()
	with := map[string]usage{}
	for _, s := range deleted {
		u, found := with[s.Identity.Owner]
		if !found {
			u = r.m.usageOf(s.Identity.Owner)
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
func (r *reign) changeable(q *request, s *Subscription, wanted rpc.Limits, again func()) (limits rpc.Limits, ok bool) {
	if _, is := r.changing[s.ID]; is {
		r.park(s.ID, q, again)
		return limits, false
	}
	limits = r.cutTo(s, wanted)
	if p := r.promised[s.Identity.Owner]; p != nil && limits != wanted {
		p.wait(q, again)
		return limits, false
	}
	return limits, true
}

// change commits other limits for a subscription, one after the other: each counts from those before. The next step waits for it.
func (r *reign) change(s *Subscription, limits rpc.Limits, o op, done func(Outcome)) {
	r.changing[s.ID] = struct{}{}
	over := r.pledge(s.Identity.Owner, 0, limits.MaxBytes-min(limits.MaxBytes, s.Limits.MaxBytes))
	r.do(o, func(out Outcome) {
		delete(r.changing, s.ID)
		r.advance(s.ID)
		done(out)
		over()
	})
}
