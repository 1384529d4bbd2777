package membership

import (
	"strings"
	"testing"
	"time"
)

// parseStalls reads pairs such as "ab", meaning that a reports a stall at b. A trailing "?" marks a stall that has
// reached only suspectTimeout.
func parseStalls(pairs string) StallReports {
	r := StallReports{}
	for p := range strings.FieldsSeq(pairs) {
		s := Stall{Node: p[1:2], For: StallTimeout, NoRoute: true}
		if strings.HasSuffix(p, "?") {
			s.For = suspectTimeout
		}
		r[p[:1]] = append(r[p[:1]], s)
	}
	return r
}

func TestIsolated(t *testing.T) {
	for _, tc := range []struct{ name, voters, noRoute, want string }{
		{"healthy", "abc", "", ""},
		{"single node", "a", "", ""},
		{"reported by the node", "abc", "ab ac", "a"},
		{"reported by the others", "abc", "ba ca", "a"},
		{"one report each way", "abc", "ab ca", "a"},
		{"two nodes are disconnected", "abc", "ab ba", ""},
		{"two are disconnected and the third is dead", "abc", "ab ac ba bc", "abc"},
		{"a non-voter does not count", "ab", "ca cb", ""},
		{"half is no quorum", "ab", "ab", "ab"},
		{"two of five", "abcde", "ac ad ae bc bd be", "ab"},
	} {
		voters, got := strings.Split(tc.voters, ""), ""
		for _, v := range voters {
			if parseStalls(tc.noRoute).Isolated(v, voters) {
				got += v
			}
		}
		if got != tc.want {
			t.Errorf("%s: stranded nodes are %q, want %q", tc.name, got, tc.want)
		}
	}
}

func TestReplacements(t *testing.T) {
	for _, tc := range []struct{ name, stalls, candidates, want string }{
		{"healthy", "", "abc", ""},
		{"not for long enough", "aa? ba? ca?", "abc", ""},
		{"the leader's loop", "aa ba ca", "abc", "bc"},
		{"the leader's read", "aa", "abc", "bc"},
		{"the leader's router", "ab ac ba ca", "abc", "bc"},
		{"the leader receives nothing", "ab ac", "abc", "bc"},
		{"one path", "ba", "abc", "c"},
		{"one path, and the third node is behind", "ba", "ab", ""},
		{"a faulty sender", "ba bc", "abc", ""},
		{"a faulty sender whose second stall began later", "ba bc?", "abc", ""},
		{"the leader waits for a follower", "ab", "abc", ""},
		{"the leader's loop, and c is dead", "aa ba", "ab", "b"},
		{"the leader's loop, and b's", "aa ba ca bb", "abc", "c"},
	} {
		best := parseStalls(tc.stalls).Replacements("a", []string{"a", "b", "c"}, strings.Split(tc.candidates, ""))
		if got := strings.Join(best, ""); got != tc.want {
			t.Errorf("%s: leader a may be replaced by %q, want %q", tc.name, got, tc.want)
		}
	}
}

func TestPenaltyDoublesForTheSameNode(t *testing.T) {
	var h Handover
	for i, want := range []time.Duration{1, 2, 4, 8, 16, 32, 60, 60} {
		if h = h.Next("a", uint64(i)); h.Penalty != want*time.Minute {
			t.Errorf("penalty %d is %v, want %v", i, h.Penalty, want*time.Minute)
		}
	}
	if h = h.Next("b", 9); h.Penalty != minPenalty {
		t.Errorf("another node's penalty is %v, want %v", h.Penalty, minPenalty)
	}
}
