package membership

import (
	"errors"
	"reflect"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/storage"
)

// testStatuses returns the statuses of the live nodes of a healthy cluster with groups 0 and 1. The first node leads.
func testStatuses(voters, live string) (nodes []*NodeStatus) {
	var ids []string
	for name := range strings.SplitSeq(voters, "") {
		ids = append(ids, name+"/1.0")
	}
	for i, name := range strings.Split(live, "") {
		s := &NodeStatus{Self: name + "/1", Features: 3, RosterVersion: 5, Membership: Membership{State: StateFormed, Formation: "f"}}
		for id := range uint32(2) {
			s.Groups = append(s.Groups, GroupStatus{ID: id, Replica: name + "/1.0", Term: 3, Leader: i == 0, Voters: ids,
				Members: ids, CaughtUp: true})
		}
		nodes = append(nodes, s)
	}
	return nodes
}

func TestRosterChangeIsAppliedOnlyIfValidAndSafe(t *testing.T) {
	at := func(name, address string) []Peer { return []Peer{{Name: name, Address: address}} }
	add := func(name string) RosterChange { return RosterChange{Add: at(name, name+":1")} }
	remove := func(names ...string) RosterChange { return RosterChange{Remove: names} }
	for _, tc := range []struct {
		name, roster, voters, live string
		change                     RosterChange
		fault                      func(second, probed *NodeStatus) // changes the second live node, or the one at the new address
		want                       string                           // the new roster
		refused                    string
	}{
		{name: "add", roster: "a c", voters: "ac", live: "ac", change: add("b"), want: "a b c"},
		{name: "add again", roster: "a b", voters: "a", live: "a", change: add("b"), want: "a b"},
		{name: "add a removed name", roster: "a b!", voters: "a", live: "a", change: add("b"), want: "a b"},
		{name: "add a leaving name", roster: "a b-", voters: "a", live: "a", change: add("b"), refused: "b is still leaving"},
		{name: "duplicate name", roster: "a b", voters: "ab", live: "ab", change: RosterChange{Add: at("b", "x:1")}, refused: "duplicate name b"},
		{name: "duplicate address", roster: "a", voters: "a", live: "a", change: RosterChange{Add: at("b", "a:1")}, refused: "duplicate address a:1"},
		{name: "invalid name", roster: "a", voters: "a", live: "a", change: add("b/c"), refused: "invalid node name"},
		{name: "unreachable", roster: "a", voters: "a", live: "a", change: RosterChange{Add: at("b", "down")}, refused: "cannot reach b at down"},
		{name: "too many", roster: "a b c d e f g", voters: "a", live: "a", change: add("h"), refused: "at most 7 members"},
		{name: "has data", roster: "a b", voters: "ab", live: "ab", change: add("c"), refused: "already has the data",
			fault: func(_, s *NodeStatus) { s.Membership = Membership{State: StateJoined, Formation: "f"} }},
		{name: "other groups", roster: "a b", voters: "ab", live: "ab", change: add("c"), refused: "set its cluster.shards to 1",
			fault: func(_, s *NodeStatus) { s.GroupIDs = []uint32{0, 1, 2} }},
		{name: "old build", roster: "a b", voters: "ab", live: "ab", change: add("c"), refused: "c supports feature level 1",
			fault: func(_, s *NodeStatus) { s.Features = 1 }},

		{name: "remove", roster: "a b c", voters: "abc", live: "abc", change: remove("a", "c"), want: "a- b c-"},
		{name: "remove again", roster: "a b- c!", voters: "ab", live: "ab", change: remove("b", "c"), want: "a b- c!"},
		{name: "remove a dead node", roster: "a b c", voters: "abc", live: "ab", change: remove("c"), want: "a b c-"},
		{name: "remove a node that never came up", roster: "a b c", voters: "a", live: "a", change: remove("c"), want: "a b c-"},
		{name: "unknown", roster: "a b", voters: "ab", live: "ab", change: remove("x"), refused: "x is not a member; the members are a, b"},
		{name: "last member", roster: "a b-", voters: "ab", live: "ab", change: remove("a"), refused: "at least one member"},
		{name: "other node down", roster: "a b c", voters: "abc", live: "ab", change: remove("b"), refused: "lose its quorum, because c is down"},
		{name: "no quorum", roster: "a b c", voters: "abc", live: "a", change: remove("b"), refused: "1 of 3 voters running"},
		{name: "absent member", roster: "a b c d", voters: "abc", live: "abc", change: remove("b"), refused: "but d is down"},
		{name: "other node damaged", roster: "a b c", voters: "abc", live: "abc", change: remove("c"),
			refused: "shard 1 would lose its quorum, because b is damaged", fault: func(s, _ *NodeStatus) { s.Groups[1].Damaged = true }},
		{name: "other node behind", roster: "a b c", voters: "abc", live: "abc", change: remove("c"), refused: "b has not caught up",
			fault: func(s, _ *NodeStatus) { s.Groups[0].CaughtUp = false }},
		{name: "other node lags", roster: "a b c", voters: "abc", live: "abc", change: remove("c"), refused: "b has not caught up",
			fault: func(s, _ *NodeStatus) { s.Groups[0].Lagging = true }},
		{name: "other node full", roster: "a b c", voters: "abc", live: "abc", change: remove("c"), refused: "b has a full disk",
			fault: func(s, _ *NodeStatus) { s.Level = storage.SpaceFull }},
		{name: "the others are separated", roster: "a b c", voters: "abc", live: "abc", change: remove("c"),
			refused: "b cannot reach the Raft port of a", fault: func(s, _ *NodeStatus) { s.Links = map[string]Link{"a": {RaftLost: true}} }},
		{name: "the leaving node is separated", roster: "a b c", voters: "abc", live: "abc", change: remove("c"), want: "a b c-",
			fault: func(s, _ *NodeStatus) { s.Links = map[string]Link{"c": {RaftLost: true}} }},

		{name: "replace the only member", roster: "a", voters: "a", live: "a", want: "a- b",
			change: RosterChange{Add: at("b", "b:1"), Remove: []string{"a"}}},
		{name: "replace at the same address", roster: "a b c", voters: "abc", live: "ab", want: "a b c- d",
			change: RosterChange{Add: at("d", "c:1"), Remove: []string{"c"}}},
		{name: "add and remove one name", roster: "a b", voters: "ab", live: "ab", refused: "duplicate name b",
			change: RosterChange{Add: at("b", "x:1"), Remove: []string{"b"}}},
		{name: "move", roster: "a b c", voters: "abc", live: "ab", change: RosterChange{Move: at("c", "x:1")}, want: "a b c"},
		{name: "move a running node", roster: "a b", voters: "ab", live: "ab", change: RosterChange{Move: at("b", "x:1")}, refused: "stop it first"},
		{name: "move to another cluster", roster: "a b c", voters: "abc", live: "ab", change: RosterChange{Move: at("c", "x:1")},
			refused: "already has the data",
			fault:   func(_, s *NodeStatus) { s.Membership = Membership{State: StateFormed, Formation: "g"} }},

		{name: "drain", roster: "a b~", voters: "ab", live: "ab", change: RosterChange{Drain: []string{"a"}, Resume: []string{"b"}}, want: "a~ b"},
		{name: "drain the last", roster: "a b~ c-", voters: "ab", live: "ab", change: RosterChange{Drain: []string{"a"}}, refused: "no member to lead"},

		{name: "drain the last live", roster: "a~ b c", voters: "abc", live: "ab", change: RosterChange{Drain: []string{"b"}},
			refused: "no member to lead"},
		{name: "remove all but drained", roster: "a~ b~ c", voters: "abc", live: "abc", change: remove("c"), refused: "no member to lead"},
		{name: "resume a leaving node", roster: "a- b", voters: "a", live: "a", change: RosterChange{Resume: []string{"a"}},
			refused: "a is leaving"},
		{name: "remove the only replacement", roster: "a- b", voters: "a", live: "a", change: remove("b"), refused: "replace b OTHER=HOST"},
		{name: "replace the replacement", roster: "a- b", voters: "a", live: "a", want: "a- b- c",
			change: RosterChange{Add: at("c", "c:1"), Remove: []string{"b"}}},
		{name: "replace with a member", roster: "a b c", voters: "abc", live: "abc", refused: "c is already a member",
			change: RosterChange{Add: at("c", "c:1"), Remove: []string{"b"}}},
		{name: "replace again", roster: "a b- c", voters: "abc", live: "abc", want: "a b- c",
			change: RosterChange{Add: at("c", "c:1"), Remove: []string{"b"}}},
		{name: "wrong router port", roster: "a b", voters: "ab", live: "ab", refused: "the router of c is at c:2",
			change: RosterChange{Add: []Peer{{Name: "c", Address: "c:1", Router: "c:3"}}},
			fault:  func(_, s *NodeStatus) { s.Address, s.Router = "c:1", "c:2" }},
		{name: "other router port", roster: "a b", voters: "ab", live: "ab", refused: "instead of b:3",
			change: RosterChange{Add: []Peer{{Name: "b", Address: "b:1", Router: "b:3"}}}},
		{name: "lists only itself", roster: "a b", voters: "ab", live: "ab", change: add("c"), refused: "lists only itself",
			fault: func(_, s *NodeStatus) { s.Names = []string{"c"} }},

		{name: "raise", roster: "a b", voters: "ab", live: "ab", change: RosterChange{FeatureLevel: 3}, want: "a b"},
		{name: "raise with a node down", roster: "a b c", voters: "abc", live: "ab", change: RosterChange{FeatureLevel: 3}, refused: "while c is down"},
		{name: "raise too far", roster: "a b", voters: "ab", live: "ab", change: RosterChange{FeatureLevel: 3}, refused: "b supports level 2",
			fault: func(s, _ *NodeStatus) { s.Features = 2 }},
		{name: "lower", roster: "a", voters: "a", live: "a", change: RosterChange{FeatureLevel: 1}, refused: "cannot be lowered"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			probed := NodeStatus{Features: 3, GroupIDs: []uint32{0, 1}}
			k := changeCheck{nodes: testStatuses(tc.voters, tc.live), probe: func(p Peer) (*NodeStatus, error) {
				if p.Address == "down" {
					return nil, errors.New("connection refused")
				}
				probed.Self = p.Name + "/2"
				return &probed, nil
			}}
			if tc.fault != nil {
				tc.fault(k.nodes[1], &probed)
			}
			old := testRoster(tc.roster)
			got, err := k.apply(old, tc.change)
			if !reflect.DeepEqual(old, testRoster(tc.roster)) {
				t.Errorf("the shared roster was modified: %+v", old)
			}
			if tc.refused != "" {
				if !errors.Is(err, ErrRefused) || !strings.Contains(err.Error(), tc.refused) {
					t.Fatalf("got %v, want a refusal with %q", err, tc.refused)
				}
				return
			}
			if err != nil || rosterSpec(got) != tc.want {
				t.Fatalf("got %q, %v; want %q", rosterSpec(got), err, tc.want)
			}
			if repeated := strings.HasSuffix(tc.name, "again"); repeated != (got.Version == old.Version) {
				t.Errorf("the version went from %d to %d", old.Version, got.Version)
			}
		})
	}
}

// rosterSpec is the inverse of testRoster.
func rosterSpec(r Roster) string {
	var fields []string
	for _, p := range r.Nodes {
		switch {
		case p.Leaving:
			p.Name += "-"
		case p.Drained:
			p.Name += "~"
		}
		fields = append(fields, p.Name)
	}
	for _, name := range r.Removed {
		fields = append(fields, name+"!")
	}
	return strings.Join(fields, " ")
}

func TestHasDeparted(t *testing.T) {
	r := testRoster("a b c-")
	r.Groups = []uint32{0, 1}
	for name, fault := range map[string]func(leader, follower *NodeStatus){
		"":                      func(_, _ *NodeStatus) {},
		"still a member":        func(s, _ *NodeStatus) { s.Groups[1].Members = []string{"a/1.0", "c/1.0"} },
		"group not open":        func(s, f *NodeStatus) { s.Groups, f.Groups = s.Groups[:1], f.Groups[:1] },
		"leader has old roster": func(s, _ *NodeStatus) { s.RosterVersion-- },
		"leader is deposed":     func(_, f *NodeStatus) { f.Groups[1].Term++ },
	} {
		nodes := testStatuses("ab", "ab")
		fault(nodes[0], nodes[1])
		if got := hasDeparted("c", r, nodes); got != (name == "") {
			t.Errorf("%q: got %v", name, got)
		}
	}
}

func TestG18RemovalNeedsTheLinkBetweenTheRemainingRouters(t *testing.T) {
	roster := testRoster("a b c")
	roster.Nodes[0].Router = "a:2"
	statuses := testStatuses("abc", "abc")
	statuses[1].Links = map[string]Link{"a": {RouterLost: true}}
	_, err := Apply(roster, RosterChange{Remove: []string{"c"}}, statuses, nil)
	if !errors.Is(err, ErrRefused) || !strings.Contains(err.Error(), "b cannot reach the router port of a") {
		t.Errorf("got %v, want a refusal that names the link", err)
	}
}
