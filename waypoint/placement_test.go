package waypoint

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// placedRoster returns a roster of members written as NAME or NAME:ZONE. Each further argument lists the nodes of a
// shard.
func placedRoster(members string, shards ...string) raft.Roster {
	roster := raft.Roster{Version: 1, Replicas: 3, Placement: map[uint32][]string{}}
	for word := range strings.FieldsSeq(members) {
		name, zone, _ := strings.Cut(word, ":")
		roster.Nodes = append(roster.Nodes, raft.Peer{Name: name, Zone: zone})
	}
	for i, nodes := range shards {
		roster.Placement[uint32(i+1)] = strings.Fields(nodes)
	}
	return roster
}

// placedGroups returns groups whose voters are those of the roster. The first voter leads.
func placedGroups(roster raft.Roster, down ...string) (groups []Group) {
	for id := range uint32(len(roster.Placement) + 1) {
		g := Group{ID: id}
		for _, p := range roster.Nodes {
			if roster.Hosts(id, p.Name) {
				member := raft.Member{Node: p.Name, Voter: true}
				g.Reports = append(g.Reports, raft.Report{Member: member, Live: !slices.Contains(down, p.Name), CaughtUp: true})
			}
		}
		g.Status.LeaderNode = g.Reports[0].Node
		groups = append(groups, g)
	}
	return groups
}

const sixInThreeZones = "a:x b:y c:z d:x e:y f:z"

func TestG12PlacedClusterReportsToleratedMembersAndZones(t *testing.T) {
	roster := placedRoster(sixInThreeZones, "a b c", "d e f")
	var healthy, degraded admin.Cluster
	describeCluster(&healthy, roster, placedGroups(roster), nil)
	if healthy.Degraded || healthy.FailuresTolerated != 1 || healthy.NeededZones() != nil || len(healthy.Conditions) > 0 {
		t.Errorf("want a healthy cluster that tolerates one member or any zone, got %+v", healthy)
	}
	describeCluster(&degraded, roster, placedGroups(roster, "f"), nil)
	const want = "0 [{x [a d] [0 2]} {y [b e] [0 2]} {z [c f] []}]"
	if got := fmt.Sprint(degraded.FailuresTolerated, degraded.Zones); got != want {
		t.Errorf("without f: got the failures and zones %s, want %s", got, want)
	}
}

func TestNewClusterReportsSurplusReplicas(t *testing.T) {
	var c admin.Cluster
	describeCluster(&c, placedRoster("a b c d", "a b c"), placedGroups(placedRoster("a b c d", "a b c d")), nil)
	if c.Degraded || !strings.Contains(fmt.Sprint(c.Warnings()), "surplus replicas of shard 1") {
		t.Errorf("got the problems %q and the warnings %q, want only a warning", c.Problems(), c.Warnings())
	}
}

func TestZoneWarnings(t *testing.T) {
	repaired := placedRoster(sixInThreeZones, "a b d")
	repaired.Planned = []raft.RosterMove{{Group: 1, From: "d", To: "c"}}
	for _, tc := range []struct {
		roster raft.Roster
		want   string
	}{
		{placedRoster("a b c d", "a b c"), ""},
		{repaired, ""},
		{placedRoster("a:x b:y c"), "zone is missing on c"},
		{placedRoster("a:x b:y c:y"), "fewer than three zones (x, y)"},
		{placedRoster("a:x b:y c:z d:x", "a b c"), "zone x has at least half of the members"},
		{placedRoster(sixInThreeZones, "a b c", "a b d"), "the loss of zone x would stop shard 2"},
	} {
		got := strings.Join(admin.Sentences(zoneWarnings(tc.roster)), "\n")
		if !strings.Contains(got, tc.want) || (got == "") != (tc.want == "") {
			t.Errorf("got %q, want %q", got, tc.want)
		}
	}
}

func TestToleratedAfterMoves(t *testing.T) {
	roster := placedRoster("a b c d e", "a b c d e")
	allHealthy := func(raft.Peer) bool { return true }
	if got := toleratedAfterMoves(roster, nil, allHealthy); got != 2 {
		t.Errorf("five replicas tolerate %d failures, want 2", got)
	}
	roster.Planned = []raft.RosterMove{{Group: 1, From: "d"}, {Group: 1, From: "e"}}
	for down, want := range map[string]int{"none": 1, "a": 0, "e": 1} {
		if got := toleratedAfterMoves(roster, nil, func(p raft.Peer) bool { return p.Name != down }); got != want {
			t.Errorf("with %s down, three replicas tolerate %d failures, want %d", down, got, want)
		}
	}
}

func TestReplicasSettingWithoutEffectIsReported(t *testing.T) {
	for configured, want := range map[int]int{0: 0, 3: 0, 5: 1} {
		if got := replicasWarnings(placedRoster("a b c"), map[string]int{"b": configured}); len(got) != want {
			t.Errorf("cluster.replicas %d: got %q, want %d warnings", configured, got, want)
		}
	}
}

// isDegradedAt describes a cluster at the given time after the start of a test.
func isDegradedAt(tr *transitions, elapsed time.Duration, roster raft.Roster, groups []Group) bool {
	var c admin.Cluster
	describeCluster(&c, tr.maskPlannedChanges(time.Unix(0, 0).Add(elapsed), roster, groups), groups, nil)
	return c.Degraded
}

func TestMoveDoesNotDegradeTheCluster(t *testing.T) {
	var tr transitions
	roster := placedRoster("a b c d", "a b d")
	roster.Moving = []raft.RosterMove{{Group: 1, From: "c", To: "d"}}
	groups := placedGroups(roster)
	groups[1].Reports[2].CaughtUp = false
	if isDegradedAt(&tr, 0, roster, groups) {
		t.Error("degraded during the move")
	}
	roster.Moving = nil
	if isDegradedAt(&tr, transitionTime/2, roster, groups) {
		t.Error("degraded by a report from just before the end of the move")
	}
	if !isDegradedAt(&tr, transitionTime, roster, groups) {
		t.Error("healthy although the new replica stays behind")
	}
}

func TestOnlyABriefHandoverKeepsTheLeader(t *testing.T) {
	for name, tc := range map[string]struct {
		elapsed time.Duration
		down    []string
		want    string
	}{
		"handover":      {transitionTime / 2, nil, "b"},
		"long election": {transitionTime, nil, ""},
		"dead leader":   {0, []string{"b"}, ""},
		"no quorum":     {0, []string{"c", "d"}, ""},
	} {
		var tr transitions
		start := time.Unix(0, 0)
		roster := placedRoster("a b c d e", "b c d")
		tr.maskPlannedChanges(start, roster, placedGroups(roster))
		groups := placedGroups(roster, tc.down...)
		groups[1].Status.LeaderNode = ""
		tr.maskPlannedChanges(start.Add(tc.elapsed), roster, groups)
		if got := groups[1].Status.LeaderNode; got != tc.want {
			t.Errorf("%s: the leader is %q, want %q", name, got, tc.want)
		}
	}
}
