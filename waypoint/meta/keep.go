package meta

import (
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/peer"
)

// A kept address (peer.AddressPolicy.Kept) is a subscription like any other, which the operator owns and all receivers on the address share. It is made when a
// router asks for it, because somebody publishes to the address or receives from it for the first time.

// Operator owns what policies make. No user's name begins with $.
const Operator = "$operator"

// idleKept is how long a kept address may be unused where the policy does not say: so that addresses with random names don't fill the cluster.
const idleKept = 24 * time.Hour

func keptIdentity(address string) peer.Identity {
	return peer.Identity{Owner: Operator, Name: address, Kept: true}
}

// keep answers a router when the address is kept.
func (r *reign) keep(q *request, address string, awaits uint64) {
	if q.answered {
		return
	}
	if err := r.refused[awaits]; err != nil {
		r.refuse(q, err)
		return
	}
	if err := checkSubscription(keptIdentity(address), address, "", peer.Terminus{}); err != nil {
		r.refuse(q, err)
		return
	}
	if !r.m.keeps(address) {
		r.refuse(q, refusal(amqp.ErrCondPreconditionFailed, "the address %q is not kept (any more), by its policy", address))
		return
	}
	switch s, _ := r.m.find(keptIdentity(address)); {
	case s == nil:
		if err := r.tooManyKept(); err != nil {
			r.refuse(q, err)
			return
		}
		if r.room(q, func() { r.keep(q, address, 0) }) {
			policy, _ := r.m.Policy()
			r.make(newKept(policy, address), func(out Outcome) { r.keep(q, address, out.ID) })
		}
	case s.State == Creating || s.retires():
		r.park(s.ID, q, func() { r.keep(q, address, s.ID) })
		r.tend(s.ID)
	case s.Epoch > r.confirmedByAll(): // it was out of the capture
		r.whenConfirmed(s.Epoch, func() { r.keep(q, address, s.ID) })
	default:
		r.answer(q, peer.KeepResponse{Sub: s.ID, Name: s.Name(), Limits: s.Limits, Shard: r.m.shard(address)})
	}
}

// keeps says whether the policy in force keeps an address.
func (m *Machine) keeps(address string) bool {
	policy, _ := m.Policy()
	return policy.For(address).Kept
}

// unkept counts the addresses that were kept, and still have messages or receivers.
func (m *Machine) unkept() (n int) {
	policy, _ := m.Policy()
	m.mu.RLock()
	defer m.mu.RUnlock()
	for _, s := range m.subs {
		if s.retires() && !policy.For(s.Address).Kept {
			n++
		}
	}
	return n
}

// tooManyKept bounds the addresses that are made because somebody uses them: random ones must leave room for subscriptions.
func (r *reign) tooManyKept() *peer.Error {
	if n, most := r.m.usageOf(Operator).subs, max(r.cfg.MaxSubscriptions/2, 1); int(n) >= most {
		return refusal(amqp.ErrCondResourceLimitExceeded, "%d addresses are kept, and no more than %d are (half of limits.max-subscriptions)", n, most)
	}
	return nil
}

func newKept(policy *peer.Policy, address string) *create {
	return &create{identity: keptIdentity(address), address: address, terminus: peer.Terminus{Durable: 2, ExpiryPolicy: "never"}, limits: ResolveKept(policy, address), by: "policy"}
}

// ResolveKept is Resolve for what the policy keeps of an address, for all who share it.
func ResolveKept(policy *peer.Policy, address string) peer.Limits {
	limits, _ := resolveFor(policy, address, peer.Limits{}, true)
	return limits
}

// resolveFor is Resolve for a subscription that may be a kept address: one that nobody uses goes, unless an operator has given it the limit `none`.
func resolveFor(policy *peer.Policy, address string, asked peer.Limits, kept bool) (peer.Limits, []Adjustment) {
	limits, adjusted := Resolve(policy, address, asked)
	if kept && limits.ExpiresAfterMS == peer.Unlimited && asked.ExpiresAfterMS == 0 {
		limits.ExpiresAfterMS = uint64(idleKept.Milliseconds())
	}
	return limits, adjusted
}

// takeIdle takes a shard's word that nobody uses some kept addresses. Their publishers have to ask anew before they end: so nothing that is
// accepted goes with them.
func (r *reign) takeIdle(q *request, in *peer.IdleRequest) {
	for _, id := range in.Subs {
		if s := r.m.sub(id); s != nil && s.Identity.Kept && s.State == Active && s.Captured {
			r.leaveOut(s)
		}
	}
	r.answer(q, nil)
}

func (r *reign) leaveOut(s *Subscription) {
	r.do(&uncapture{s.ID}, func(Outcome) { r.advance(s.ID) })
}

// endKeeping takes out what a policy does not keep any more. It goes before the policy, into the same command: so no router keeps for nobody what is published.
func (r *reign) endKeeping(policy *peer.Policy) {
	for _, s := range r.m.keptOtherwise(policy) {
		r.leaveOut(s)
	}
}

// retire ends a kept address that is out of the capture, if nobody is there and nothing is left. Else it goes on, if it is still to be kept, or waits until
// somebody removes it, or has it kept again.
func (r *reign) retire(t *task, s *Subscription) {
	r.whenAll(t, s, func() {
		r.errand(t, s, errand{idle: s.ID, done: func(busy *peer.Error) {
			switch {
			case busy == nil:
				r.log.Info("a kept address is removed, which nobody uses", "address", s.Address, "id", s.ID)
				r.step(t, s.ID, &remove{id: s.ID, reason: "nobody used it"})
			case r.m.keeps(s.Address):
				delete(r.left, s.ID)
				r.step(t, s.ID, &capture{s.ID, s.LimitsKept})
			default:
				r.logLeft(s)
				delete(r.tasks, s.ID) // the next tick asks again
				r.unpark(s.ID)
			}
		}})
	})
}

// removeEmpty removes a kept address for an operator, unless something is kept of it, which could not come back. As in retire, it is out of the capture before the shard
// looks: so what is accepted until then is found, and the address goes on.
func (r *reign) removeEmpty(q *request, s *Subscription) {
	if s.State == Creating || r.tasks[s.ID] != nil {
		r.park(s.ID, q, func() {
			if now := r.m.sub(s.ID); now == nil || now.State == Removing {
				r.answerWhenGone(q, s.ID)
			} else {
				r.removeEmpty(q, now)
			}
		})
		r.tend(s.ID)
		return
	}
	t := &task{busy: true} // nobody else takes a step of it meanwhile
	r.tasks[s.ID] = t
	r.do(&uncapture{s.ID}, func(Outcome) {
		r.whenConfirmed(r.m.Epoch(), func() {
			r.errand(t, s, errand{empty: s.ID, done: func(full *peer.Error) { r.removedIfEmpty(q, t, s, full) }})
		})
	})
}

func (r *reign) removedIfEmpty(q *request, t *task, s *Subscription, full *peer.Error) {
	if full != nil {
		r.refuse(q, refusal(amqp.ErrCondPreconditionFailed,
			"%q is kept for all receivers there, and can't come back once it is removed: its backlog would be gone for good; say now (--now) if that is meant", s.Address))
		r.advance(s.ID) // it goes on, as retire has it
		return
	}
	r.log.Info("a kept address is removed", "address", s.Address, "id", s.ID, "reason", removedByOperator)
	r.answerWhenGone(q, s.ID)
	r.step(t, s.ID, &remove{id: s.ID, reason: removedByOperator})
}

func (r *reign) logLeft(s *Subscription) {
	if _, told := r.left[s.ID]; told {
		return
	}
	r.left[s.ID] = struct{}{}
	r.log.Warn("no policy keeps this address any more, and it has messages left, or receivers: remove it (posthouse subscription rm --now), or have it kept again",
		"address", s.Address, "id", s.ID)
}

// keptOtherwise lists the kept addresses that a policy does not keep.
func (m *Machine) keptOtherwise(policy *peer.Policy) (list []*Subscription) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	for _, s := range m.subs {
		if s.Identity.Kept && s.State == Active && s.Captured && !policy.For(s.Address).Kept {
			list = append(list, s)
		}
	}
	return list
}
