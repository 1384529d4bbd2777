package waypoint

import (
	"errors"
	"fmt"
	"strings"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// A feature level is a version number for the formats of a cluster's files, commands and records. The cluster runs at a level
// that all its members support. After upgrading every member, the operator raises the level with `posthouse cluster
// finish-upgrade`, and can then no longer roll back. This file works out whether the level can rise, and reports that.

// featureLevel returns the cluster's feature level, as far as this node knows. The level only rises, so a stale value is too low,
// which merely delays the use of newer formats.
func (w *Waypoint) featureLevel() uint32 {
	r, _ := w.cfg.Raft.Roster()
	return max(r.FeatureLevel, pb.BaseVersion)
}

// registerFeatureMetrics exports the feature levels of the cluster and of this node.
func (w *Waypoint) registerFeatureMetrics() error {
	if w.cfg.Registerer == nil {
		return nil
	}
	gauge := func(name, help string, level func() uint32) error {
		return w.cfg.Registerer.Register(prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: name, Help: help},
			func() float64 { return float64(level()) }))
	}
	return errors.Join(
		gauge("posthouse_cluster_feature_level", "The feature level at which the cluster runs.", w.featureLevel),
		gauge("posthouse_node_feature_level", "The highest feature level that this member supports.", w.cfg.Store.FeatureLevel))
}

// featurePlan says whether the cluster's feature level can rise.
type featurePlan struct {
	current  uint32
	target   uint32   // the level that all members are ready for; unchanged if there are blockers
	blockers []string // why the level cannot rise, although some member supports a higher level
}

// planFeatureLevel derives a featurePlan from the member list and the reports of every group.
func planFeatureLevel(roster raft.Roster, groups []Group) featurePlan {
	current := max(roster.FeatureLevel, pb.BaseVersion)
	plan := featurePlan{current: current, target: current}
	lowest, highest := ^uint32(0), current
	var blockers []string
	for _, node := range roster.Nodes {
		report, ready := memberReport(roster, node.Name, groups)
		highest = max(highest, report.FeatureLevel)
		lowest = min(lowest, report.FeatureLevel)
		switch {
		case !report.Live:
			blockers = append(blockers, fmt.Sprintf("node %s is down", node.Name))
		case report.FeatureLevel <= current:
			blockers = append(blockers, fmt.Sprintf("node %s supports only level %d", node.Name, report.FeatureLevel))
		case !ready:
			blockers = append(blockers, fmt.Sprintf("node %s has not caught up", node.Name))
		}
	}
	switch {
	case highest == current:
	case len(blockers) > 0:
		plan.blockers = blockers
	default:
		plan.target = lowest
	}
	return plan
}

// memberReport returns a report from the named node, or the zero Report if the node is not live. ready is true if the node has an
// intact, caught-up voter in every group that depends on the node.
func memberReport(roster raft.Roster, node string, groups []Group) (report raft.Report, ready bool) {
	ready = true
	for _, g := range groups {
		caughtUp := false
		for _, r := range g.Reports {
			if r.Node == node && r.Live {
				report, caughtUp = r, r.Voter && r.CaughtUp && !r.Damaged
			}
		}
		if !caughtUp && dependsOn(roster, g.ID, node) {
			ready = false
		}
	}
	return report, ready
}

func describeFeatureLevel(c *admin.Cluster, roster raft.Roster, groups []Group) {
	plan := planFeatureLevel(roster, groups)
	c.FeatureLevel = plan.current
	c.FeatureLevelBlockers = plan.blockers
	if plan.target > plan.current {
		c.NextFeatureLevel = plan.target
		c.AddConditions(admin.UpgradeUnfinished.Newf("all members support feature level %d, but the cluster is still at level %d",
			plan.target, plan.current))
	}
}

// checkFeatureLevel returns an error if some member prevents the cluster from rising to the level that an operator requests.
//
// A member may be rolled back to an older version just after its last report. That race is safe, because the member stops when it
// learns of the new level.
func checkFeatureLevel(c *admin.Cluster, level uint32) error {
	if level <= c.FeatureLevel || len(c.FeatureLevelBlockers) == 0 {
		return nil
	}
	return admin.Errorf(admin.ErrConflict, "cannot raise the feature level to %d, because %s; upgrade and start every member first",
		level, strings.Join(c.FeatureLevelBlockers, "; "))
}
