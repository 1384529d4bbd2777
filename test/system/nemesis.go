package system

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/waypoint/admin"
)

const (
	// maxOutage is the length of the longest fault, except for those that are held for audits. It exceeds the 30 s after which nodes close connections that wait.
	maxOutage = 40 * time.Second
	// maxFaults is how many faults can be active at once. One of them can cover several nodes.
	maxFaults = 2
	// settleTime is how long the effects of a fault may last after its repair.
	settleTime = 5 * time.Second
	// calmPeriod is the length of a pause between the faults. Many rules apply only while nothing is disturbed.
	calmPeriod = time.Minute + settleTime
	// faultsPerCalmPeriod is how many faults a run has for each calm period.
	faultsPerCalmPeriod = 20
)

// nemesis injects faults, and changes the members.
type nemesis struct {
	// changes carries the node to which an operator is about to send a request.
	changes chan string
	active  chan struct{} // has a slot for each active fault
	// repairing has one slot, for a damaged disk or a change of members. Each can leave a node without its data, so a second
	// must wait until the cluster is healthy (G12).
	repairing chan struct{}
	working   sync.WaitGroup

	mu   sync.Mutex
	busy map[string]*fault // by node
}

func newNemesis() *nemesis {
	return &nemesis{
		changes: make(chan string), active: make(chan struct{}, maxFaults), repairing: make(chan struct{}, 1), busy: map[string]*fault{},
	}
}

// announce lets the nemesis aim at a request that is about to be sent to a node.
func (n *nemesis) announce(node string) {
	select {
	case n.changes <- node:
	default:
	}
}

// outlast waits until the active faults have ended, and what they held back has arrived.
func (n *nemesis) outlast(ctx context.Context) {
	n.mu.Lock()
	var faults []*fault
	for _, f := range n.busy {
		faults = append(faults, f)
	}
	n.mu.Unlock()
	for _, f := range faults {
		for n.isActive(f) && sleep(ctx, 100*time.Millisecond) {
			continue
		}
	}
	sleep(ctx, 2*time.Second)
}

func (n *nemesis) isActive(f *fault) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.busy[f.node] == f
}

// claim reports whether a fault's node had no other fault. If so, release must follow.
func (n *nemesis) claim(f *fault) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	// One wrong clock changes nothing, but those of a quorum can expire messages early.
	for _, other := range n.busy {
		if other.node == f.node || (f.kind == WrongClock && other.kind == WrongClock) {
			return false
		}
	}
	n.busy[f.node] = f
	return true
}

func (n *nemesis) release(f *fault) {
	n.mu.Lock()
	defer n.mu.Unlock()
	delete(n.busy, f.node)
}

// tryToRepair takes the slot of nemesis.repairing, if it is free.
func (n *nemesis) tryToRepair() bool {
	select {
	case n.repairing <- struct{}{}:
		return true
	default:
		return false
	}
}

// injectFaults returns when it has injected the given number of faults, and has repaired them.
func (a actor) injectFaults(count int) {
	n := a.nemesis
	// In some runs most faults are alone, so that no other fault excuses what they cause.
	maxPause := oneOf(a.random, 2*time.Second, 2*time.Second, 2*time.Second, 12*time.Second)
	// A calm period always follows some faults, so that it also shows what they have left behind.
	isLongRun := count >= faultsPerCalmPeriod
	untilCalm := count%faultsPerCalmPeriod + 1 + a.IntN(faultsPerCalmPeriod)
	for count > 0 && sleep(a.ctx, a.between(0, maxPause)) {
		if a.plan.maybe(a.random, membership, 10) && n.tryToRepair() {
			n.working.Go(a.fork().changeMembers)
		}
		n.active <- struct{}{}
		faults := a.chooseFaults()
		if len(faults) == 0 {
			<-n.active
			continue
		}
		count--
		a.inject(faults)
		if untilCalm--; untilCalm == 0 && isLongRun {
			if !a.stayCalm() {
				break
			}
			untilCalm = faultsPerCalmPeriod
		}
	}
	n.awaitRepairs()
}

// awaitRepairs waits until no fault is active.
func (n *nemesis) awaitRepairs() {
	for range maxFaults {
		n.active <- struct{}{}
	}
	for range maxFaults {
		<-n.active
	}
}

// repairLimit is how long the cluster may take to become healthy, and to finish a change of members, after the last fault has ended.
const repairLimit = 2 * drainTime

// stayCalm lets the faults and the change of members end, and then injects nothing for a calm period. If the system can be
// audited, some long faults follow. It records a problem and returns false if the cluster does not recover within repairLimit.
func (a actor) stayCalm() (hasRecovered bool) {
	a.nemesis.awaitRepairs()
	select {
	case a.nemesis.repairing <- struct{}{}:
		<-a.nemesis.repairing
	case <-time.After(repairLimit):
		// A change of members, or the recovery of a damaged disk, holds the slot until the cluster is healthy. If that never
		// happens, the run would go on until its history fills the memory. The final repair waits once more, and then ends the run.
		a.history.problem("G14: the repair before a calm period has not finished within %v", repairLimit)
		return false
	}
	sleep(a.ctx, calmPeriod)
	if _, canBeAudited := a.system.(Oracle); canBeAudited {
		a.holdRandomFaults()
	}
	return true
}

// chooseFaults returns faults of one kind that begin together, and has claimed their nodes.
func (a actor) chooseFaults() (faults []*fault) {
	kind := pick(a.random, a.plan.faults)
	members := a.system.Members()
	nodes := []string{a.chooseNode(members)}
	staysInMinority := kind == Damage || kind == WrongClock
	if !staysInMinority && a.chance(20) {
		nodes = subset(a.random, members, 80)
	}
	for _, node := range nodes {
		f := &fault{kind: kind, node: node}
		if !a.nemesis.claim(f) {
			continue
		}
		// The site has the only copy of its data.
		isPossible := a.system.Supports(kind, node) && (kind != Damage || (node != Site && a.nemesis.tryToRepair()))
		if isPossible {
			faults = append(faults, f)
		} else {
			a.nemesis.release(f)
		}
	}
	return faults
}

// chooseNode returns a random node, or waits for an operator's request and returns while that is under way.
func (a actor) chooseNode(members []string) string {
	if a.chance(30) {
		select {
		case node := <-a.nemesis.changes:
			time.Sleep(time.Duration(a.Int64N(int64(15 * time.Millisecond))))
			return oneOf(a.random, node, pick(a.random, members)) // the other may be the leader that gets it
		case <-time.After(2 * time.Second):
		}
	}
	others := []string{Router, Edge, Edge}
	if a.plan.uses(forwarding) {
		others = append(others, Site)
	}
	return pick(a.random, slices.Concat(members, members, others))
}

// begin injects and records a fault whose node has been claimed. end repairs it, and releases the node.
func (a actor) begin(f *fault) (end func()) {
	f.period = period{a.history.now(), never}
	details, repair := a.system.Inject(f.kind, f.node, a.random.fork().Rand)
	f.details = details
	a.history.record(func() { a.history.faults = append(a.history.faults, f) })
	return func() {
		repair()
		a.history.record(func() { f.ended = a.history.now() })
		a.nemesis.release(f)
	}
}

// inject begins faults, and repairs them in the background.
func (a actor) inject(faults []*fault) {
	var ends []func()
	for _, f := range faults {
		ends = append(ends, a.begin(f))
	}
	length := a.faultLength(len(faults))
	background := a.fork()
	a.nemesis.working.Go(func() {
		time.Sleep(length)
		for _, end := range ends {
			end()
		}
		<-a.nemesis.active
		if faults[0].kind == Damage {
			background.awaitHealth(func(admin.Cluster) bool { return true })
			<-a.nemesis.repairing
		}
	})
}

// faultLength returns how long faults at some number of nodes last.
func (a actor) faultLength(nodes int) time.Duration {
	switch {
	// Some timeouts pass only in a long outage of the whole cluster.
	case a.chance(2) || (nodes > 1 && a.chance(20)):
		return a.between(maxOutage-8*time.Second, maxOutage)
	case a.chance(10):
		return a.between(6*time.Second, 15*time.Second)
	}
	return a.between(100*time.Millisecond, 6*time.Second)
}

// awaitHealth waits until a member reports a cluster that is not degraded, and has a property.
func (a actor) awaitHealth(has func(admin.Cluster) bool) {
	var view admin.Cluster
	var err error
	// A member's report of another can be a few seconds old.
	for sleep(a.ctx, settleTime); a.ctx.Err() == nil; sleep(a.ctx, time.Second) {
		ctx, cancel := context.WithTimeout(a.ctx, minPatience)
		view, err = a.system.Admin(pick(a.random, a.system.Members())).Cluster(ctx)
		cancel()
		if err == nil && !view.Degraded && has(view) {
			return
		}
	}
	a.history.problem("G12: the cluster has not become healthy: %v, members %+v, error %v", view.Problems(), view.Nodes, err)
}

// changeMembers makes one change of the members. The cluster keeps three to five.
func (a actor) changeMembers() {
	defer func() { <-a.nemesis.repairing }()
	disturbance := &fault{kind: memberChange, period: period{a.history.now(), never}}
	a.history.record(func() { a.history.faults = append(a.history.faults, disturbance) })
	defer a.history.record(func() { disturbance.ended = a.history.now() })
	members := a.system.Members()
	var request admin.ChangeMembersRequest
	switch {
	case a.chance(20):
		drained := []string{pick(a.random, members)}
		a.requestMembers(admin.ChangeMembersRequest{Drain: drained})
		sleep(a.calm, a.between(0, 10*time.Second))
		request.Resume = drained
	case len(members) > 3 && a.chance(40):
		// With three replicas, some members have no copy of a shard.
		request.Replicas = new(oneOf(a.random, 3, 3, 0))
		request.Rebalance = true
	default:
		if len(members) == 3 || (len(members) == 4 && a.chance(40)) {
			request.Add = []admin.Peer{a.system.StartMember()}
		}
		if request.Add == nil || a.chance(40) {
			request.Remove = []string{pick(a.random, slices.DeleteFunc(members, func(name string) bool { return name == FirstMember }))}
		}
	}
	a.requestMembers(request)
	want := len(a.system.Members()) - len(request.Remove)
	a.awaitHealth(func(view admin.Cluster) bool {
		allVote := !slices.ContainsFunc(view.Nodes, func(m admin.Member) bool { return m.State != admin.MemberVoter })
		hasLeft := request.Remove == nil || slices.Contains(view.Removed, request.Remove[0])
		return len(view.Nodes) == want && allVote && len(view.Moves) == 0 && hasLeft
	})
	for _, name := range request.Remove {
		retirement := &fault{node: name}
		for !a.nemesis.claim(retirement) {
			time.Sleep(100 * time.Millisecond)
		}
		a.system.RetireMember(name)
		a.nemesis.release(retirement)
	}
}

// requestMembers repeats a request until it succeeds. A cluster refuses a change that a fault makes unsafe.
func (a actor) requestMembers(request admin.ChangeMembersRequest) {
	for a.ctx.Err() == nil {
		c := &change{kind: setMembers, details: fmt.Sprintf("%+v", request)}
		if a.perform(c, ignoring((*admin.Client).ChangeMembers, request)) == nil {
			return
		}
		sleep(a.ctx, 2*time.Second)
	}
}
