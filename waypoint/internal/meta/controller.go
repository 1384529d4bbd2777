package meta

import (
	"context"
	"log/slog"
	"time"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// controller is the meta leader's in-memory state for one period of leadership. The controller is built from the applied state
// when the period begins, and discarded when the period ends. All components run on one goroutine, the loop, and need no locks.
//
// Each component owns its state and depends only on the components that are declared above it.
type controller struct {
	*env

	requests          *requestTable
	leases            *leaseTable
	shardOps          *shardCaller
	quotas            *quotaLedger
	lifecycle         *lifecycle
	sweep             *policySweep
	checker           *linkChecker
	expirer           *expirer
	historyReconciler *historyReconciler
	admission         *admission

	// The request handlers, which keep no state of their own.
	queues *queueService
	links  *linkService
	losses *lossService
	admin  *adminService

	stopServing func() // closes the routers' sessions; nil until serve has run
	nextTick    time.Time
}

// env holds what all components of a controller share.
type env struct {
	cfg        Config
	machine    *Machine
	log        *slog.Logger
	metrics    *metrics
	loop       *loop.Epoch
	proposer   *proposer
	leadership *leadershipVerifier
	fairQueue  *fairQueue
}

// audit writes an audit record about a committed change that can drop the backlog of s, such as an expiry or a lowered limit. The
// record names the owner of s. audit has no rate limit of its own, so the caller must check allowDeletion first, or use
// auditRequest instead. Otherwise one user could flood the audit log.
func (e *env) audit(s *Subscription, message string, attrs ...any) {
	if s.Identity.Volatile {
		return // Dropping a non-durable backlog is routine: that happens whenever the last link ends.
	}
	subject := []any{"subscription", s.Name(), "id", s.ID, "address", s.Address, "owner", s.Identity.Owner}
	e.cfg.Audit(auth.Actor{Via: auth.ViaAMQP}, message, append(subject, attrs...)...)
}

// auditRequest calls audit for a change that an attaching link has caused, such as replacing a subscription. The record is
// written at once, and the owner's rate limit delays the attach instead: resume, which continues the attach, runs on the loop
// when the limit allows.
func (e *env) auditRequest(s *Subscription, resume func(), message string, attrs ...any) {
	e.audit(s, message, attrs...)
	if e.allowDeletion(s) {
		resume()
		return
	}
	e.loop.Go(func() {
		if e.cfg.DeletionLimiter(s.Identity.Owner).Wait(e.loop.Context()) == nil {
			e.loop.Post(resume)
		}
	})
}

// featureLevel returns the cluster's feature level. A new leader may have applied commands of a level that it has not heard of yet.
func (e *env) featureLevel() uint32 { return max(e.cfg.FeatureLevel(), e.machine.level()) }

// allowDeletion reports whether the rate limit of the owner of s allows another audit record now, and if so counts that record
// against the limit.
func (e *env) allowDeletion(s *Subscription) bool {
	return s.Identity.Volatile || e.cfg.DeletionLimiter(s.Identity.Owner).Allow() // volatile subscriptions are not audited
}

// newController builds a controller, which normally starts serving at once. In a new cluster, the controller first commits the
// seed: the initial policy, and the assignment of addresses to shards.
func newController(cfg Config, metrics *metrics, l *loop.Epoch) *controller {
	e := &env{cfg: cfg, machine: cfg.Machine, log: cfg.Logger.With("term", l.Term()), metrics: metrics, loop: l}
	e.fairQueue = new(fairQueue)
	c := &controller{env: e, leases: newLeaseTable(e), quotas: newQuotaLedger(e)}
	c.requests = &requestTable{env: e, open: map[*request]struct{}{}}
	c.shardOps = &shardCaller{env: e, queues: map[uint32]*shardQueue{}}
	events := &eventReporter{env: e, reported: map[uint64]bool{}}
	e.proposer = &proposer{loop: l, log: e.log, level: e.featureLevel, onEpoch: c.leases.announceEpoch, onOp: events.opApplied}
	e.leadership = &leadershipVerifier{loop: l, group: cfg.Group}
	c.lifecycle = newLifecycle(e, c.leases, c.shardOps, c.quotas)
	c.sweep = &policySweep{env: e, quotas: c.quotas, lifecycle: c.lifecycle}
	c.checker = &linkChecker{env: e, polling: map[uint32]bool{}}
	c.expirer = &expirer{env: e, checker: c.checker, quotas: c.quotas, lifecycle: c.lifecycle, pending: map[uint64]struct{}{}}
	c.historyReconciler = &historyReconciler{env: e, lifecycle: c.lifecycle, pending: map[string]struct{}{}}
	c.admission = &admission{env: e, quotas: c.quotas, lifecycle: c.lifecycle, expirer: c.expirer}
	c.queues = &queueService{env: e, leases: c.leases, admission: c.admission, lifecycle: c.lifecycle, abandoned: map[uint64]struct{}{}}
	c.links = &linkService{env: e, checker: c.checker, leases: c.leases, admission: c.admission, quotas: c.quotas, lifecycle: c.lifecycle}
	c.losses = &lossService{env: e, leases: c.leases, queues: c.queues}
	c.admin = &adminService{env: e, leases: c.leases, quotas: c.quotas, lifecycle: c.lifecycle, sweep: c.sweep, expirer: c.expirer,
		historyReconciler: c.historyReconciler, admission: c.admission, checker: c.checker}

	if c.machine.isSeeded() {
		c.serve()
	} else {
		c.proposer.add(&pb.MetaSeed{Policy: cfg.Seed.Policy.Encode(), Slots: spreadSlots(cfg.Seed.Shards)}, func(outcome) { c.serve() })
	}
	return c
}

// serve starts accepting sessions and requests, and resumes the work that the previous leader left unfinished.
func (c *controller) serve() {
	c.log.Debug("leading meta", "epoch", c.machine.Epoch(), "subscriptions", c.machine.count())
	c.stopServing = c.cfg.Hub.Serve(rpc.MetaGroup, c.loop.Term(), sessionServer{c.leases}).Stop
	c.cfg.Hub.Handle(rpc.MetaGroup, c.handle)
	c.lifecycle.resumeUnfinished()
	c.sweep.restart()
	c.historyReconciler.reconcile()
	policy, _ := c.machine.Policy()
	c.lifecycle.retireUndeclaredQueues(policy)
}

// tickInterval is how often the controller checks timeouts.
const tickInterval = time.Second

// Step implements loop.State. The proposer is flushed last, because every other component may queue operations.
func (c *controller) Step() (sleep time.Duration) {
	now := c.loop.Now()
	if !now.Before(c.nextTick) {
		c.nextTick = tick.Next(now, tickInterval)
		c.tick(now)
	}
	c.fairQueue.run(c.loop.Proposing())
	next := c.nextTick
	next = earlier(next, c.leases.expireLeases(now))
	// Run the callbacks that wait for all routers to acknowledge an epoch (a version of the stored addresses, the policy and the
	// users). Since the last Step, a router may have acknowledged, or may have lost its lease and so no longer be waited for.
	c.leases.releaseWaiters()
	next = earlier(next, c.sweep.step(now))
	next = earlier(next, c.shardOps.flush(now))
	c.proposer.flush()
	if c.fairQueue.hasPending() {
		// fairQueue.run stopped early so that leases and commands could be handled. Serve the remaining requests without
		// sleeping.
		return 0
	}
	return next.Sub(now)
}

func (c *controller) tick(now time.Time) {
	stopped := c.lifecycle.failStoppedWaiters()
	if overdue := c.requests.failOverdue(now); overdue || stopped {
		c.lifecycle.dropFinishedWaiters()
		c.fairQueue.dropFinished()
	}
	c.lifecycle.resumeUnfinished()
	c.sweep.followFeatureLevel()
	c.checker.poll(now)
	c.expirer.expireSubscriptions(now)
	c.expirer.purgeDeleted()
	c.expirer.expireTombstones()
	c.queues.removeAbandoned()
	c.historyReconciler.tick()
	c.leases.forgetRouters()
}

// End implements loop.State.
func (c *controller) End(reason string) {
	c.log.Log(context.Background(), loop.EndLevel(reason), "stopped leading meta", "reason", reason)
	c.cfg.Hub.Handle(rpc.MetaGroup, nil)
	if c.stopServing != nil {
		c.stopServing()
	}
	c.requests.failAll(errDeposed)
}

// earlier returns the earlier of two times. The zero time stands for never.
func earlier(a, b time.Time) time.Time {
	if a.IsZero() || (!b.IsZero() && b.Before(a)) {
		return b
	}
	return a
}
