package meta

import (
	"testing"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

func TestG02ListWaitsForItsNewestInterest(t *testing.T) {
	l := newLog(t)
	l.active("earlier", "a.x,a.z")
	list := l.want(creation("list", "a.x,a.y,a.z"), codeOK).id
	l.want(&pb.MetaAddInterest{Id: list}, codeOK)
	if got, want := l.sub(list).Epoch, l.m.listInterests()["a.y"].Since; got != want {
		t.Errorf("the list waits for epoch %d, want %d", got, want)
	}
}

func TestG15ListCountsAtEachOfItsAddresses(t *testing.T) {
	on := func(address string) *Subscription {
		return &Subscription{Identity: &pb.Identity{Owner: "u"}, Address: address}
	}
	list := on("a.x,a.y,a.z.*")
	index := newViewIndex([]*Subscription{list})
	for address, want := range map[string]uint64{"a.b,a.y": 1, "a.b,a.z.q": 1, "a.b,a.c": 0} {
		if views := index.claims(on(address))[0]; views.Total != want || views.Amount != 1 {
			t.Errorf("%s: got %+v, want one view in addition to %d", address, views, want)
		}
	}
	index.remove(list)
	if len(index.all.paths) > 0 || index.all.shapes.Segments() > 0 {
		t.Errorf("the removed list has left %+v", index.all)
	}
}
