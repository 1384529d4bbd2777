package waypoint

import (
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// describeComparison adds to view the progress and the result of a replica comparison, which checks that a group's replicas have
// the same state. reports[i] belongs to view.Replicas[i]. request is the number of the latest comparison that an operator has
// requested (raft.Roster.Compare).
func describeComparison(view *admin.Group, reports []raft.Report, request uint64) {
	live := 0
	for _, r := range reports {
		live += oneIf(r.Live)
	}
	for i, r := range reports {
		replica, status := &view.Replicas[i], r.Comparison
		replica.Differs = status.Differs && !replica.Replaced
		if status.Finished != 0 {
			replica.Compared = time.UnixMilli(status.Finished).UTC()
		}
		if r.Live && live > 1 {
			awaitsVerdict := status.Round != 0 && !status.Judged
			replica.Comparing = awaitsVerdict || status.Request < request
			replica.HashedBytes = status.Read
		}
	}
}

// comparisonConditions returns the conditions for replicas whose state differs from the majority's. Groups in which the same
// nodes differ share a condition.
func comparisonConditions(groups []admin.Group) (conditions []admin.Condition) {
	byNodes := map[string][]uint32{}
	// Suggest replacing a replica only if it is clearly the wrong one: it alone differs, and a healthy majority of the voters
	// agree. A doubt in any group withholds the suggestion for all groups.
	isInDoubt := false
	for _, g := range groups {
		var nodes []string
		agreeing := 0
		for _, r := range g.Replicas {
			if r.Differs {
				nodes = append(nodes, r.Node)
			} else if r.Live && r.Voter && r.Problem == "" && !r.CatchingUp {
				agreeing++
			}
		}
		if key := strings.Join(nodes, ", "); key != "" {
			byNodes[key] = append(byNodes[key], g.ID)
			isInDoubt = isInDoubt || len(nodes) > 1 || agreeing <= len(g.Voters)/2
		}
	}
	for _, nodes := range slices.Sorted(maps.Keys(byNodes)) {
		c := admin.ReplicasDiffer.Newf("in %s, the state on %s is not that of a majority of the replicas", groupNames(byNodes[nodes]), nodes)
		if !isInDoubt {
			c = c.WithRemedy("read `posthouse cluster compare --help`, and then order a new copy with `posthouse cluster replace %s`", nodes)
		}
		conditions = append(conditions, c)
	}
	return conditions
}
