package meta

import (
	"testing"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

func TestLinkNamesThatContainTheContainerIDAreNamesakes(t *testing.T) {
	groupOf := func(container, link string) Namesakes {
		return (&Subscription{Identity: &pb.Identity{ContainerId: container, LinkName: link}, Address: "orders"}).namesakes()
	}
	if first, second := groupOf("3f2a", "3f2a-orders"), groupOf("9c1e", "9c1e-orders"); first != second {
		t.Errorf("two runs of a Proton program are in the groups %v and %v", first, second)
	}
	if first, second := groupOf("a", "a-billing"), groupOf("b", "b-audit"); first == second {
		t.Errorf("two different links are both in the group %v", first)
	}
}
