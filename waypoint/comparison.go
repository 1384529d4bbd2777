package waypoint

import (
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// describeComparison adds the comparison of a group's replicas to its view. reports is parallel to view.Replicas, and
// request is the Roster's Compare.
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

// comparisonConditions describes the replicas that differ, with one condition for each set of nodes.
func comparisonConditions(groups []admin.Group) (conditions []admin.Condition) {
	byNodes := map[string][]uint32{}
	isInDoubt := false // advice to discard a copy needs a running majority of others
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
