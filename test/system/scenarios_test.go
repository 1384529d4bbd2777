package system

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// TestG06RetentionIsExact runs the workload on a fixed plan without faults, so that no exception for a fault applies. The plan
// has a backlog for each limit and overflow mode. The mutants named retention-... show that this one run finds their bugs.
func TestG06RetentionIsExact(t *testing.T) {
	t.Parallel()
	report := runWithoutFaults(t, retentionPlan(), time.Minute)
	if t.Failed() {
		return
	}

	// The rules prove nothing unless the limits were reached.
	facts := newFacts(report.plan, report.history)
	for _, b := range report.plan.backlogs {
		statuses := facts.statusesOf[b]
		hasDropped := statuses[len(statuses)-1].Dropped > 0
		if b.overflow() != model.OverflowReject && !hasDropped {
			t.Errorf("%s has never reached its limit", b.name)
		}
	}
	if report.Exceptions[string(backlogIsFull)] == 0 {
		t.Error("no backlog has rejected a message")
	}
	hasOverflowed := func(link *telemetryLink) bool {
		return slices.ContainsFunc(link.readings, func(r reading) bool { return r.gap != nil })
	}
	if !slices.ContainsFunc(report.history.telemetry, hasOverflowed) {
		t.Error("no subscriber of presettled messages has got a gap")
	}
	if report.ProbeSteps < 100 {
		t.Errorf("only %d steps of the probes were compared with the model", report.ProbeSteps)
	}
}

// TestG06PostponedDropsAreExact runs only probes that have a crowd, and restarts each member, which changes every leader.
func TestG06PostponedDropsAreExact(t *testing.T) {
	t.Parallel()
	seed := testenv.Seed()
	report := simulate(t, seed, func(s System) *Report {
		restartAll := func(m Maintenance) {
			for _, member := range s.Members() {
				time.Sleep(testenv.Size(8*time.Second, time.Minute))
				m.Restart(member)
			}
			time.Sleep(5 * time.Second)
		}
		p := &plan{prefix: "crowds", features: []feature{crowds}}
		return runPlan(s, p, random{rand.New(rand.NewPCG(seed, 0))}, Options{Seed: seed, HasVirtualTime: true, Maintain: restartAll})
	})
	followers := map[probeAction]int{} // the steps that came after an unobserved publish
	for _, p := range report.history.probes {
		for i := 1; i < len(p.steps); i++ {
			if p.steps[i-1].isUnobserved {
				followers[p.steps[i].action]++
			}
		}
	}
	t.Log(followers)
	if followers[doGrant] == 0 || followers[doWait] == 0 {
		t.Errorf("too few steps can have met pending drops: %v", followers)
	}
}

// TestG19LinksAbandonNoBacklog makes each kind of visit, and has workers with durable sources empty a queue.
func TestG19LinksAbandonNoBacklog(t *testing.T) {
	t.Parallel()
	p := &plan{prefix: "standard", features: []feature{standardSources}}
	p.flows = []*flow{{namespace: p.prefix + "work", isQueue: true}}
	p.addPlainQueue(p.flows[0].addresses()[0], p.owners()[0], p.flows[0]).consumers = 3
	report := runWithoutFaults(t, p, time.Duration(len(visitKinds)+1)*4*time.Second)
	for _, kind := range visitKinds {
		if !slices.ContainsFunc(report.history.visits, func(v *visit) bool { return v.kind == kind && v.returned != 0 }) {
			t.Errorf("no application that %s has returned", kind)
		}
	}
}

func retentionPlan() *plan {
	p := &plan{prefix: "retention", features: []feature{limits, expiry, oversized, runs, wholeRuns, confirmations}}
	addFlow := func(limits ...model.Limits) {
		f := &flow{namespace: fmt.Sprint(p.prefix, len(p.flows))}
		p.flows = append(p.flows, f)
		for i, l := range limits {
			b := &backlog{
				name: fmt.Sprint(f.namespace, "-sub", i), owner: p.owners()[0], flow: f, first: definition{addresses: f.addresses()},
				limits: l, consumers: 1, isOftenAway: true,
			}
			if l.Overflow == model.OverflowSuspend {
				b.changes = []changeKind{resume}
			}
			p.backlogs = append(p.backlogs, b)
		}
	}
	// A tenth of these backlogs is several messages.
	const maxMessages, maxBytes = 30, 12 << 10
	addFlow(
		model.Limits{Overflow: model.OverflowDropOldest, MaxMessages: maxMessages},
		model.Limits{Overflow: model.OverflowDropOldest, MaxBytes: maxBytes},
		model.Limits{Overflow: model.OverflowDropNewest, MaxMessages: maxMessages},
		model.Limits{Overflow: model.OverflowDropNewest, MaxBytes: maxBytes},
		model.Limits{Overflow: model.OverflowSuspend, MaxMessages: maxMessages},
		model.Limits{MaxAgeMS: 4000},
	)
	// Each of these refuses the publishers of its flow.
	addFlow(model.Limits{Overflow: model.OverflowReject, MaxMessages: maxMessages})
	addFlow(model.Limits{Overflow: model.OverflowReject, MaxBytes: maxBytes})
	return p
}

// TestG05EditsKeepDeduplicationKeys resends accepted messages while pairs of equal subscriptions are edited. Only the first
// edit of a pair separates the two, so the random plans rarely have a resend at the right time.
func TestG05EditsKeepDeduplicationKeys(t *testing.T) {
	t.Parallel()
	p := &plan{prefix: "edits", features: []feature{edits, selectors, resends}}
	for i := range 8 {
		f := &flow{namespace: fmt.Sprint(p.prefix, i)}
		p.flows = append(p.flows, f)
		for _, owner := range p.owners() {
			p.backlogs = append(p.backlogs, &backlog{
				name: f.namespace + "-" + owner, owner: owner, flow: f, first: definition{addresses: f.addresses()},
				consumers: 1, changes: []changeKind{edit},
			})
		}
	}
	runWithoutFaults(t, p, 20*time.Second)
}

// TestG19OnlyTopicsDiscardMessages sends messages to unused addresses at all kinds of node, with the default policy for them.
// It also fills a temporary queue.
func TestG19OnlyTopicsDiscardMessages(t *testing.T) {
	t.Parallel()
	report := runWithoutFaults(t, &plan{prefix: "strays", features: []feature{strays, floods}}, 30*time.Second)
	isRejected := func(s *stray) bool {
		rejection, _ := s.state.(amqp.Rejected)
		return isUnrouted(rejection.Error)
	}
	if !slices.ContainsFunc(report.history.strays, isRejected) {
		t.Error("no message was rejected")
	}
	if floods := report.history.floods; len(floods) == 0 || floods[0].accepted == maxFlood {
		t.Error("no temporary queue was full")
	}
}

func TestG19SelectorsMatchEveryTypeOfProperty(t *testing.T) {
	t.Parallel()
	f := &flow{namespace: "typed0"}
	p := &plan{prefix: "typed", features: []feature{selectors, typedSelectors}, flows: []*flow{f}}
	p.backlogs = []*backlog{{
		name: "typed0-sub", owner: p.owners()[0], flow: f, consumers: 1,
		first: definition{addresses: f.addresses(), color: red, isTyped: true},
	}}
	runWithoutFaults(t, p, 3*time.Second)
}

func runWithoutFaults(t *testing.T, p *plan, length time.Duration) *Report {
	seed := testenv.Seed()
	return simulate(t, seed, func(s System) *Report {
		o := Options{Seed: seed, HasVirtualTime: true, Maintain: func(Maintenance) { time.Sleep(length) }}
		return runPlan(s, p, random{rand.New(rand.NewPCG(seed, 0))}, o)
	})
}

// TestG18StatusCountsOnlyMembersThatReachEachOther holds each failure of a link for an audit, with three and with five members.
// The gate has time for only some of the failures.
func TestG18StatusCountsOnlyMembersThatReachEachOther(t *testing.T) {
	t.Parallel()
	for members, failures := range map[int][]linkFailure{
		3: testenv.Size([]linkFailure{{}, {port: raftPort, isOneWay: true}, {port: routerPort}}, linkFailures),
		5: testenv.Size([]linkFailure{{}}, linkFailures),
	} {
		t.Run(fmt.Sprint(members, " members"), func(t *testing.T) {
			t.Parallel()
			seed := testenv.Seed()
			report := simulate(t, seed, func(s System) *Report {
				hold := func(m Maintenance) { holdBrokenLinks(m.actor, s.(*simulation), members, failures) }
				return runPlan(s, &plan{prefix: "links"}, random{rand.New(rand.NewPCG(seed, 0))}, Options{Seed: seed, Maintain: hold})
			})
			if audits := len(report.history.audits); audits < len(failures) {
				t.Errorf("the run has only %d audits", audits)
			}
		})
	}
}

// TestG18StatusCountsNoSlowMember audits a member that falls behind the publishers, and then the same workload without a fault.
func TestG18StatusCountsNoSlowMember(t *testing.T) {
	t.Parallel()
	p := &plan{prefix: "slow"}
	p.flows = []*flow{{namespace: p.prefix + "work", isQueue: true}}
	p.addPlainQueue(p.flows[0].addresses()[0], p.owners()[0], p.flows[0]).consumers = 3
	seed := testenv.Seed()
	report := simulate(t, seed, func(s System) *Report {
		hold := func(m Maintenance) {
			ctx, stop := context.WithCancel(m.actor.ctx)
			var publishing sync.WaitGroup
			defer publishing.Wait()
			defer stop()
			publisher := m.actor.fork()
			publishing.Go(func() { publishSteadily(ctx, publisher, p.flows[0]) })
			time.Sleep(settleTime)
			view, err := s.Admin(FirstMember).Cluster(ctx)
			if err != nil {
				t.Error(err)
				return
			}
			busiest := slices.MaxFunc(view.Groups, func(a, b admin.Group) int { return cmp.Compare(a.Commit, b.Commit) })
			m.actor.holdFaults(SlowLink, slices.DeleteFunc(s.Members(), func(name string) bool { return name == busiest.Leader })[0])
			time.Sleep(auditDelay + 2*settleTime)
		}
		return runPlan(s, p, random{rand.New(rand.NewPCG(seed, 0))}, Options{Seed: seed, HasVirtualTime: true, Maintain: hold})
	})
	if !slices.ContainsFunc(report.history.audits, func(a *audit) bool { return len(a.lagging) > 0 }) {
		t.Error("no audit has found a member that lags")
	}
}

// publishSteadily sends more to a flow than a SlowLink carries, until ctx ends.
func publishSteadily(ctx context.Context, a actor, f *flow) {
	c, err := a.connect(a.ctx, a.plan.sender(), FirstMember, nil)
	if err != nil {
		return
	}
	defer c.Close()
	address, link := f.addresses()[0], a.history.newLink()
	s, err := c.Sender(a.ctx, address)
	for err == nil && sleep(ctx, 250*time.Millisecond) {
		var burst []*message
		for range 20 {
			m := plainMessage(f, address)
			m.isPatient = true
			burst = append(burst, m)
		}
		err = c.sendAll(a.ctx, s, link, burst)
	}
}

func holdBrokenLinks(a actor, s *simulation, members int, failures []linkFailure) {
	if members > len(s.Members()) {
		growth := &fault{kind: memberChange, period: period{a.history.now(), never}}
		a.history.record(func() { a.history.faults = append(a.history.faults, growth) })
		a.requestMembers(admin.ChangeMembersRequest{Add: []admin.Peer{s.StartMember(), s.StartMember()}})
		a.awaitHealth(func(view admin.Cluster) bool { return len(view.Nodes) == members && len(view.Moves) == 0 })
		a.history.stamp(&growth.ended)
	}
	for _, how := range failures {
		s.linkFailures = []linkFailure{how}
		a.holdFaults(BrokenLink, pick(a.random, s.Members()))
	}
	// The check of idle nodes needs the metrics of a user. Publish after the faults, because a node that restarts loses those metrics.
	a.publishOne(new(flow), "links.greeting")
}
