package meta

import (
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// work is what the leader does for subscriptions, one step after the other:
//
//	creating:  cursor at its start position (shard) -> captured (meta) -> every lease at that epoch -> active (meta)
//	kept address that nobody uses:  not captured (meta) -> every lease at that epoch -> cursor ended, if nobody is there (shard) -> removing
//	removing:  not captured (meta) -> every lease at that epoch -> cursor ended (shard) -> gone (meta)
//
// Each step can be done again without harm, and what comes next is read from the state, so a new leader goes on where the last
// one was. What is `creating` is always finished, whether or not anybody still waits for it: an attach that was sent and not
// answered may have worked, and its sender finds the subscription when it asks again. It is undone only if the shard refuses
// it, or somebody removes it.
type lifecycle struct {
	*env
	leases   *leaseTable
	shardOps *shardCaller
	quotas   *quotaLedger

	// All maps are keyed by subscription ID.
	tasks       map[uint64]*task
	parked      map[uint64][]parked   // requests that wait for the subscription's next step
	changing    map[uint64]struct{}   // a change of limits is being committed
	startErrors map[uint64]*rpc.Error // the shard refused the cursor; the waiting requests get this error
	createdAt   map[uint64]time.Time  // when this leader proposed the creation, for the activation metric
	orphans     map[uint64]struct{}   // queues that the policy no longer declares, but that are still in use
}

func newLifecycle(e *env, leases *leaseTable, shardOps *shardCaller, quotas *quotaLedger) *lifecycle {
	return &lifecycle{
		env: e, leases: leases, shardOps: shardOps, quotas: quotas,
		tasks: map[uint64]*task{}, parked: map[uint64][]parked{}, changing: map[uint64]struct{}{},
		startErrors: map[uint64]*rpc.Error{}, createdAt: map[uint64]time.Time{}, orphans: map[uint64]struct{}{},
	}
}

// startError returns the error with which the shard refused a new subscription's cursor, or nil.
func (lc *lifecycle) startError(id uint64) *rpc.Error { return lc.startErrors[id] }

// isOrphan reports whether a queue was found to be in use after the policy had stopped declaring it.
func (lc *lifecycle) isOrphan(id uint64) bool {
	_, ok := lc.orphans[id]
	return ok
}

// task is a step of a subscription that is under way.
type task struct{ busy bool }

// advance takes the next step of a subscription, unless one is under way, and then lets those who wait for it look again.
func (lc *lifecycle) advance(id uint64) {
	s := lc.machine.sub(id)
	if s == nil {
		delete(lc.tasks, id)
		delete(lc.createdAt, id)
		delete(lc.orphans, id)
		lc.unpark(id)
		delete(lc.startErrors, id)
		return
	}
	t := lc.tasks[id]
	if t == nil {
		t = &task{}
		lc.tasks[id] = t
	}
	if _, changing := lc.changing[id]; t.busy || changing {
		return
	}
	switch {
	case s.State == Creating && !s.HasInterest:
		lc.startCursor(t, s)
	case s.State == Creating:
		lc.whenEpochConfirmed(t, s, func() {
			lc.commitStep(t, id, &pb.MetaActivate{Id: id, UndeleteMs: lc.cfg.UndeleteWindow.Milliseconds()})
		})
	case s.State == Active && lc.quotas.allowedLimits(s) != s.Limits:
		limits := lc.quotas.allowedLimits(s) // the policy has changed, or its user's other subscriptions leave more
		lc.changeLimits(s, limits, &pb.MetaAdjustLimits{Id: id, Limits: limits.Encode()}, func(outcome) {})
	case (s.State == Active || s.State == Deleted) && s.ShardLimitsVersion != s.LimitsVersion:
		lc.sendLimits(t, s)
	case s.State == Deleted:
		delete(lc.tasks, id)
	case s.State == Active && s.Identity.Queue && s.HasInterest && !lc.machine.allowsQueue(s):
		lc.commitStep(t, id, &pb.MetaRemoveInterest{Id: id}) // the policy has changed while it was being made
	case s.isRetiring():
		lc.retire(t, s)
	case s.State == Active:
		delete(lc.tasks, id)
		lc.observeActive(s)
		if s.Replaces != 0 && lc.machine.sub(s.Replaces) != nil {
			lc.advance(s.Replaces)
		}
	case s.HasInterest:
		lc.commitStep(t, id, &pb.MetaRemoveInterest{Id: id})
	default:
		lc.whenEpochConfirmed(t, s, func() { lc.endCursor(t, s) })
	}
	lc.unpark(id)
}

// step commits one operation and goes on.
func (lc *lifecycle) commitStep(t *task, id uint64, o op) {
	t.busy = true
	lc.proposer.add(o, func(outcome) {
		t.busy = false
		lc.advance(id)
	})
}

// whenAll has fn called when the epoch that the subscription needs is confirmed, and it is still the same then.
func (lc *lifecycle) whenEpochConfirmed(t *task, s *Subscription, fn func()) {
	if s.Epoch <= lc.leases.minConfirmedEpoch() {
		fn()
		return
	}
	t.busy = true
	lc.leases.whenConfirmed(s.Epoch, func() {
		t.busy = false
		lc.advance(s.ID) // from the state as it is then
	})
}

func (lc *lifecycle) startCursor(t *task, s *Subscription) {
	version := s.LimitsVersion
	start := rpc.StartCursor{Sub: s.ID, Address: s.Address, Selector: s.Selector, Owner: s.Identity.Owner, Name: s.Name(), Limits: s.Limits, Shared: s.Identity.Queue}
	lc.callShard(t, s, shardOp{start: &start, done: func(refusal *rpc.Error) {
		if refusal != nil {
			lc.log.Warn("a shard refuses a new subscription", "subscription", s.Name(), "id", s.ID, "error", refusal)
			lc.startErrors[s.ID] = refusal
			lc.commitStep(t, s.ID, &pb.MetaRemove{Id: s.ID, Reason: "refused by the shard: " + refusal.Error()})
			return
		}
		lc.commitStep(t, s.ID, &pb.MetaAddInterest{Id: s.ID, ShardLimitsVersion: version})
	}})
}

func (lc *lifecycle) sendLimits(t *task, s *Subscription) {
	version := s.LimitsVersion
	lc.callShard(t, s, shardOp{limits: cursorLimits(s), done: func(refusal *rpc.Error) {
		if refusal != nil {
			// They were held against the policy before, so this is a disagreement between versions. Asking for ever would not
			// settle it.
			lc.log.Error("a shard refuses limits", "subscription", s.Name(), "id", s.ID, "error", refusal)
		}
		lc.commitStep(t, s.ID, &pb.MetaLimitsApplied{Id: s.ID, Version: version})
	}})
}

func (lc *lifecycle) endCursor(t *task, s *Subscription) {
	lc.callShard(t, s, shardOp{end: s.ID, done: func(*rpc.Error) { lc.commitStep(t, s.ID, &pb.MetaFinishRemoval{Id: s.ID}) }})
}

func (lc *lifecycle) callShard(t *task, s *Subscription, e shardOp) {
	t.busy = true
	done := e.done
	e.done = func(refusal *rpc.Error) {
		t.busy = false
		done(refusal)
	}
	lc.shardOps.add(lc.machine.shard(s.Address), e)
}

func (lc *lifecycle) observeActive(s *Subscription) {
	if began, ok := lc.createdAt[s.ID]; ok {
		delete(lc.createdAt, s.ID)
		lc.metrics.activation.Observe(time.Since(began).Seconds())
		lc.log.Info("a durable subscription is active", "subscription", s.Name(), "id", s.ID, "address", s.Address, "owner", s.Identity.Owner)
	}
}

// parked waits for a subscription to take a step.
type parked struct {
	q     *request
	again func()
}

// park has again called when the subscription has taken a step, if the request is not answered by then.
func (lc *lifecycle) park(id uint64, q *request, again func()) {
	lc.parked[id] = append(lc.parked[id], parked{q, again})
}

func (lc *lifecycle) unpark(id uint64) {
	list := lc.parked[id]
	if len(list) == 0 {
		return
	}
	delete(lc.parked, id)
	for _, p := range list {
		if !p.q.answered {
			p.again()
		}
	}
}

// dropFinishedWaiters forgets the parked requests that have timed out.
func (lc *lifecycle) dropFinishedWaiters() {
	for id, list := range lc.parked {
		if list = slices.DeleteFunc(list, func(p parked) bool { return p.q.answered }); len(list) == 0 {
			delete(lc.parked, id)
		} else {
			lc.parked[id] = list
		}
	}
}

// changeable tells whether other limits for a subscription can be decided now, and what they come to. If not it has again called later.
func (lc *lifecycle) planLimits(q *request, s *Subscription, wanted model.Limits, again func()) (limits model.Limits, ok bool) {
	if _, is := lc.changing[s.ID]; is {
		lc.park(s.ID, q, again)
		return limits, false
	}
	return lc.quotas.admitLimits(q, s, wanted, again)
}

// change commits other limits for a subscription, one after the other: each counts from those before. The next step waits for it.
func (lc *lifecycle) changeLimits(s *Subscription, limits model.Limits, o op, done func(outcome)) {
	lc.changing[s.ID] = struct{}{}
	over := lc.quotas.reserve(s.Identity.Owner, 0, limits.MaxBytes-min(limits.MaxBytes, s.Limits.MaxBytes))
	lc.proposer.add(o, func(out outcome) {
		delete(lc.changing, s.ID)
		lc.advance(s.ID)
		done(out)
		over()
	})
}

// tend makes sure that somebody works at a subscription that is waited for.
func (lc *lifecycle) ensureTask(id uint64) {
	if lc.tasks[id] == nil {
		lc.loop.Post(func() { lc.advance(id) })
	}
}

// make commits a new subscription and goes to work at it.
func (lc *lifecycle) create(c *pb.MetaCreate, done func(outcome)) {
	began := time.Now()
	release := lc.quotas.reserveCreation(c)
	lc.proposer.add(c, func(out outcome) {
		lc.quotas.creationApplied(c)
		defer release()
		if out.code == codeOK {
			lc.createdAt[out.id] = began
			lc.advance(out.id)
		}
		done(out)
	})
}

// commitRemoval ends a subscription, whoever asks.
func (lc *lifecycle) commitRemoval(q *request, s *Subscription, o *pb.MetaRemove) {
	reason := o.Reason
	lc.proposer.add(o, func(out outcome) {
		if out.code == codeStale {
			q.fail(refusal(amqp.ErrCondStolen, "the subscription %q was attached elsewhere since", s.Name()))
			return
		}
		if reason == removedByOperator { // a link that ends its own subscription knows
			lc.leases.notifyRemoved(s.ID, out, reason)
		}
		lc.log.Info("a durable subscription is being removed", "subscription", s.Name(), "id", s.ID, "address", s.Address, "reason", reason)
		if s.Identity.Queue {
			lc.respondWhenRemoved(q, s.ID)
		} else {
			q.respond(nil)
		}
		lc.advance(s.ID)
	})
}

// answerWhenGone answers the removal of a kept address. Until its capture is out at all routers they keep for it what is published, which would go with it.
func (lc *lifecycle) respondWhenRemoved(q *request, id uint64) {
	if lc.machine.sub(id) == nil {
		q.respond(nil)
		return
	}
	lc.park(id, q, func() { lc.respondWhenRemoved(q, id) })
}

// goOnWithSteps sees to it that somebody works at whatever is not finished, however it came about.
func (lc *lifecycle) resumeUnfinished() {
	for _, id := range lc.machine.listUnfinished() {
		if lc.tasks[id] == nil {
			lc.advance(id)
		}
	}
}

// cursorLimits is what a shard has to know of a subscription that may change. A deleted one stops no publisher.
func cursorLimits(s *Subscription) *rpc.CursorLimits {
	c := &rpc.CursorLimits{Sub: s.ID, Limits: s.Limits, Version: s.LimitsVersion, Name: s.Name()}
	if s.State == Deleted {
		c.Removed, c.Limits.Overflow = true, model.OverflowDropOldest
	}
	return c
}

const removedByOperator = "removed by an operator"
