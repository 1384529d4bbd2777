package raft

import (
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/raft/internal/identity"
)

// testRoster parses members such as "a b- c~ x!", where - is leaving, ~ is drained and ! is removed.
func testRoster(spec string) Roster {
	r := Roster{Version: 5, FeatureLevel: 2}
	for _, s := range strings.Fields(spec) {
		if name := s[:1]; s[1:] == "!" {
			r.Removed = append(r.Removed, name)
		} else {
			r.Nodes = append(r.Nodes, Peer{Name: name, Address: name + ":1", Leaving: s[1:] == "-", Drained: s[1:] == "~"})
		}
	}
	return r
}

func TestNextChange(t *testing.T) {
	states := map[string]func(*candidate){
		"behind":   func(c *candidate) { c.last = 400 },
		"empty":    func(c *candidate) { c.last, c.running = 0, false },
		"new":      func(c *candidate) { c.server = identity.NodeOf(c.server) + "/2.0" },
		"removed":  func(c *candidate) { c.memberAt = 7 },
		"ahead":    func(c *candidate) { c.memberAt = 60 },
		"witness":  func(c *candidate) { c.intact = false },
		"damaged":  func(c *candidate) { c.intact, c.running = false, false },
		"outdated": func(c *candidate) { c.current = false },
		"copying":  func(c *candidate) { c.copying, c.joining = true, true },
		"joining":  func(c *candidate) { c.joining = true },
	}
	for _, tc := range []struct {
		name, roster      string
		voters, nonvoters string // node a leads
		live              string // nodes, each with an optional state
		want              string
	}{
		{"no change", "a b c", "abc", "", "a b c:behind", ""},
		{"new directory", "a b c", "abc", "", "a b c:new", "remove c"},
		{"new directory beside a witness", "a b c", "abc", "", "a b:witness c:new", "remove c"},
		{"add", "a b c", "ab", "", "a b c:empty", "add non-voter c"},
		{"not in the roster", "a b", "ab", "", "a b c:empty", ""},
		{"behind", "a b c", "ab", "c", "a b c:behind", ""},
		{"empty", "a b c", "ab", "c", "a b c:empty", ""},
		{"damaged non-voter", "a b c", "ab", "c", "a b c:damaged", ""},
		{"caught up", "a b c", "ab", "c", "a b c", "promote to voter c"},
		{"removed replica returns", "a b c", "ab", "", "a b c:removed", ""},
		{"added in a configuration that the leader has not applied", "a b c", "ab", "", "a b c:ahead", "add non-voter c"},

		{"sole voter waits for two", "a b c", "a", "bc", "a b c:behind", ""},
		{"sole voter promotes two", "a b c", "a", "bc", "a b c", "promote to voter b"},
		{"sole voter waits for the other groups", "a b", "a", "b", "a b:copying", ""},
		{"two voters do not wait for the other groups", "a b c", "ab", "c", "a b c:copying", "promote to voter c"},
		{"sole voter does not wait for a dead node", "a b c", "a", "b", "a b", "promote to voter b"},

		{"leaving voter", "a b c-", "abc", "", "a b c", "remove c"},
		{"leaving voter of two", "a b-", "ab", "", "a b", "remove b"},
		{"leaving voter waits for a joining node", "a b c- d", "abc", "d", "a b c d:behind", ""},
		{"leaving voter waits for the other groups", "a- b", "ab", "", "a b:joining", ""},
		{"leaving voter waits for an absent node", "a b c- d", "abc", "", "a b c", ""},
		{"dead leaving voter does not wait", "a b c- d", "abc", "d", "a b d:behind", "remove c"},
		{"leaving non-voter", "a b c-", "ab", "c", "a b c", "remove c"},
		{"leaving node is not added", "a b c-", "ab", "", "a b c", ""},
		{"quorum needs the leaving voter", "a b c-", "abc", "", "a c", ""},
		{"intact quorum needs the leaving voter", "a b c-", "abc", "", "a b:witness c", ""},
		{"four voters, one dead", "a b c d-", "abcd", "", "a b d", "remove d"},
		{"leader goes last", "a- b c-", "abc", "", "a b c", "remove c"},
		{"leader hands over", "a- b c", "abc", "", "a b c", "hand over a"},
		{"replica left behind", "a b c!", "abc", "", "a b", "remove c"},

		{"unknown voter stays", "a b", "abc", "", "a b", ""},
		{"quorum has another roster", "a b c d!", "abc", "d", "a b:outdated c:outdated", ""},
		{"minority has another roster", "a b c d!", "abc", "d", "a b c:outdated", "remove d"},
	} {
		v := groupView{roster: testRoster(tc.roster), config: 50, minIndex: 500, candidates: map[string]candidate{}}
		for i, node := range strings.Split(tc.voters+tc.nonvoters, "") {
			v.members = append(v.members, Member{Replica: node + "/1.0", Node: node, Voter: i < len(tc.voters), Self: node == "a"})
		}
		for _, s := range strings.Fields(tc.live) {
			node, state, ok := strings.Cut(s, ":")
			c := candidate{server: node + "/1.0", last: 500, running: true, intact: true, current: true}
			if ok {
				states[state](&c)
			}
			v.candidates[node] = c
		}
		got := ""
		if c, ok := v.nextChange(); ok {
			got = string(c.kind) + " " + identity.NodeOf(c.server)
		}
		if got != tc.want {
			t.Errorf("%s: got %q, want %q", tc.name, got, tc.want)
		}
	}
}

// For any set of eligible voters, the leaders differ by at most one, and no group leaves an eligible first choice.
func TestPreferredLeader(t *testing.T) {
	voters := []string{"a", "b", "c", "d", "e"}
	var groups []uint32
	for len(groups) < 12 {
		groups = append(groups, uint32(len(groups)))
		for set := range 1 << len(voters) {
			eligible, leads := map[string]bool{}, map[string]int{}
			for i, v := range voters {
				if set>>i&1 == 1 {
					eligible[v] = true
				}
			}
			for _, id := range groups {
				got, ok := preferredLeader(id, groups, []string{"c", "e", "a", "d", "b"}, eligible)
				if home := voters[id%5]; ok != (set != 0) || ok != eligible[got] || (eligible[home] && got != home) {
					t.Fatalf("group %d of %d with %v: got %q, %v", id, len(groups), eligible, got, ok)
				}
				leads[got]++
			}
			var counts []int
			for v := range eligible {
				counts = append(counts, leads[v])
			}
			if set != 0 && slices.Max(counts)-slices.Min(counts) > 1 {
				t.Fatalf("%d groups with %v: uneven leaders %v", len(groups), eligible, leads)
			}
		}
	}
}
