package meta

import (
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// lifecycle coordinates the changes to a subscription that take several steps, because three parties must agree: meta holds the
// subscription's record, a shard holds its cursor (its position in the stored messages), and the routers must know which
// addresses to store. The steps, each with the place where it runs, are:
//
//	creating:    start cursor (shard), add interest (meta), wait for routers, seek to its start (shard),
//	             report the backlog that it replaces (shards), activate (meta)
//	editing:     add interest (meta), wait for routers, rebind cursor (shard), finish and remove the old interest (meta)
//	removing:    remove interest (meta), wait for routers, end cursor (shard), delete record (meta)
//	idle queue:  remove interest (meta), wait for routers, end cursor if idle (shard), then removing
//
// An interest tells routers to store the publishes to an address. Each change of interest has a number, the epoch, which routers
// acknowledge when they renew their leases. "Wait for routers" lasts until every router that may hold a lease has acknowledged
// that epoch. To rebind a cursor is to change its address or selector.
//
// Every step is idempotent and advance derives the next step from the state, so a new leader continues where the previous leader
// stopped. For example, if a leader fails after starting a cursor, the next leader finds a Creating subscription without an
// interest, and harmlessly starts the cursor again.
//
// A creation is finished even if the request for it has timed out. The client retries, and then finds the subscription. Only a
// removal, or a refusal by the shard, undoes a creation.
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
	created     map[uint64]bool       // subscriptions that this leader created, and whose activation it has yet to log
	orphans     map[uint64]struct{}   // queues that the policy no longer declares, but that are still in use
}

func newLifecycle(e *env, leases *leaseTable, shardOps *shardCaller, quotas *quotaLedger) *lifecycle {
	return &lifecycle{
		env: e, leases: leases, shardOps: shardOps, quotas: quotas,
		tasks: map[uint64]*task{}, parked: map[uint64][]parked{}, changing: map[uint64]struct{}{},
		startErrors: map[uint64]*rpc.Error{}, created: map[uint64]bool{}, orphans: map[uint64]struct{}{},
	}
}

// startError returns the error with which the shard refused a new subscription's cursor, or nil.
func (lc *lifecycle) startError(id uint64) *rpc.Error { return lc.startErrors[id] }

// isOrphan reports whether a queue is an orphan: the policy no longer declares the queue, but the shard has found it in use.
func (lc *lifecycle) isOrphan(id uint64) bool {
	_, ok := lc.orphans[id]
	return ok
}

// task tracks a subscription that has steps left. busy is true while a step is in progress.
type task struct {
	busy        bool
	lastFailure string // why the step last failed, so that each reason is logged once
}

// advance starts a subscription's next step and retries the parked requests, unless a step is already in progress.
func (lc *lifecycle) advance(id uint64) {
	s := lc.machine.sub(id)
	if s == nil {
		// The record is gone. Delete the entry in startErrors only after unpark, because the requests that unpark retries read
		// that entry.
		delete(lc.tasks, id)
		delete(lc.created, id)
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
		// advance is called again when the step or the change of limits ends.
		return
	}
	// The first case that matches is the next step, so the order matters.
	switch {
	case s.State == Creating && !s.HasInterest:
		// The cursor is started before the interest is added, so that the shard keeps the first publish that a router sends.
		lc.startCursor(t, s)
	case s.isRunning() && lc.quotas.allowedLimits(s) != s.Limits:
		limits := lc.quotas.allowedLimits(s) // the policy or the user's free quota has changed
		lc.changeLimits(s, limits, &pb.MetaAdjustLimits{Id: id, Limits: limits.Encode()}, func(outcome) {})
	case (s.isRunning() || s.State == Deleted) && s.ShardLimitsVersion != s.LimitsVersion:
		// The shard lacks the latest limits. sendLimits is also how the shard learns that s was deleted or undeleted, because
		// pb.CursorLimits carries that flag.
		lc.sendLimits(t, s)
	case s.State == Creating:
		// The interest is committed. Activate s once every router with a lease knows of the interest, so that no later publish is
		// missed (G2).
		lc.whenEpochAcked(t, s, func() {
			lc.seekToStart(t, s, func() {
				lc.reportReplaced(t, s, func() {
					lc.commitStep(t, id, &pb.MetaActivate{Id: id, UndeleteMs: lc.cfg.UndeleteWindow.Milliseconds()})
				})
			})
		})
	case s.Pending != nil && s.State != Removing && !s.isRetiring():
		// Continue the pending edit. A Deleted subscription is edited too, because it still stores messages and may be restored.
		// A retiring queue (a queue that is being removed if unused) is not edited, because the shard may already have ended its
		// cursor.
		lc.whenEpochAcked(t, s, func() { lc.rebind(t, s) })
	case s.State == Deleted:
		// No step is left until s is purged or restored.
		delete(lc.tasks, id)
	case s.State == Active && s.Identity.Queue && s.HasInterest && !lc.machine.allowsQueue(s):
		// The policy stopped allowing the queue while the queue was being created. Start to retire it, by removing its interest.
		lc.commitStep(t, id, &pb.MetaRemoveInterest{Id: id})
	case s.isRetiring():
		lc.retire(t, s)
	case s.State == Active:
		// No step is left for s. If s replaces another subscription, activating s has begun the removal of the old subscription,
		// so start the next step of that removal.
		delete(lc.tasks, id)
		lc.logActive(s)
		if s.Replaces != 0 && lc.machine.sub(s.Replaces) != nil {
			lc.advance(s.Replaces)
		}
	case s.HasInterest:
		// s is Removing. The interest is removed first, so that routers stop publishing.
		lc.commitStep(t, id, &pb.MetaRemoveInterest{Id: id})
	default:
		// s is Removing and has no interest. End the cursor once the routers have acknowledged the change.
		lc.whenEpochAcked(t, s, func() { lc.endCursor(t, s) })
	}
	lc.unpark(id)
}

// commitStep commits an operation and then advances the subscription.
func (lc *lifecycle) commitStep(t *task, id uint64, o op) {
	t.busy = true
	lc.proposer.add(o, func(outcome) {
		t.busy = false
		lc.advance(id)
	})
}

// whenEpochAcked calls fn at once if the routers have acknowledged s.Epoch. Otherwise it waits for the acknowledgements and then
// calls advance instead of fn, because the subscription may have changed meanwhile.
func (lc *lifecycle) whenEpochAcked(t *task, s *Subscription, fn func()) {
	if s.Epoch <= lc.leases.minAckedEpoch() {
		fn()
		return
	}
	t.busy = true
	lc.leases.whenAcked(s.Epoch, func() {
		t.busy = false
		lc.advance(s.ID)
	})
}

func (lc *lifecycle) startCursor(t *task, s *Subscription) {
	version := s.LimitsVersion
	lc.callShard(t, s, &pb.UpdateCursorsRequest{Start: []*pb.StartCursor{cursorStart(s)}}, func(refusal *rpc.Error) {
		if refusal != nil {
			lc.refuseStart(t, s, refusal)
			return
		}
		lc.commitStep(t, s.ID, &pb.MetaAddInterest{Id: s.ID, ShardLimitsVersion: version})
	})
}

// refuseStart removes a new subscription that its shard has refused.
func (lc *lifecycle) refuseStart(t *task, s *Subscription, refusal *rpc.Error) {
	lc.log.Warn("shard refused a new subscription", "subscription", s.Name(), "id", s.ID, "error", refusal)
	lc.startErrors[s.ID] = refusal
	lc.commitStep(t, s.ID, &pb.MetaRemove{Id: s.ID, Reason: "refused by the shard: " + refusal.Error()})
}

func (lc *lifecycle) sendLimits(t *task, s *Subscription) {
	version := s.LimitsVersion
	lc.callShard(t, s, &pb.UpdateCursorsRequest{Limits: []*pb.CursorLimits{cursorLimits(s)}}, func(refusal *rpc.Error) {
		if refusal != nil {
			// Meta has validated the limits, so a refusal means that the nodes run different versions. Retrying would not help,
			// so record the limits as applied anyway.
			lc.log.Error("shard refused a subscription's limits", "subscription", s.Name(), "id", s.ID, "error", refusal)
		}
		lc.commitStep(t, s.ID, &pb.MetaLimitsApplied{Id: s.ID, Version: version})
	})
}

func (lc *lifecycle) endCursor(t *task, s *Subscription) {
	lc.callShard(t, s, &pb.UpdateCursorsRequest{End: []uint64{s.ID}}, func(*rpc.Error) {
		lc.quotas.views.remove(s)
		if s.Pending != nil {
			lc.quotas.views.remove(s.rebound(s.Pending))
		}
		lc.commitStep(t, s.ID, &pb.MetaFinishRemoval{Id: s.ID})
	})
}

// callShard sends an operation to the shard of s, and keeps the task busy until the shard has applied or refused the operation.
func (lc *lifecycle) callShard(t *task, s *Subscription, request *pb.UpdateCursorsRequest, done func(refusal *rpc.Error)) {
	shard := lc.machine.Shard(s.Address)
	if lc.machine.sub(s.ID) == nil {
		// A newer leader has already removed s, so skip the call. The call could reach a shard that never had the cursor, because
		// an address without subscriptions can be assigned to another shard.
		done(nil)
		return
	}
	t.busy = true
	lc.shardOps.add(shard, shardOp{s.ID, request, func(refusal *rpc.Error) {
		t.busy = false
		done(refusal)
	}})
}

// logActive logs the activation of a subscription that this leader created.
func (lc *lifecycle) logActive(s *Subscription) {
	if lc.created[s.ID] {
		delete(lc.created, s.ID)
		lc.log.Info("durable subscription is active", "subscription", s.Name(), "id", s.ID, "address", s.Address, "owner", s.Identity.Owner)
		if pattern := lc.machine.durablePatternOver(s); pattern != "" {
			lc.log.Warn("a new queue matches the pattern of a durable subscription, which gets nothing while the queue rejects "+
				"publishes; remove it with posthouse queue rm, or declare it with type: queue in the policy",
				"address", s.Address, "pattern", pattern, "user", s.Creator)
		}
	}
}

// parked is a request that waits for a subscription's next step.
type parked struct {
	q     *request
	retry func()
}

// park calls retry after the subscription's next step, unless the request is complete by then. If the subscription's shard is
// stopped, park fails the request instead.
func (lc *lifecycle) park(id uint64, q *request, retry func()) {
	if lc.failIfStopped(id, q) {
		return
	}
	lc.parked[id] = append(lc.parked[id], parked{q, retry})
}

func (lc *lifecycle) unpark(id uint64) {
	list := lc.parked[id]
	delete(lc.parked, id)
	for _, p := range list {
		if !p.q.answered {
			p.retry()
		}
	}
}

// dropFinishedWaiters discards the parked requests that were answered while they waited, for example with a timeout error.
func (lc *lifecycle) dropFinishedWaiters() {
	for id, list := range lc.parked {
		if list = slices.DeleteFunc(list, func(p parked) bool { return p.q.answered }); len(list) == 0 {
			delete(lc.parked, id)
		} else {
			lc.parked[id] = list
		}
	}
}

// planLimits returns the limits that next resolves to, reduced to the quota of the user who is charged for s. If the result
// depends on pending operations, planLimits returns false and calls retry later.
func (lc *lifecycle) planLimits(q *request, s *Subscription, next limitsRequest, retry func()) (limits model.Limits, ok bool) {
	policy, _ := lc.machine.Policy()
	// An edit may be changing the address of s, and the policy may grant less of the requested limits at the new address. In that
	// case, wait until the edit has finished, and then check the limits against the new address.
	dependsOnEdit := s.checkPendingEdit(policy, next) != nil
	if _, changing := lc.changing[s.ID]; changing || dependsOnEdit {
		lc.park(s.ID, q, retry)
		return limits, false
	}
	return lc.quotas.admitLimits(q, s, next.limits(policy), retry)
}

// changeLimits commits o, an operation that gives s the given limits. Each change is computed from the previous limits, so
// further changes and steps of s wait until o has been applied.
func (lc *lifecycle) changeLimits(s *Subscription, limits model.Limits, o op, done func(outcome)) {
	lc.changing[s.ID] = struct{}{}
	// Reserve quota for an increase of max-bytes now. A reduction frees quota only once o has been applied.
	release := lc.quotas.reserve(s.payer(), usage{low: limits.MaxBytes - min(limits.MaxBytes, s.Limits.MaxBytes)})
	lc.proposer.add(o, func(out outcome) {
		delete(lc.changing, s.ID)
		release()
		lc.logLoweredRequests(s.ID, loweredRequests(s.Identity, s.requested(), s.Limits))
		lc.advance(s.ID)
		done(out)
	})
}

// logLoweredRequests warns when a cap (the highest allowed value) has lowered a limit that was requested for a subscription. The
// parameter known lists the requests that were already lowered before this change, which are not logged again.
// logLoweredRequests is called only when limits are committed, so reattaching with the same request logs nothing.
func (lc *lifecycle) logLoweredRequests(id uint64, known []model.LoweredRequest) {
	s := lc.machine.sub(id)
	if s == nil {
		return
	}
	for _, r := range loweredRequests(s.Identity, s.requested(), s.Limits) {
		if !slices.Contains(known, r) {
			lc.log.Warn("a cap lowers a requested limit", "subscription", s.Name(), "user", s.payer(), "address", s.Address,
				"limit", r.Limit, "requested", r.Requested, "granted", r.Granted, "remedy", r.Remedy)
		}
	}
}

// await is like park, but also schedules a call to advance if the subscription has no task, so that the request is retried even
// if no step is under way.
func (lc *lifecycle) await(id uint64, q *request, retry func()) {
	lc.park(id, q, retry)
	if lc.tasks[id] == nil {
		// advance retries the parked requests, including this request. Post the call, so that the retry does not re-enter the
		// caller.
		lc.loop.Post(func() { lc.advance(id) })
	}
}

// create commits a new subscription and starts its first step.
func (lc *lifecycle) create(c *pb.MetaCreate, done func(outcome)) {
	release := lc.quotas.reserveCreation(c)
	lc.proposer.add(c, func(out outcome) {
		release(out)
		if out.code == codeOK {
			lc.created[out.id] = true
			lc.logLoweredRequests(out.id, nil)
			lc.advance(out.id)
		}
		done(out)
	})
}

// commitRemoval commits the removal of a subscription and responds to the request.
func (lc *lifecycle) commitRemoval(q *request, s *Subscription, o *pb.MetaRemove) {
	lc.proposer.add(o, func(out outcome) {
		if out.code == codeStale && o.Unused {
			// A link has attached since the subscription was found unused.
			q.fail(errInUse(s))
			return
		}
		if out.code == codeStale {
			q.fail(rpc.Errorf(amqp.ErrCondStolen, "subscription %q has since been attached by another link", s.Name()))
			return
		}
		// If the removal came through the admin service, a link may still be attached, so tell its router to detach the link. A
		// link that has itself unsubscribed needs no such notice.
		if o.Reason == removedByOperator || o.Reason == removedOnRequest {
			lc.leases.notifyRemoved(s.ID, out, o.Reason)
		}
		lc.log.Info("removing a durable subscription", "subscription", s.Name(), "id", s.ID, "address", s.Address, "reason", o.Reason)
		permanentByOperator := o.Reason == removedByOperator && o.UndeleteMs == 0
		if hasQueueName(s.Identity) || permanentByOperator {
			lc.respondWhenRemoved(q, s.ID)
		} else {
			q.respond(nil)
		}
		lc.advance(s.ID)
	})
}

// respondWhenRemoved responds once a subscription's record is gone. If meta responded sooner, messages that the caller then
// publishes or requeues could still be stored in the old subscription, and would be removed along with it.
func (lc *lifecycle) respondWhenRemoved(q *request, id uint64) {
	lc.whenRemoved(q, id, func() { q.respond(nil) })
}

// whenRemoved calls fn once a subscription's record is gone, unless the request is complete by then.
func (lc *lifecycle) whenRemoved(q *request, id uint64, fn func()) {
	if lc.machine.sub(id) == nil {
		fn()
		return
	}
	lc.park(id, q, func() { lc.whenRemoved(q, id, fn) })
}

// resumeUnfinished advances every subscription that has steps left but no task.
func (lc *lifecycle) resumeUnfinished() {
	for _, id := range lc.machine.listUnfinished() {
		if lc.tasks[id] == nil {
			lc.advance(id)
		}
	}
}

// cursorStart returns the operation that creates a subscription's cursor.
func cursorStart(s *Subscription) *pb.StartCursor {
	return &pb.StartCursor{
		Sub: s.ID, Address: s.Address, Selector: s.Selector, Owner: s.Identity.Owner,
		Name: s.Name(), Limits: s.Limits.Encode(), Shared: s.isShared(), Definition: s.definition(),
	}
}

// cursorLimits returns the mutable settings of a subscription's cursor. A deleted subscription that could reject publishes
// gets drop-oldest, so that publishers are never blocked. Any other mode is kept, so that an undelete restores the messages that
// the owner had chosen to keep.
func cursorLimits(s *Subscription) *pb.CursorLimits {
	limits := s.Limits
	if s.State == Deleted && limits.Enforced().Overflow == model.OverflowReject {
		limits.Overflow = model.OverflowDropOldest
	}
	update := &pb.CursorLimits{
		Sub: s.ID, Limits: limits.Encode(), Version: s.LimitsVersion, Name: s.Name(), Removed: s.State == Deleted, Shared: s.Identity.Shared,
	}
	if s.Revision.GetWasHandedOver() {
		update.Owner = s.Identity.Owner
	}
	return update
}

// Reasons for a removal.
const (
	removedByOperator = "removed by an operator"
	removedOnRequest  = "removed on request" // by an operator or a client; the audit log names the user
)
