package system

import (
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const (
	// drainTime is how long each step after the faults may take.
	drainTime = 2 * time.Minute
	// lateExpiry is how long an expired message may stay after an outage; see "Message TTL and expiration" in guides/limits.md.
	lateExpiry = 5 * time.Minute
	// deadLetterRetry is how long a shard's leader waits after a full dead-letter queue has accepted only some of the dead letters.
	// It is the leader's minMoveBackoff, rounded up to a multiple of loop.TickInterval.
	deadLetterRetry = 600 * time.Millisecond
)

// Options configures a run.
type Options struct {
	Seed   uint64
	Faults int // how many to inject; faults that begin together at several nodes count as one
	// Everything turns on all features and kinds of fault, instead of a random subset.
	Everything bool
	// FeatureLevel, unless it is 0, leaves out the features that need a higher one.
	FeatureLevel uint32
	// Maintain, if set, takes the place of the random faults. The workload goes on until it returns.
	Maintain func(Maintenance)
	// HasVirtualTime says that only faults can delay the system, unlike on a busy machine. The run then uses probes, and
	// the checker allows less time for a message to pass.
	HasVirtualTime bool
}

// run is the state that the actors share.
type run struct {
	system  System
	plan    *plan
	history *history
	nemesis *nemesis

	// ctx ends when the run has taken too long.
	ctx context.Context
	// calm ends with the faults. Publishers and operators then stop, and consumers stay attached.
	calm context.Context
	// lenient ends when handlers no longer fail.
	lenient context.Context
	// leisurely ends when handlers are no longer slow, which is at the latest halfway through drainTime. A consumer that was
	// away for most of a run can have a backlog that it would not finish at its usual pace.
	leisurely context.Context
}

// Run runs the workload among faults, and checks the outcome. It leaves the system as it found it, except for its members.
func Run(system System, o Options) *Report {
	r := random{rand.New(rand.NewPCG(o.Seed, 0))}
	features, faults := subset(r, allFeatures, 55), subset(r, faultKinds, 50)
	if o.Everything {
		features, faults = allFeatures, faultKinds
	}
	if o.FeatureLevel != 0 && o.FeatureLevel < storage.SafeDefaultsLevel {
		features = slices.DeleteFunc(slices.Clone(features), func(f feature) bool { return slices.Contains(levelThreeFeatures, f) })
	}
	if !slices.Contains(faults, Kill) && len(faults) < 3 {
		faults = append(faults, Kill) // every system supports it
	}
	return runPlan(system, newPlan(r, fmt.Sprint("s", o.Seed), features, faults), r, o)
}

// runPlan is Run for a given plan.
func runPlan(system System, p *plan, r random, o Options) *Report {
	state := &run{system: system, plan: p, history: &history{start: time.Now(), hasVirtualTime: o.HasVirtualTime}, nemesis: newNemesis()}
	state.history.firstMembers = system.Members()
	actor{state, r}.conduct(o)
	for _, exit := range system.Exits() {
		state.history.problems = slices.Insert(state.history.problems, 0, "G15: "+exit) // it explains the others
	}
	return check(o.Seed, state.plan, state.history)
}

// conduct takes the steps of a run.
func (a actor) conduct(o Options) {
	ctx, abandon := context.WithCancel(context.Background())
	defer abandon()
	calm, calmDown := context.WithCancel(ctx)
	defer calmDown()
	lenient, relent := context.WithCancel(ctx)
	defer relent()
	leisurely, hurry := context.WithCancel(lenient)
	defer hurry()
	a.ctx, a.calm, a.lenient, a.leisurely = ctx, calm, lenient, leisurely
	// step gives up the run if work takes too long, because the later steps would only add noise.
	step := func(name string, limit time.Duration, work func()) {
		if ctx.Err() != nil {
			return
		}
		timer := time.AfterFunc(limit, func() {
			a.history.problem("G14: %s has not finished within %v", name, limit)
			abandon()
		})
		work()
		timer.Stop()
	}

	drainLimit := drainTime
	if a.plan.uses(expiry) {
		drainLimit += lateExpiry
	}

	step("the setup", drainTime, a.setUp)
	var producing, consuming sync.WaitGroup
	consume, stopConsuming := context.WithCancel(ctx)
	defer stopConsuming()
	a.startProducers(&producing)
	a.start(&producing, actor.watchCluster)
	if oracle, canBeAudited := a.system.(Oracle); canBeAudited {
		a.start(&producing, func(a actor) { a.auditStatus(oracle) })
	}
	a.start(&producing, actor.sampleDrops)
	a.startConsumers(consume, &consuming)
	if o.Maintain != nil {
		step("the maintenance", maintenanceTime, func() { o.Maintain(Maintenance{a}) })
	} else {
		a.injectFaults(o.Faults)
	}
	a.history.calmed = a.history.now()
	calmDown()

	step("the repair of the cluster", repairLimit, func() {
		a.nemesis.working.Wait()
		a.awaitHealth(func(admin.Cluster) bool { return true })
	})
	step("the last work of publishers and operators", drainTime, producing.Wait)
	step("the end of the exclusive queue", drainTime, a.awaitUnclaimed)
	defer time.AfterFunc(drainTime/2, hurry).Stop()
	if a.plan.deadLetterLimits.Overflow == model.OverflowReject {
		// Only the backlogs that wait for a full dead-letter queue get extra time.
		deadline := a.history.now() + drainLimit
		step("draining", drainLimit, func() { a.drainExcept(waitsForDeadLetterQueue) })
		step("the moving of dead letters", drainLimit+a.timeForDeadLetters(), a.drain)
		a.history.usedTimeForDeadLetters = ctx.Err() == nil && a.history.now() > deadline
	} else {
		step("draining", drainLimit, a.drain)
	}
	a.history.drained = a.history.now()
	relent()
	step("the report of gaps", drainLimit, a.flushGaps)
	a.history.reported = a.history.now()
	step("the redelivery of dropped messages", drainLimit, a.redeliverAll)
	step("the expiry of unused queues", drainTime, a.awaitExpiry)
	step("the comparison of the replicas", drainTime, a.compareReplicas)
	stopConsuming()
	a.nemesis.working.Wait()
	producing.Wait()
	consuming.Wait()
	step("the removal of the backlogs", drainTime, a.tearDown)
	step("the return to idle memory", drainTime, a.awaitIdle)
	// The accounts of a user leave the metrics with that user.
	step("the removal of the users", drainTime, a.deleteUsers)
}

func (a actor) fork() actor { return actor{a.run, a.random.fork()} }

// start runs a function as an actor of its own.
func (a actor) start(group *sync.WaitGroup, work func(actor)) {
	own := a.fork()
	group.Go(func() { work(own) })
}

// startProducers starts the actors that stop when the faults end.
func (a actor) startProducers(group *sync.WaitGroup) {
	p := a.plan
	for _, f := range p.flows {
		for i := range 2 {
			pub := &publisher{actor: a.fork(), flow: f, isAtSite: f.isForwarded && i == 0, isPatient: !p.maybe(a.random, promptRejection, 40)}
			if p.maybe(a.random, deduplication, 70) || p.uses(resends) {
				pub.producer = fmt.Sprint("producer-", i)
			}
			group.Go(func() { pub.work(a.calm) })
		}
	}
	if p.uses(transactions) {
		for range 2 {
			a.start(group, func(a actor) { a.publishInTransactions(a.calm) })
		}
	}
	for _, b := range p.backlogs {
		a.start(group, func(a actor) { a.tend(b) })
		if b.hasSizeLimit() || b.limits.MaxAgeMS > 0 {
			a.start(group, func(a actor) { a.watch(b) })
		}
	}
	if a.history.hasVirtualTime {
		probes := concurrentProbes
		if p.hasOnlyCrowds() {
			probes *= 3
		}
		for range probes {
			a.start(group, actor.runProbes)
		}
	}
	if p.uses(permissions) {
		for _, user := range p.owners() {
			a.start(group, func(a actor) { a.changePermissions(user) })
		}
	}
	if p.uses(exclusiveQueues) {
		for range 2 {
			a.start(group, func(a actor) { a.claimQueue(a.calm) })
		}
	}
	if p.uses(exchanges) {
		a.start(group, actor.raceExpiry)
	}
	if p.uses(floods) {
		a.start(group, actor.floodTemporaryQueues)
	}
	if p.uses(strays) {
		a.start(group, actor.sendStrays)
	}
	if p.uses(standardSources) {
		a.start(group, actor.makeVisits)
	}
	if p.uses(policyChanges) {
		a.start(group, actor.changePolicy)
	}
}

// startConsumers starts the actors that continue after the faults, until ctx is done.
func (a actor) startConsumers(ctx context.Context, group *sync.WaitGroup) {
	for _, b := range a.plan.backlogs {
		for range b.consumers {
			a.start(group, func(a actor) { (&consumer{actor: a, backlog: b}).work(ctx) })
		}
	}
	for _, f := range a.plan.flows {
		if !f.isQueue && a.plan.uses(directTraffic) {
			a.start(group, func(a actor) { a.subscribeDirectly(ctx, f) })
		}
	}
	if a.plan.uses(runs) {
		for range 2 {
			a.start(group, func(a actor) { a.publishTelemetry(ctx) })
		}
		for range 3 {
			a.start(group, func(a actor) { a.readTelemetry(ctx) })
		}
	}
	if a.plan.uses(requests) {
		for range 2 {
			a.start(group, func(a actor) { a.respond(ctx) })
			a.start(group, func(a actor) { a.request(ctx) })
		}
	}
}

func (a actor) setUp() {
	p := a.plan
	a.awaitHealth(func(admin.Cluster) bool { return true })
	a.must("set the policy", policyRequest(p.policy(nil)))
	everything := []string{"#"}
	for _, user := range p.users() {
		role := admin.CreateRoleRequest{Name: user, Receive: p.readable(nil), Create: p.readable(nil)}
		if user == p.sender() {
			role = admin.CreateRoleRequest{Name: user, Send: everything, Receive: everything, Forward: everything}
			role.Create = []string{model.ExchangePrefix + "#", p.visitAddress("#")}
			role.CreateQueue = append(p.manageable(), p.exclusiveQueue(), p.expiringName("#"))
		} else {
			role.Send = []string{p.prefix + "results.#"}
			role.CreateQueue = append(p.manageable(), model.ExchangePrefix+"#")
		}
		for _, request := range userRequests(role) {
			a.must("add "+user, request)
		}
	}
	if p.uses(exchanges) {
		// The sender changes the bindings of the owners' queues, whose own permissions come and go.
		roles := []string{p.sender(), "operator"}
		a.must("make the sender an operator",
			ignoring((*admin.Client).UpdateUser, admin.UpdateUserRequest{Name: p.sender(), Roles: &roles}))
	}
	for _, b := range p.backlogs {
		if b.creation == atStart && !b.holdsDeadLetters() {
			a.create(b)
		}
	}
	if p.uses(permissions) {
		a.seekWithoutPermission(p.backlogs[0]) // the first backlog is a subscription that exists from the start
	}
	if p.uses(forwarding) {
		a.setUpSite()
	}
}

func userRequests(role admin.CreateRoleRequest) []adminRequest {
	return []adminRequest{
		ignoring((*admin.Client).CreateRole, role),
		ignoring((*admin.Client).CreateUser, admin.CreateUserRequest{Name: role.Name, Password: password, Roles: []string{role.Name}}),
	}
}

// siteRule names the site's broker, its rule, and the rule's backlog.
func (p *plan) siteRule() string { return p.prefix + "up" }

func (a actor) setUpSite() {
	p := a.plan
	var urls []string
	for _, member := range a.system.Members() {
		urls = append(urls, a.system.HubURL(member))
	}
	hub := admin.ManifestBroker{Name: p.siteRule(), URLs: urls, Site: Site, User: p.sender(), Password: admin.Secret{Value: password}}
	rule := model.BrokerRule{Name: p.siteRule(), Broker: p.siteRule(), Mode: model.BrokerOut, Forward: true, Address: p.flows[0].pattern()}
	a.atSite(append(userRequests(admin.CreateRoleRequest{Name: p.sender(), Send: []string{"#"}}),
		bridgeRequest(hub, rule),
	)...)
}

func (a actor) atSite(requests ...adminRequest) {
	for _, request := range requests {
		if err := request(a.ctx, a.system.Admin(Site)); err != nil {
			a.history.problem("the site refuses a request: %v", err)
		}
	}
}

// poll calls obstacle until that returns nil. If the run is given up first, it records the last one.
func (a actor) poll(obstacle func() error) {
	var last error
	for a.ctx.Err() == nil {
		err := obstacle()
		if err == nil {
			return
		}
		if a.ctx.Err() == nil {
			last = err
		}
		sleep(a.ctx, time.Second)
	}
	if last != nil {
		a.history.problem("%v", last)
	}
}

// timeForDeadLetters returns how long the backlogs that now wait for a full dead-letter queue may need to empty. A small
// queue with the overflow mode reject admits at most its limit in each attempt, so the workload can produce dead letters faster
// than they are moved. For example, 200 dead letters need two minutes if the limit is one message.
func (a actor) timeForDeadLetters() time.Duration {
	var waiting uint64
	for _, b := range a.plan.backlogs {
		s, _ := a.observe(b) // If the status is unavailable, the backlog gets no extra time.
		if waitsForDeadLetterQueue(s) {
			waiting += s.Messages
		}
	}
	return time.Duration(waiting/a.plan.deadLetterLimits.MaxMessages) * deadLetterRetry
}

func waitsForDeadLetterQueue(s admin.Subscription) bool {
	return status{Subscription: s}.isBlockedBy("dead-letters")
}

// drain waits until all backlogs are empty, each before those that it feeds.
func (a actor) drain() { a.drainExcept(func(admin.Subscription) bool { return false }) }

// drainExcept is like drain, but stops waiting for a backlog once isExcused accepts the backlog's status.
func (a actor) drainExcept(isExcused func(admin.Subscription) bool) {
	if a.plan.uses(forwarding) {
		a.poll(a.siteBacklog)
	}
	for _, b := range a.plan.backlogs {
		a.poll(func() error { return a.leftovers(b, isExcused) })
	}
}

func (a actor) siteBacklog() error {
	all, err := a.system.Admin(Site).Subscriptions(a.ctx, admin.ListSubscriptionsRequest{})
	for _, s := range all {
		if s.Messages > 0 || s.Error != "" {
			rules, _ := a.system.Admin(Site).Get(a.ctx, admin.PathBrokers)
			return fmt.Errorf("the site still has %d messages: %s", s.Messages, rules)
		}
	}
	return err
}

// leftovers returns an error unless a backlog is empty or excused.
func (a actor) leftovers(b *backlog, isExcused func(admin.Subscription) bool) error {
	s, err := a.observe(b)
	if err != nil {
		return fmt.Errorf("show %s: %w", b.name, err)
	}
	if s.Messages > 0 && !isExcused(s) {
		return fmt.Errorf("%s still has %d messages, %d in flight, consumer at %q: %v",
			b.name, s.Messages, s.InFlight, s.AttachedNode, s.BlockedReasons)
	}
	return nil
}

// flushGaps publishes until every consumer has got a further message, with which its last gap is reported.
func (a actor) flushGaps() {
	for _, b := range a.plan.backlogs {
		if b.holdsDeadLetters() {
			continue
		}
		began := a.history.now()
		a.poll(func() error {
			s, err := a.observe(b)
			if err != nil {
				return err
			}
			hasPendingReports := s.PartitionLoss != nil && s.PartitionLoss.Unreported > 0
			if s.Messages == 0 && s.Unreported == 0 && !hasPendingReports && a.history.hasDelivered(b, began) {
				return nil
			}
			if s.Overflowing != nil && b.limits.Overflow == model.OverflowSuspend {
				a.change(b, resume)
			}
			if s.Messages == 0 {
				a.publishOne(b.flow, strings.Replace(strings.Split(s.Address, ",")[0], "#", "a", 1))
			}
			return fmt.Errorf("%s does not get a new message, or has not reported its gaps: %+v, %+v", b.name, s, s.PartitionLoss)
		})
	}
	a.drain()
}

func (h *history) hasDelivered(b *backlog, since moment) (has bool) {
	h.record(func() {
		has = slices.ContainsFunc(h.deliveries, func(d *delivery) bool { return d.backlog == b && d.at >= since })
	})
	return has
}

func (a actor) publishOne(f *flow, address string) {
	c, err := a.connect(a.ctx, a.plan.sender(), a.anyNode(), nil)
	if err != nil {
		return
	}
	defer c.Close()
	if s, err := c.Sender(a.ctx, address); err == nil {
		m := plainMessage(f, address)
		m.isPatient = true
		_ = c.sendAll(a.ctx, s, a.history.newLink(), []*message{m}) // the history has the outcome
	}
}

// redeliverAll gets back every dropped message that was kept.
func (a actor) redeliverAll() {
	for _, b := range a.plan.backlogs {
		a.poll(func() error {
			s, err := a.observe(b)
			if err != nil || (s.Messages == 0 && s.Recoverable.Messages == 0) {
				return err
			}
			if s.Limits.MaxMessages != ampleLimits.MaxMessages {
				a.must("raise the limits of "+b.name, b.limitsRequest(ampleLimits))
			}
			a.must("redeliver to "+b.name, b.redeliverRequest(false))
			return fmt.Errorf("%s still has %d messages, and keeps %d: %v", b.name, s.Messages, s.Recoverable.Messages, s.BlockedReasons)
		})
	}
	a.drain()
}

var ampleLimits = model.Limits{MaxMessages: 1_000_000, MaxBytes: 1 << 30}

func (a actor) tearDown() {
	p := a.plan
	if p.uses(forwarding) {
		a.atSite(
			deleteRequest(admin.KindBrokerRule, p.siteRule()),
			deleteRequest(admin.KindBroker, p.siteRule()),
			deleteAllBacklogs,
		)
	}
	a.must("reset the policy", policyRequest(model.Policy{}))
	a.must("delete the backlogs", deleteAllBacklogs)
}

func (a actor) deleteUsers() {
	p := a.plan
	if p.uses(forwarding) {
		a.atSite(userDeletions(p.sender())...)
	}
	for _, user := range p.users() {
		for _, request := range userDeletions(user) {
			a.must("delete "+user, request)
		}
	}
}

func deleteAllBacklogs(ctx context.Context, api *admin.Client) error {
	all, err := api.Subscriptions(ctx, admin.ListSubscriptionsRequest{})
	for _, s := range all {
		request := admin.DeleteSubscriptionRequest{Name: s.Name, ID: s.ID, Now: true}
		if _, deleteErr := api.DeleteSubscription(ctx, request); !errors.Is(deleteErr, admin.ErrNotFound) {
			err = errors.Join(err, deleteErr)
		}
	}
	return err
}

func userDeletions(user string) []adminRequest {
	req := admin.DeleteRequest{Name: user}
	return []adminRequest{ignoring((*admin.Client).DeleteUser, req), ignoring((*admin.Client).DeleteRole, req)}
}

// idleAccounts has the highest values of some metrics at a node without clients and backlogs (G7).
var idleAccounts = map[string]float64{
	"posthouse_router_payload_bytes":        16 << 10, // nodes keep exchanging a few messages
	"posthouse_store_client_delivery_bytes": 0,
	"posthouse_router_user_used":            0,
}

// awaitIdle waits until no node holds anything for the clients that have left.
func (a actor) awaitIdle() {
	seen := map[string]bool{}
	for _, node := range slices.Concat(a.system.Members(), []string{Router, Edge, Site}) {
		a.poll(func() error {
			metrics, err := a.system.Metrics(a.ctx, node)
			for line := range strings.Lines(metrics) {
				fields := strings.Fields(line)
				name, _, _ := strings.Cut(fields[0], "{")
				value, _ := strconv.ParseFloat(fields[len(fields)-1], 64)
				seen[name] = true
				if limit, isAccount := idleAccounts[name]; isAccount && math.Abs(value) > limit {
					err = errors.Join(err, fmt.Errorf("G7: the idle node %s reports %s", node, strings.TrimSpace(line)))
				}
			}
			return err
		})
	}
	for name := range idleAccounts {
		if !seen[name] {
			a.history.problem("no node reports %s", name)
		}
	}
}
