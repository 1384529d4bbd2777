package console

import (
	"fmt"
	"testing"

	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestPlacementShowsEachMembersPartInAMove(t *testing.T) {
	c := admin.Cluster{
		Nodes: []admin.Member{{Name: "a"}, {Name: "b"}, {Name: "c"}, {Name: "d"}, {Name: "e"}},
		Groups: []admin.Group{{
			Leader: "a", Voters: []string{"a", "b", "c"}, Placement: []string{"a", "b", "d"},
			Replicas: []admin.Replica{
				{Node: "a", Voter: true, Live: true}, {Node: "b", Voter: true}, {Node: "c", Voter: true, Live: true}, {Node: "d", Live: true},
			},
		}},
	}
	const want = "[{leader good} {down bad} {leaving warn} {joining warn} { }]"
	if got := fmt.Sprint(placementRows(c)[0].Cells); got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}
