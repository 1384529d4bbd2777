package waypoint

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// linkedGroups returns the groups of the roster. The members have been up for an hour, except for those that are down.
// Each word of lost is a pair such as "bc", which means that b cannot reach the Raft port of c.
func linkedGroups(roster raft.Roster, lost string, down ...string) []Group {
	groups := placedGroups(roster, down...)
	for _, g := range groups {
		for i, r := range g.Reports {
			links := map[string]raft.Link{}
			for _, p := range roster.Nodes {
				if slices.Contains(strings.Fields(lost), r.Node+p.Name) || slices.Contains(down, p.Name) {
					links[p.Name] = raft.Link{RaftLost: true}
				} else {
					links[p.Name] = raft.Link{Contact: time.Hour}
				}
			}
			delete(links, r.Node)
			g.Reports[i].Links = links
		}
	}
	return groups
}

func conditionKinds(c admin.Cluster) (kinds []admin.ConditionKind) {
	for _, condition := range c.Problems() {
		kinds = append(kinds, condition.Kind)
	}
	return slices.Compact(kinds)
}

func TestG18ToleratedFailuresCountOnlyMembersThatAllReachEachOther(t *testing.T) {
	for _, tc := range []struct {
		members, lost string
		tolerated     int
	}{
		{"a b c", "", 1},
		{"a b c", "bc", 0},
		{"a b c", "bc cb", 0},
		{"a b c d e", "bc", 1},
		{"a b c d e", "bc bd eb", 1}, // all but b reach each other
		{"a b c d e", "bc de", 0},
		{"a b c d e", "bc cd db", 0},
	} {
		roster := placedRoster(tc.members)
		var c admin.Cluster
		describeCluster(&c, roster, linkedGroups(roster, tc.lost), nil)
		if c.FailuresTolerated != tc.tolerated || c.Degraded != (tc.lost != "") {
			t.Errorf("%s without the links %q: tolerates %d failures with %q, want %d",
				tc.members, tc.lost, c.FailuresTolerated, c.Problems(), tc.tolerated)
		}
	}
}

func TestBrokenLinkCountsForZonesAndPreviews(t *testing.T) {
	roster := placedRoster("a:x b:y c:z")
	groups := linkedGroups(roster, "bc")
	var c admin.Cluster
	describeCluster(&c, roster, groups, nil)
	if got := c.NeededZones(); !slices.Equal(got, []string{"x"}) {
		t.Errorf("the cluster needs the zones %q, want only the zone of a", got)
	}
	allHealthy := func(raft.Peer) bool { return true }
	if got := toleratedAfterMoves(roster, brokenLinks(groups[MetaGroup].Reports), allHealthy); got != 0 {
		t.Errorf("a preview promises %d tolerated failures, want 0", got)
	}
}

func TestMemberOfEarlierReleaseCausesNoBrokenLink(t *testing.T) {
	roster := placedRoster("a b c d e")
	groups := linkedGroups(roster, "", "e")
	groups[MetaGroup].Reports[1].Links = nil // b says nothing about its links, which must not suggest that it reaches e
	var c admin.Cluster
	describeCluster(&c, roster, groups, nil)
	if c.FailuresTolerated != 1 || !slices.Equal(conditionKinds(c), []admin.ConditionKind{admin.NodeDown}) {
		t.Errorf("tolerates %d failures with %q, want 1 and only that e is down", c.FailuresTolerated, c.Problems())
	}
}

func TestFullDiskCountsForZones(t *testing.T) {
	roster := placedRoster("a:x b:y c:z")
	groups := linkedGroups(roster, "")
	for _, g := range groups {
		g.Reports[2].DiskLevel = storage.SpaceFull
	}
	var c admin.Cluster
	describeCluster(&c, roster, groups, nil)
	if got := c.NeededZones(); !slices.Equal(got, []string{"x", "y"}) {
		t.Errorf("with a full disk in zone z, the cluster needs the zones %q, want the other two", got)
	}
}
