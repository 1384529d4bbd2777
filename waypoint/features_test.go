package waypoint

import (
	"errors"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/waypoint/admin"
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
		"old":             {1, func(c *raft.Report, _ int) { c.FeatureLevel = 1 }, 1, "node c supports only level 1"},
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
					raft.Report{Node: n.Name, Voter: true, Live: true, CaughtUp: true, FeatureLevel: 3})
			}
			c.change(&groups[g].Reports[2], g)
		}
		if p := planFeatureLevel(roster, groups); p.target != c.target || strings.Join(p.blockers, "; ") != c.blocker {
			t.Errorf("%s: got level %d and %q, want %d and %q", name, p.target, p.blockers, c.target, c.blocker)
		}
	}
}

func TestG12UpgradeIsNotFinishedWhileAMemberIsBehind(t *testing.T) {
	c := &admin.Cluster{FeatureLevel: 1, FeatureLevelBlockers: []string{"node c has not caught up"}}
	if err := checkFeatureLevel(c, 2); !errors.Is(err, admin.ErrConflict) || !strings.Contains(err.Error(), "node c") {
		t.Errorf("got %v, want a conflict that names node c", err)
	}
	if err := checkFeatureLevel(c, 1); err != nil {
		t.Errorf("a repeated request fails with %v", err)
	}
}
