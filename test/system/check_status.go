package system

import (
	"fmt"
	"math/bits"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// G18: each member's status and health metrics agree with the state of the system.
func (c checker) statusIsTrue(a *audit) {
	for member, err := range a.failures {
		if !c.allows(c.statusException(a, member)) {
			c.violation(fmt.Sprintf("G18: at %.3f, a running member gives no status: %v", a.began.Seconds(), err))
		}
	}
	faults := slices.DeleteFunc(slices.Clone(c.faults), func(f *fault) bool { return !f.overlaps(a.period) })
	for _, r := range a.reports {
		if wrong := c.misstatement(a, faults, r); wrong != "" {
			c.violation(fmt.Sprintf("G18: at %.3f, %s:\n    %v\n    faults: %v", a.began.Seconds(), wrong, r, faults))
			return
		}
	}
}

// misstatement returns what is wrong with the report of a member, or "". faults are those that are active.
func (c checker) misstatement(a *audit, faults []*fault, r memberReport) string {
	reality := a.reality
	tolerated, hasQuorum, canStore := reality.judge(r.view.Groups, a.lagging)
	reported := []int{r.view.FailuresTolerated, int(r.metrics[toleratedMetric])}
	onlyUpOrDown := !slices.ContainsFunc(faults, func(f *fault) bool {
		return f.isAtMember() && !slices.Contains([]FaultKind{Kill, Stop, PowerLoss, Freeze}, f.kind)
	})
	isCutOff := !slices.ContainsFunc(reality.Running, func(other string) bool { return reality.areLinked(r.member, other) && other != r.member })
	hasStoppedMember := len(reality.Running) < len(r.view.Nodes)
	hasUnneededFullDisk := len(reality.FullDisks) > 0 && canStore
	switch {
	case slices.Max(reported) > tolerated:
		return fmt.Sprintf("a member promises too much, because only %d more failures are tolerated", tolerated)
	case onlyUpOrDown && slices.Min(reported) < tolerated:
		return fmt.Sprintf("a member promises too little, because %d more failures are tolerated", tolerated)
	case isCutOff && slices.Max(reported) > 0:
		return "a member that knows no leader promises that a failure is tolerated"
	case (isCutOff || !hasQuorum) && !r.shows(admin.NoQuorum):
		return "a member does not report that it has no quorum"
	case hasQuorum && !isCutOff && !canStore && !r.shows(admin.CannotStore) && !r.shows(admin.NoQuorum):
		return "a member does not report that the disks are full"
	case (reality.hasBrokenLink() || hasStoppedMember || hasUnneededFullDisk || len(a.lagging) > 0) && !r.isDegraded():
		return "a member does not report that the cluster is degraded"
	case len(faults) == 0 && slices.ContainsFunc(r.view.Conditions, c.isFalseAlarm):
		return "a member reports a condition although nothing is wrong"
	case len(faults) == 0 && r.countConditions(`severity="critical"`)+r.countConditions(`severity="degraded"`) > 0:
		return "the metrics of a member show a condition although nothing is wrong"
	}
	return ""
}

// isFalseAlarm reports whether a condition cannot be true of a system without faults.
func (c checker) isFalseAlarm(condition admin.Condition) bool {
	switch condition.Kind {
	case admin.Dropping, admin.Rejecting, admin.RuleStalled:
		return false // these are about backlogs, which the workload fills on purpose
	case admin.ClockJump:
		// The warning lasts for five minutes, which is about the length of a run. Downtime alone must not cause it.
		return !c.mayAffectQuorum(WrongClock, period{0, never})
	case admin.Layout, admin.Configuration:
		// The operator of the workload neither rebalances nor updates the configuration files after each change of members.
		return !slices.ContainsFunc(c.faults, func(f *fault) bool { return f.kind == memberChange })
	}
	return true
}

// shows reports whether both the status and the metrics have a kind of condition.
func (r memberReport) shows(kind admin.ConditionKind) bool {
	inStatus := slices.ContainsFunc(r.view.Conditions, func(c admin.Condition) bool { return c.Kind == kind })
	return inStatus && r.countConditions(fmt.Sprintf("kind=%q", kind)) > 0
}

// isDegraded reports whether `posthouse cluster status` exits with 1, and the metrics have a condition that says why.
func (r memberReport) isDegraded() bool {
	return r.view.Degraded && r.countConditions(`severity="critical"`)+r.countConditions(`severity="degraded"`) > 0
}

// countConditions sums the series of the metric for conditions that have a label.
func (r memberReport) countConditions(label string) (count float64) {
	for series, value := range r.metrics {
		if strings.HasPrefix(series, "posthouse_cluster_conditions{") && strings.Contains(series, label) {
			count += value
		}
	}
	return count
}

// judge returns how many more failures all groups tolerate, whether each can elect a leader, and whether each can store messages.
func (r Reality) judge(groups []admin.Group, lagging map[uint32][]string) (tolerated int, hasQuorum, canStore bool) {
	tolerated, hasQuorum, canStore = len(r.Running), true, true
	for _, g := range groups {
		quorum := len(g.Voters)/2 + 1
		running := slices.DeleteFunc(slices.Clone(g.Voters), func(voter string) bool { return !slices.Contains(r.Running, voter) })
		withSpace := slices.DeleteFunc(slices.Clone(running), func(voter string) bool { return slices.Contains(r.FullDisks, voter) })
		healthy := slices.DeleteFunc(slices.Clone(withSpace), func(voter string) bool { return slices.Contains(lagging[g.ID], voter) })
		tolerated = min(tolerated, max(r.largestClique(healthy)-quorum, 0))
		// A leader needs links to its followers, but they need none to each other.
		hasQuorum = hasQuorum && slices.ContainsFunc(running, func(leader string) bool {
			return count(running, func(voter string) bool { return r.areLinked(leader, voter) }) >= quorum
		})
		canStore = canStore && len(withSpace) >= quorum
	}
	return tolerated, hasQuorum, canStore
}

func (r Reality) areLinked(a, b string) bool { return !r.BrokenLinks[[2]string{a, b}] }

// hasBrokenLink reports whether two running members cannot reach each other.
func (r Reality) hasBrokenLink() bool { return r.largestClique(r.Running) < len(r.Running) }

// largestClique returns the size of the largest subset of members that all reach each other on both ports.
func (r Reality) largestClique(members []string) (largest int) {
	for subset := range uint(1) << len(members) {
		isClique := true
		for i, a := range members {
			for j, b := range members[:i] {
				hasBoth := subset>>i&1 == 1 && subset>>j&1 == 1
				isBroken := !r.areLinked(a, b) || r.ImpairedLinks[[2]string{a, b}]
				isClique = isClique && (!hasBoth || !isBroken)
			}
		}
		if isClique {
			largest = max(largest, bits.OnesCount(subset))
		}
	}
	return largest
}

func count[T any](items []T, has func(T) bool) (n int) {
	for _, item := range items {
		if has(item) {
			n++
		}
	}
	return n
}
