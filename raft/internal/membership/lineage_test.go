package membership

import (
	"testing"

	hraft "github.com/hashicorp/raft"
)

func TestSupersedes(t *testing.T) {
	recovered := func(id string, generation uint64, predecessors ...string) Membership {
		return Membership{Formation: id, Generation: generation, Predecessors: predecessors}
	}
	unjoined := func(m Membership) Membership { m.NoPeerJoined = true; return m }
	pending := func(m Membership) Membership { m.NoPeerJoined, m.Pending = true, true; return m }
	original, empty, restored := Membership{Formation: "p"}, Membership{Formation: "e"}, Membership{Formation: "t", Generation: 7}
	first, second := recovered("r1", 5, "p"), recovered("r2", 9, "p")
	for name, tc := range map[string]struct {
		m, other      Membership
		claimed, want bool
	}{
		"successor":                    {unjoined(first), original, false, true},
		"pending successor":            {pending(first), original, true, false},
		"predecessor":                  {original, pending(first), true, false},
		"later rival":                  {second, first, false, true},
		"joined rival":                 {first, unjoined(second), false, true},
		"empty against recovered":      {empty, unjoined(first), true, false},
		"empty against pending":        {empty, pending(first), true, false},
		"recovered against empty":      {unjoined(first), empty, true, true},
		"recovered at other addresses": {first, empty, false, false},
		"restored":                     {restored, original, true, true},
		"both from empty directories":  {original, empty, true, false},
	} {
		if got := tc.m.Supersedes(tc.other, tc.claimed); got != tc.want {
			t.Errorf("%s: supersedes = %v", name, got)
		}
	}
	all := []Membership{original, empty, restored}
	for _, m := range []Membership{first, second, recovered("r3", 9, "p", "r1"), recovered("r4", 5, "e"), recovered("r5", 8, "t")} {
		all = append(all, m, unjoined(m), pending(m))
	}
	for _, a := range all {
		for _, b := range all {
			if a.Formation != b.Formation && a.Supersedes(b, true) && b.Supersedes(a, true) {
				t.Errorf("%+v and %+v supersede each other", a, b)
			}
		}
	}
}

func TestSurvivor(t *testing.T) {
	s := Survivor{Directory: "c/1", Since: 4, Config: 10}
	for name, tc := range map[string]struct {
		r    Roster
		want bool
	}{
		"member":                      {Roster{Version: 9, Nodes: []Peer{{Name: "c", Since: 4}}}, false},
		"leaving":                     {Roster{Version: 9, Nodes: []Peer{{Name: "c", Since: 4, Leaving: true}}}, false},
		"not added yet":               {Roster{Version: 3}, false},
		"removed before it was added": {Roster{Version: 3, Removed: []string{"c"}}, false},
		"removed":                     {Roster{Version: 6, Removed: []string{"c"}}, true},
		"added again":                 {Roster{Version: 7, Nodes: []Peer{{Name: "c", Since: 7}}}, true},
	} {
		if got := s.RemovedIn(tc.r); got != tc.want {
			t.Errorf("%s: removedIn = %v", name, got)
		}
	}
	with := func(id hraft.ServerID) hraft.Configuration {
		return hraft.Configuration{Servers: []hraft.Server{{ID: "a/1.0"}, {ID: id}}}
	}
	if !s.ReplacedIn(with("c/2.0"), 11) || s.ReplacedIn(with("c/2.0"), 9) || s.ReplacedIn(with("c/1.1"), 11) {
		t.Error("only another directory in a newer configuration replaces the survivor")
	}

	twice := Membership{Formation: "r2", Predecessors: []string{"p", "r1"}, Survivors: []Survivor{{Directory: "a/1"}, {Directory: "b/1"}}}
	for want, other := range map[string]Membership{
		"a/1": {Formation: "p"},
		"b/1": {Formation: "r1", Predecessors: []string{"p"}},
		"":    {Formation: "r3", Predecessors: []string{"p", "r1", "r2"}},
	} {
		if _, s, _ := twice.Fork(other); s.Directory != want {
			t.Errorf("fork from %s = %q, want %q", other.Formation, s.Directory, want)
		}
	}
}
