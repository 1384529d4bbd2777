package membership

import (
	"strings"
	"testing"
)

// testRoster parses members such as "a b- c~ x!", where - is leaving, ~ is drained and ! is removed.
func testRoster(spec string) Roster {
	r := Roster{Version: 5, FeatureLevel: 2}
	for s := range strings.FieldsSeq(spec) {
		if name := s[:1]; s[1:] == "!" {
			r.Removed = append(r.Removed, name)
		} else {
			r.Nodes = append(r.Nodes, Peer{Name: name, Address: name + ":1", Leaving: s[1:] == "-", Drained: s[1:] == "~"})
		}
	}
	return r
}

func TestNextStep(t *testing.T) {
	states := map[string]func(*Candidate){
		"behind":   func(c *Candidate) { c.Last = 400 },
		"empty":    func(c *Candidate) { c.Last, c.Running = 0, false },
		"new":      func(c *Candidate) { c.Server = NodeOf(c.Server) + "/2.0" },
		"removed":  func(c *Candidate) { c.MemberAt = 7 },
		"ahead":    func(c *Candidate) { c.MemberAt = 60 },
		"witness":  func(c *Candidate) { c.Intact = false },
		"damaged":  func(c *Candidate) { c.Intact, c.Running = false, false },
		"outdated": func(c *Candidate) { c.Current = false },
		"copying":  func(c *Candidate) { c.Copying, c.Joining = true, true },
		"joining":  func(c *Candidate) { c.Joining = true },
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
		v := GroupView{Roster: testRoster(tc.roster), Config: 50, MinIndex: 500, Candidates: map[string]Candidate{}}
		for i, node := range strings.Split(tc.voters+tc.nonvoters, "") {
			v.Members = append(v.Members, Member{Replica: node + "/1.0", Node: node, Voter: i < len(tc.voters), Self: node == "a"})
		}
		for s := range strings.FieldsSeq(tc.live) {
			node, state, ok := strings.Cut(s, ":")
			c := Candidate{Server: node + "/1.0", Last: 500, Running: true, Intact: true, Current: true}
			if ok {
				states[state](&c)
			}
			v.Candidates[node] = c
		}
		got := ""
		if c, ok := v.NextStep(); ok {
			got = string(c.Kind) + " " + NodeOf(c.Server)
		}
		if got != tc.want {
			t.Errorf("%s: got %q, want %q", tc.name, got, tc.want)
		}
	}
}

// After a recovery, c may never catch up, and the moves that replace it wait for b's promotion.
func TestSoleVoterOfAPlacedGroupDoesNotWaitForASecondReplica(t *testing.T) {
	v := GroupView{Group: 1, MinIndex: 500, Candidates: map[string]Candidate{}}
	v.Roster.Placement = map[uint32][]string{1: {"a", "b", "c"}}
	for node, last := range map[string]uint64{"a": 500, "b": 500, "c": 0} {
		replica := node + "/1.0"
		v.Roster.Nodes = append(v.Roster.Nodes, Peer{Name: node})
		v.Members = append(v.Members, Member{Replica: replica, Node: node, Voter: node == "a", Self: node == "a"})
		v.Candidates[node] = Candidate{Server: replica, Last: last, Running: true, Intact: true, Current: true}
	}
	if step, _ := v.NextStep(); step != (Step{AddVoter, "b/1.0"}) {
		t.Errorf("got the step %v, want the promotion of b", step)
	}
}
