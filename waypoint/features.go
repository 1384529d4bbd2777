package waypoint

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// featureSettleTime is how long every member must have been ready for a higher feature level before the cluster adopts
// it. The last node of an upgrade can still be rolled back if it fails within that time.
const featureSettleTime = time.Minute

// featureLevel returns the cluster's feature level, as far as this node knows. A stale value is too low, which is safe.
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
	target   uint32   // the level that all members are ready for; current if there are blockers
	blockers []string // why the level stays below one that a member supports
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
		allowed := report.FeatureLevel
		if report.MaxFeatureLevel != 0 {
			allowed = min(allowed, report.MaxFeatureLevel)
		}
		lowest = min(lowest, allowed)
		switch {
		case !report.Live:
			blockers = append(blockers, fmt.Sprintf("node %s is down", node.Name))
		case report.FeatureLevel <= current:
			blockers = append(blockers, fmt.Sprintf("node %s supports only level %d", node.Name, report.FeatureLevel))
		case allowed <= current:
			blockers = append(blockers, fmt.Sprintf("node %s has cluster.max-feature-level %d", node.Name, allowed))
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

// memberReport returns a report from the named node, which is zero unless the node is live. ready is true if the node has
// an intact voter that has caught up in every group that depends on it.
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

// describeFeatureLevel adds the cluster's feature level to c.
func describeFeatureLevel(c *admin.Cluster, roster raft.Roster, groups []Group) {
	plan := planFeatureLevel(roster, groups)
	c.FeatureLevel = plan.current
	c.FeatureLevelBlockers = plan.blockers
	if plan.target > plan.current {
		c.AddConditions(admin.Configuration.Newf("the feature level is about to rise from %d to %d, which rules out a rollback",
			plan.current, plan.target).WithRemedy("to prevent that, restart a member with cluster.max-feature-level %d now", plan.current))
	}
	for _, node := range roster.Nodes {
		if r, _ := memberReport(roster, node.Name, groups); r.MaxFeatureLevel != 0 && r.MaxFeatureLevel < plan.current {
			c.AddConditions(admin.Configuration.Newf("node %s has cluster.max-feature-level %d, which cannot lower the cluster's level %d",
				node.Name, r.MaxFeatureLevel, plan.current).WithRemedy("raise or remove the setting"))
		}
	}
}

// featureSettler measures for how long a plan has had the same target.
type featureSettler struct {
	delay  time.Duration
	target uint32 // 0 while there is none
	since  time.Time
}

// observe records the current plan. started is true for the first observation of a target, and settled once the target
// has not changed for the delay.
func (s *featureSettler) observe(plan featurePlan, now time.Time) (started, settled bool) {
	switch {
	case plan.target == plan.current:
		s.target = 0
	case plan.target != s.target:
		s.target = plan.target
		s.since = now
		started = true
	default:
		settled = now.Sub(s.since) >= s.delay
	}
	return started, settled
}

// raiseFeatureLevel raises the cluster's feature level whenever this node leads meta and all members have been ready
// for featureSettleTime. It returns when ctx ends.
//
// A member may be rolled back just after its last report. That is safe: it stops when it learns of the new level.
func (w *Waypoint) raiseFeatureLevel(ctx context.Context) {
	log := w.cfg.Logger.With("part", "meta")
	settler := featureSettler{delay: featureSettleTime / time.Duration(max(w.cfg.TimeScale, 1))}
	tick.Every(ctx, sampleInterval, func() {
		var plan featurePlan
		if w.featureLevel() < w.cfg.Store.FeatureLevel() && w.meta.group.Leadership().LeaderNode == w.cfg.Raft.Name() {
			roster, _ := w.cfg.Raft.Roster()
			plan = planFeatureLevel(roster, w.Groups())
		}
		switch started, settled := settler.observe(plan, time.Now()); {
		case started:
			log.Info("all members support a higher feature level; the cluster will adopt it if they stay up",
				"level", plan.target, "in", settler.delay)
		case settled:
			w.commitFeatureLevel(ctx, plan, log)
		}
	})
}

func (w *Waypoint) commitFeatureLevel(ctx context.Context, plan featurePlan, log *slog.Logger) {
	call, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	if _, err := w.cfg.Raft.ChangeRoster(call, raft.RosterChange{FeatureLevel: plan.target}); err == nil {
		log.Info("raised the cluster's feature level; older versions can no longer run", "from", plan.current, "to", plan.target)
	} else if ctx.Err() == nil {
		log.Warn("cannot raise the cluster's feature level; retrying", "level", plan.target, "error", err)
	}
}
