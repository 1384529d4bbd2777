package waypoint

import (
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
)

func TestG12FeatureLevelWaitsForEveryMember(t *testing.T) {
	for name, c := range map[string]struct {
		level   uint32                      // the cluster's
		change  func(c *raft.Report, g int) // changes the report of node c in a group; all support level 3
		target  uint32
		blocker string
	}{
		"all ready":       {1, func(*raft.Report, int) {}, 3, ""},
		"new cluster":     {0, func(*raft.Report, int) {}, 3, ""},
		"nothing to gain": {3, func(c *raft.Report, _ int) { c.Live = false }, 3, ""},
		"lowest wins":     {1, func(c *raft.Report, _ int) { c.FeatureLevel = 2 }, 2, ""},
		"limit above":     {1, func(c *raft.Report, _ int) { c.MaxFeatureLevel = 9 }, 3, ""},
		"limit between":   {1, func(c *raft.Report, _ int) { c.MaxFeatureLevel = 2 }, 2, ""},
		"old":             {1, func(c *raft.Report, _ int) { c.FeatureLevel = 1 }, 1, "node c supports only level 1"},
		"held":            {1, func(c *raft.Report, _ int) { c.MaxFeatureLevel = 1 }, 1, "node c has cluster.max-feature-level 1"},
		"limit below":     {2, func(c *raft.Report, _ int) { c.MaxFeatureLevel = 1 }, 2, "node c has cluster.max-feature-level 1"},
		"down":            {1, func(c *raft.Report, _ int) { c.Live = false }, 1, "node c is down"},
		"behind":          {1, func(c *raft.Report, g int) { c.CaughtUp = g != 0 }, 1, "node c has not caught up"},
		"not a voter":     {1, func(c *raft.Report, g int) { c.Voter = g != 1 }, 1, "node c has not caught up"},
		"damaged":         {1, func(c *raft.Report, g int) { c.Damaged = g == 1 }, 1, "node c has not caught up"},
	} {
		roster := raft.Roster{FeatureLevel: c.level, Nodes: []raft.Peer{{Name: "a"}, {Name: "b"}, {Name: "c"}}}
		groups := make([]Group, 2)
		for g := range groups {
			for _, n := range roster.Nodes {
				groups[g].Reports = append(groups[g].Reports,
					raft.Report{Member: raft.Member{Node: n.Name, Voter: true}, Live: true, CaughtUp: true, FeatureLevel: 3})
			}
			c.change(&groups[g].Reports[2], g)
		}
		if p := planFeatureLevel(roster, groups); p.target != c.target || strings.Join(p.blockers, "; ") != c.blocker {
			t.Errorf("%s: got level %d and %q, want %d and %q", name, p.target, p.blockers, c.target, c.blocker)
		}
	}
}

func TestFeatureLevelSettles(t *testing.T) {
	s := featureSettler{delay: time.Minute}
	for _, step := range []struct {
		second           int64
		target           uint32
		started, settled bool
	}{
		{0, 2, true, false}, {59, 2, false, false},
		{60, 1, false, false}, // a member has failed
		{61, 2, true, false}, {120, 2, false, false},
		{121, 3, true, false}, {181, 3, false, true},
	} {
		started, settled := s.observe(featurePlan{current: 1, target: step.target}, time.Unix(step.second, 0))
		if started != step.started || settled != step.settled {
			t.Errorf("%+v: got started %v and settled %v", step, started, settled)
		}
	}
}
