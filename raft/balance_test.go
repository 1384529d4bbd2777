package raft

import (
	"slices"
	"testing"
)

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
				got, ok := preferredLeader(Roster{}, id, groups, []string{"c", "e", "a", "d", "b"}, eligible)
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
