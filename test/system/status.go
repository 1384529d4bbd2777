package system

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// A simulated system knows which of its members, disks and links work. Whenever that has not changed for a while, an audit
// records this knowledge together with what each member says about the cluster. check_status.go compares the two (G18).

const (
	// auditDelay is how long the members may take to notice a fault or its repair.
	auditDelay = 30 * time.Second
	// holdTime is how long the faults last that are injected for the sake of audits.
	holdTime = time.Minute
	// crashHold is how long a member that has crashed three times may not count after its start.
	crashHold = time.Minute + settleTime
)

// Oracle is implemented by a System that knows its own state. Only such a system is audited.
type Oracle interface {
	// Reality returns the present state of the members. The caller owns the result.
	Reality() Reality
}

// Reality is the state of the members of a System.
type Reality struct {
	// Running lists the members that are running and not frozen.
	Running []string
	// FullDisks lists the members whose free space is below disk.full.
	FullDisks []string
	// BrokenLinks holds the pairs of members, in both orders, of which neither can reach the other's Raft port.
	BrokenLinks map[[2]string]bool
	// ImpairedLinks holds the pairs of which one cannot reach the other's Raft port, or neither the other's router port.
	// One of the two may still lead the other.
	ImpairedLinks map[[2]string]bool
}

// audit is what the members have said at a time when the faults had not changed for auditDelay.
type audit struct {
	period
	reality Reality
	reports []memberReport
	// failures holds, by name, the error of each running member that has given no report.
	failures map[string]error
	// lagging lists, by group, the voters that had not learned of the entries that were committed at the previous audit. That
	// audit was at least five seconds earlier, with the same faults.
	lagging map[uint32][]string
}

// findLagging fills in a.lagging. Each member's own commit index is a fact that does not depend on its verdict.
func (a *audit) findLagging(previous *audit) {
	committed := map[uint32]uint64{}
	for _, r := range previous.reports {
		for _, g := range r.view.Groups {
			committed[g.ID] = max(committed[g.ID], g.Commit)
		}
	}
	a.lagging = map[uint32][]string{}
	for _, r := range a.reports {
		for _, g := range r.view.Groups {
			if slices.Contains(g.Voters, r.member) && g.Commit < committed[g.ID] {
				a.lagging[g.ID] = append(a.lagging[g.ID], r.member)
			}
		}
	}
}

// metaLacksLeader reports whether at least one member has responded, and none of those members knows a leader of meta.
func (a *audit) metaLacksLeader() bool {
	isLedMeta := func(g admin.Group) bool { return g.ID == 0 && g.Leader != "" }
	knowsLeader := func(r memberReport) bool { return slices.ContainsFunc(r.view.Groups, isLedMeta) }
	return len(a.reports) > 0 && !slices.ContainsFunc(a.reports, knowsLeader)
}

// memberReport is the status and the health metrics of one member.
type memberReport struct {
	member  string
	view    admin.Cluster
	metrics map[string]float64 // by name and labels, as Prometheus writes them
}

func (r memberReport) String() string {
	return fmt.Sprintf("%s is %s, tolerates %d (metric: %v), and has the conditions %v",
		r.member, r.view.Health, r.view.FailuresTolerated, r.metrics[toleratedMetric], r.view.Conditions)
}

const toleratedMetric = "posthouse_cluster_failures_tolerated"

// lastFaultChange returns when a fault last began or ended. It is the present while the members are being changed.
func (h *history) lastFaultChange() (last moment) {
	h.record(func() {
		for _, f := range h.faults {
			switch {
			case f.ended != never:
				last = max(last, f.ended)
			case f.kind == memberChange:
				last = h.now()
			default:
				last = max(last, f.began)
			}
		}
	})
	return last
}

// hasCrashedRepeatedly reports whether a member may still count as crashing.
func (h *history) hasCrashedRepeatedly() (found bool) {
	h.record(func() {
		crashes := map[string]int{}
		for _, f := range h.faults {
			if f.kind == Kill || f.kind == PowerLoss {
				crashes[f.node]++
				found = found || (crashes[f.node] >= 3 && f.ended != never && h.now() < f.ended+crashHold)
			}
		}
	})
	return found
}

// auditStatus makes an audit from time to time, until the faults end.
func (a actor) auditStatus(oracle Oracle) {
	var previous *audit
	for sleep(a.calm, 5*time.Second) {
		unchangedSince := a.history.lastFaultChange()
		if a.history.now() < unchangedSince+auditDelay || a.history.hasCrashedRepeatedly() {
			continue
		}
		record := &audit{began: a.history.now(), reality: oracle.Reality(), failures: map[string]error{}}
		for _, member := range record.reality.Running {
			if report, err := a.askMember(member); err != nil {
				record.failures[member] = err
			} else {
				record.reports = append(record.reports, report)
			}
		}
		record.ended = a.history.now()
		// A repair is recorded only once it has finished, so compare the reality too.
		if a.history.lastFaultChange() != unchangedSince || !record.reality.equals(oracle.Reality()) {
			continue
		}
		if previous != nil && previous.began > unchangedSince {
			record.findLagging(previous)
		}
		previous = record
		a.history.record(func() { a.history.audits = append(a.history.audits, record) })
	}
}

func (r Reality) equals(other Reality) bool {
	hasSameLinks := maps.Equal(r.BrokenLinks, other.BrokenLinks) && maps.Equal(r.ImpairedLinks, other.ImpairedLinks)
	return hasSameLinks && slices.Equal(r.Running, other.Running) && slices.Equal(r.FullDisks, other.FullDisks)
}

// askMember returns what `posthouse cluster status` and a scrape of the metrics get from a member.
func (a actor) askMember(member string) (report memberReport, err error) {
	ctx, cancel := context.WithTimeout(a.ctx, 20*time.Second)
	defer cancel()
	report = memberReport{member: member, metrics: map[string]float64{}}
	if report.view, err = a.system.Admin(member).ClusterDetails(ctx); err != nil {
		return report, fmt.Errorf("%s: %w", member, err)
	}
	text, err := a.system.Metrics(ctx, member)
	if err != nil {
		return report, fmt.Errorf("%s: %w", member, err)
	}
	for line := range strings.Lines(text) {
		if series, value, _ := strings.Cut(strings.TrimSpace(line), " "); strings.HasPrefix(series, "posthouse_cluster_") {
			report.metrics[series], _ = strconv.ParseFloat(value, 64)
		}
	}
	return report, nil
}

// heldKinds are the faults that the status has to notice.
var heldKinds = []FaultKind{Kill, PowerLoss, Freeze, Partition, OneWayPartition, BrokenLink, BrokenLink, BrokenLink, ShortDisk, SlowDisk, SlowLink}

// holdRandomFaults holds one kind of fault at one or more members. No other fault may be active.
func (a actor) holdRandomFaults() {
	kind := pick(a.random, heldKinds)
	members := a.system.Members()
	a.Shuffle(len(members), func(i, j int) { members[i], members[j] = members[j], members[i] })
	a.holdFaults(kind, members[:oneOf(a.random, 1, 1, 2)]...)
}

// holdFaults keeps faults active for long enough to be audited. No other fault may be active.
func (a actor) holdFaults(kind FaultKind, nodes ...string) {
	for _, node := range nodes {
		f := &fault{kind: kind, node: node}
		a.nemesis.claim(f)
		defer a.begin(f)()
	}
	// The audits have this much time, and the confirmation has the rest.
	const auditTime = auditDelay + 12*time.Second
	end := a.history.now() + holdTime
	sleep(a.ctx, auditTime)
	a.confirmTolerance()
	sleep(a.ctx, end-a.history.now())
}

// confirmTolerance stops a member if the latest audit says that a failure is tolerated. Every group must then go on committing.
func (a actor) confirmTolerance() {
	var latest *audit
	a.history.record(func() {
		if audits := a.history.audits; len(audits) > 0 {
			latest = audits[len(audits)-1]
		}
	})
	if latest == nil || latest.began < a.history.lastFaultChange() {
		return
	}
	promise := slices.IndexFunc(latest.reports, func(r memberReport) bool { return r.view.FailuresTolerated > 0 })
	stop := &fault{kind: Stop, node: pick(a.random, latest.reality.Running)}
	if promise < 0 || !a.nemesis.claim(stop) {
		return
	}
	defer a.begin(stop)()
	survivors := slices.DeleteFunc(slices.Clone(latest.reality.Running), func(member string) bool { return member == stop.node })
	sleep(a.ctx, settleTime)
	before := a.commitIndexes(survivors)
	sleep(a.ctx, 12*time.Second) // each group commits at least the start of a comparison of its replicas
	for group, index := range a.commitIndexes(survivors) {
		if index <= before[group] {
			a.history.problem("G18: %s commits nothing after %s was stopped, although %v", group, stop.node, latest.reports[promise])
		}
	}
}

// commitIndexes returns, by group, the highest commit index that some members know.
func (a actor) commitIndexes(members []string) map[string]uint64 {
	indexes := map[string]uint64{}
	for _, member := range members {
		ctx, cancel := context.WithTimeout(a.ctx, minPatience)
		view, _ := a.system.Admin(member).Cluster(ctx) // a member that does not answer knows no index
		cancel()
		for _, g := range view.Groups {
			indexes[g.Name] = max(indexes[g.Name], g.Commit)
		}
	}
	return indexes
}
