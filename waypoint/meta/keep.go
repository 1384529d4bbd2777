package meta

import (
	"fmt"
	"strings"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// A kept address (peer.AddressPolicy.Kept) is a subscription like any other, which the operator owns and all receivers on the address share. It is made when a
// router asks for it, because somebody publishes to the address or receives from it for the first time.

// An auto-created queue is the same subscription, created because a client expects a queue at an address whose policy
// leaves the type open. Routers learn of it only through its capture, so it stays captured until it is really removed.

// createdByLink is Subscription.CreatedBy of what a client caused to be created.
const createdByLink = "link"

// autoCreated reports whether s is an auto-created queue.
func (s *Subscription) autoCreated() bool { return s.Identity.Queue && s.CreatedBy == createdByLink }

// policyQueue reports whether s is a queue that was created because the policy declared it.
func (s *Subscription) policyQueue() bool { return s.Identity.Queue && !s.autoCreated() }

// queueAllowedBy reports whether the queue s may go on under policy.
func (s *Subscription) queueAllowedBy(policy *rpc.Policy) bool {
	rule := policy.For(s.Address)
	return rule.Kept || s.autoCreated() && rule.AllowsQueue()
}

// Operator owns what policies make. No user's name begins with $.
const Operator = "$operator"

// idleKept is how long a kept address may be unused where the policy does not say: so that addresses with random names don't fill the cluster.
const idleKept = 24 * time.Hour

func keptIdentity(address string) rpc.Identity {
	return rpc.Identity{Owner: Operator, Name: address, Queue: true}
}

// keep finds or creates the queue at an address, and responds when every router with a lease captures it.
func (r *reign) keep(q *request, in *rpc.OpenQueueRequest, awaits uint64) {
	if q.answered {
		return
	}
	if err := r.refused[awaits]; err != nil {
		r.refuse(q, err)
		return
	}
	address := in.Address
	if err := checkSubscription(keptIdentity(address), address, "", rpc.Terminus{}); err != nil {
		r.refuse(q, err)
		return
	}
	s, _ := r.m.find(keptIdentity(address))
	if err := r.checkQueue(in, s); err != nil {
		r.refuse(q, err)
		return
	}
	switch {
	case s == nil:
		if err := r.tooManyKept(); err != nil {
			r.refuse(q, err)
			return
		}
		if r.room(q, func() { r.keep(q, in, 0) }) {
			policy, _ := r.m.Policy()
			r.make(newKept(policy, address), func(out Outcome) { r.keep(q, in, out.ID) })
		}
	case s.State == Creating || s.retires() || !r.m.keeps(s):
		r.park(s.ID, q, func() { r.keep(q, in, s.ID) })
		r.tend(s.ID)
	case s.Epoch > r.confirmedByAll(): // it was out of the capture
		r.whenConfirmed(s.Epoch, func() { r.keep(q, in, s.ID) })
	default:
		r.answer(q, rpc.OpenQueueResponse{
			Sub: s.ID, Name: s.Name(), Limits: s.Limits, Shard: r.m.shard(address), Loss: s.Missed(), AckedLoss: s.Heard,
		})
	}
}

// ensureDeclaredQueues calls then once the queues that the policy declares at the addresses of a partition report are
// active. A declared queue exists only from its first use, and the report needs it to record the gap. A queue that cannot
// be created is skipped.
func (r *reign) ensureDeclaredQueues(q *request, reported []rpc.AddressCount, then func()) {
	policy, _ := r.m.Policy()
	pending := 1
	done := func() {
		if pending--; pending == 0 {
			then()
		}
	}
	var await func(id uint64)
	await = func(id uint64) {
		if s := r.m.sub(id); s == nil || s.State != Creating {
			done()
			return
		}
		r.park(id, q, func() { await(id) })
		r.tend(id)
	}
	for _, c := range reported {
		identity := keptIdentity(c.Address)
		if !policy.For(c.Address).Kept || checkSubscription(identity, c.Address, "", rpc.Terminus{}) != nil {
			continue
		}
		if s, _ := r.m.find(identity); s != nil {
			pending++
			await(s.ID)
		} else if r.tooManyKept() == nil && r.m.count()+len(r.making) < r.cfg.MaxSubscriptions {
			pending++
			r.make(newKept(policy, c.Address), func(out Outcome) { await(out.ID) })
		}
	}
	done()
}

// checkQueue returns why the requested address is not a queue and cannot become one. s is its queue, or nil.
func (r *reign) checkQueue(in *rpc.OpenQueueRequest, s *Subscription) *rpc.Error {
	policy, _ := r.m.Policy()
	rule := policy.For(in.Address)
	var reason string
	switch {
	case rule.Kept || s != nil && s.queueAllowedBy(policy):
		return nil
	case !in.AutoCreate:
		return refusal(amqp.ErrCondPreconditionFailed, "the address %q is not kept (any more), by its policy", in.Address)
	case strings.HasPrefix(in.Address, "$"):
		reason = "addresses that begin with $ are topics of the routers; use it as a topic"
	case !rule.AllowsQueue():
		reason = fmt.Sprintf("its policy sets distribution: %s; use it as a topic, or change the policy", rule.Distribution)
	case !rule.MayAutoCreate():
		reason = "its policy has auto-create-queues: false; declare the queue in the policy with kept: true"
	case s != nil:
		if _, hasBacklog := r.left[s.ID]; !hasBacklog {
			return nil // the old queue is about to be removed
		}
		reason = "the policy stopped declaring it while it was in use; restore kept: true, or remove the old queue"
	case r.m.subscribed(in.Address):
		reason = "it is a topic with durable subscriptions; use it as a topic, or set kept: true in the policy"
	default:
		return nil
	}
	return refusal(amqp.ErrCondNotAllowed, "%q is not a queue: %s", in.Address, reason)
}

// subscribed reports whether an address has an active subscription.
func (m *Machine) subscribed(address string) bool {
	m.mu.RLock()
	defer m.mu.RUnlock()
	for id := range m.onAddress[address] {
		if m.subs[id].State == Active {
			return true
		}
	}
	return false
}

// keeps reports whether the queue s may go on under the policy in force.
func (m *Machine) keeps(s *Subscription) bool {
	policy, _ := m.Policy()
	return s.queueAllowedBy(policy)
}

// unkept counts the addresses that were kept, and still have messages or receivers.
func (m *Machine) unkept() (n int) {
	policy, _ := m.Policy()
	m.mu.RLock()
	defer m.mu.RUnlock()
	for _, s := range m.subs {
		if s.retires() && !s.queueAllowedBy(policy) {
			n++
		}
	}
	return n
}

// tooManyKept bounds the addresses that are made because somebody uses them: random ones must leave room for subscriptions.
func (r *reign) tooManyKept() *rpc.Error {
	if n, most := r.m.usageOf(Operator).subs, max(r.cfg.MaxSubscriptions/2, 1); int(n) >= most {
		return refusal(amqp.ErrCondResourceLimitExceeded, "%d addresses are kept, and no more than %d are (half of limits.max-subscriptions)", n, most)
	}
	return nil
}

func newKept(policy *rpc.Policy, address string) *create {
	c := &create{identity: keptIdentity(address), address: address, by: createdByLink}
	c.terminus = rpc.Terminus{Durable: 2, ExpiryPolicy: "never"}
	declared := policy.For(address).Kept
	if declared {
		c.by = "policy"
	}
	c.limits, _ = resolveFor(policy, address, rpc.Limits{}, declared)
	return c
}

// ResolveKept is Resolve for what the policy keeps of an address, for all who share it.
func ResolveKept(policy *rpc.Policy, address string) rpc.Limits {
	limits, _ := resolveFor(policy, address, rpc.Limits{}, true)
	return limits
}

// resolveFor is Resolve with a default expiry for a queue that the policy declares, which its next use creates again.
// An auto-created queue has no default expiry: its address would silently turn into a topic.
func resolveFor(policy *rpc.Policy, address string, asked rpc.Limits, policyQueue bool) (rpc.Limits, []Adjustment) {
	limits, adjusted := Resolve(policy, address, asked)
	if policyQueue && limits.ExpiresAfterMS == rpc.Unlimited && asked.ExpiresAfterMS == 0 {
		limits.ExpiresAfterMS = uint64(idleKept.Milliseconds())
	}
	return limits, adjusted
}

// takeIdle takes a shard's word that nobody uses some kept addresses. Their publishers have to ask anew before they end: so nothing that is
// accepted goes with them.
func (r *reign) takeIdle(q *request, in *rpc.ReportIdleRequest) {
	for _, id := range in.Subs {
		if s := r.m.sub(id); s != nil && s.Identity.Queue && s.State == Active && !s.retires() {
			r.do(beginRetiring(s), func(Outcome) { r.advance(s.ID) })
		}
	}
	r.answer(q, nil)
}

// beginRetiring returns the first step in removing a queue if it is empty. Without a capture, routers withhold publishes
// to a queue that the policy declares, but would treat an auto-created one as a topic. So that one stays captured, and
// its shard refuses the publishes that arrive after it has ended the cursor.
func beginRetiring(s *Subscription) op {
	if s.autoCreated() {
		return &markRetiring{s.ID}
	}
	return &uncapture{s.ID}
}

func (r *reign) leaveOut(s *Subscription) {
	r.do(&uncapture{s.ID}, func(Outcome) { r.advance(s.ID) })
}

// endKeeping takes out what a policy does not keep any more. It goes before the policy, into the same command: so no router keeps for nobody what is published.
func (r *reign) endKeeping(policy *rpc.Policy) {
	for _, s := range r.m.keptOtherwise(policy) {
		r.leaveOut(s)
	}
}

// retire ends a kept address that is out of the capture, if nobody is there and nothing is left. Else it goes on, if it is still to be kept, or waits until
// somebody removes it, or has it kept again.
func (r *reign) retire(t *task, s *Subscription) {
	r.whenAll(t, s, func() {
		r.errand(t, s, errand{idle: s.ID, done: func(busy *rpc.Error) {
			switch {
			case busy == nil:
				r.log.Info("a kept address is removed, which nobody uses", "address", s.Address, "id", s.ID)
				r.step(t, s.ID, &remove{id: s.ID, reason: "nobody used it"})
			case r.m.keeps(s):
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
	r.do(beginRetiring(s), func(Outcome) {
		r.whenConfirmed(r.m.Epoch(), func() {
			r.errand(t, s, errand{empty: s.ID, done: func(full *rpc.Error) { r.removedIfEmpty(q, t, s, full) }})
		})
	})
}

func (r *reign) removedIfEmpty(q *request, t *task, s *Subscription, full *rpc.Error) {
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
func (m *Machine) keptOtherwise(policy *rpc.Policy) (list []*Subscription) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	for _, s := range m.subs {
		if s.Identity.Queue && s.State == Active && s.Captured && !s.queueAllowedBy(policy) {
			list = append(list, s)
		}
	}
	return list
}
