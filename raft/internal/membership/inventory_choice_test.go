package membership

import (
	"fmt"
	"slices"
	"strings"
	"testing"
)

// survivor returns a member of the cluster abcde, whose Roster places group 1 on b, c and d. Its copy ends at the given
// term and index, and each letter of voters is a node in its configuration.
func survivor(name string, term, index uint64, voters string) Inventory {
	roster := Roster{Placement: map[uint32][]string{1: {"b", "c", "d"}}}
	for _, node := range "abcde" {
		roster.Nodes = append(roster.Nodes, Peer{Name: string(node)})
	}
	c := Copy{Replica: name + "/dir.0", Term: term, Index: index}
	for _, node := range voters {
		c.Voters = append(c.Voters, string(node)+"/dir.0")
	}
	return Inventory{Directory: name + "/dir", NextRun: 5, Roster: roster, Copies: map[uint32]Copy{1: c}}
}

func TestChoose(t *testing.T) {
	absent := survivor("a", 0, 0, "")
	b := survivor("b", 2, 90, "bcd")
	c := survivor("c", 2, 95, "bcd")
	damaged := c
	damaged.Copies = map[uint32]Copy{1: {Replica: "c/dir.0", Term: 2, Index: 95, Voters: c.Copies[1].Voters, Damage: "checksum"}}
	emptied := b
	emptied.Replaced = map[uint32]Copy{1: {}}
	imported := b
	imported.Replaced = c.Copies
	sawRestart := c
	sawRestart.Seen = map[string]uint64{b.Directory: b.NextRun}

	for _, tc := range []struct {
		name      string
		survivors Inventories
		want      string
	}{
		{"no copy", Inventories{absent}, "none, ask bcde"},
		{"one voter", Inventories{absent, b}, "intact in b, ask cd"},
		{"one voter twice", Inventories{absent, b, b}, "intact in b, ask cd"},
		{"a majority", Inventories{b, c}, "confirmed in c"},
		{"a tie", Inventories{b, survivor("c", 2, 90, "bcd")}, "confirmed in b"},
		{"a deposed leader's longer log", Inventories{survivor("d", 1, 200, "bcd"), b}, "confirmed in b"},
		{"a newer damaged copy", Inventories{damaged, b}, "intact in b, ask d"},
		{"a partial copy", Inventories{survivor("d", 1, 10, "abc")}, "partial in d, ask abce"},
		{"a non-voter ahead of a voter", Inventories{survivor("b", 2, 80, "abc"), survivor("d", 2, 85, "abc")}, "intact in d, ask ac"},
		{"moved away", Inventories{survivor("a", 1, 50, "abc")}, "stale in a, ask bcde"},
		{"not yet handed out", Inventories{survivor("a", 9, 50, "a")}, "confirmed in a"},
		{"an interrupted import", Inventories{emptied}, "none, ask acde"},
		{"a finished import", Inventories{imported, c}, "confirmed in b"},
		{"a voter has run again", Inventories{sawRestart, b}, "intact in c, ask d"},
	} {
		if got := describe(tc.survivors); got != tc.want {
			t.Errorf("%s: chose %q, want %q", tc.name, got, tc.want)
		}
	}
	if got := (Inventories{sawRestart, b}).Outdated(); !slices.Equal(got, []string{"b"}) {
		t.Errorf("the outdated exports are %v, want b", got)
	}
}

func describe(s Inventories) string {
	c := s.Choose(1)
	state := "intact"
	switch {
	case !c.Complete:
		state = "partial"
	case c.Stale:
		state = "stale"
	case c.Confirmed:
		state = "confirmed"
	}
	text := fmt.Sprintf("%s in %s", state, s[c.Source].Node())
	if !c.Usable() {
		text = "none"
	}
	if len(c.Unchecked) > 0 {
		text += ", ask " + strings.Join(c.Unchecked, "")
	}
	return text
}

func TestCheckRefusesAnotherHistory(t *testing.T) {
	own := Inventory{Cluster: "prod", Formation: "first"}
	for _, other := range []Inventory{{Cluster: "test", Formation: "first"}, {Cluster: "prod", Formation: "second"}} {
		if (Inventories{own, other}).Check() == nil {
			t.Errorf("accepted an export of cluster %s, formation %s", other.Cluster, other.Formation)
		}
	}
}
