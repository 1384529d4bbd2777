package meta

import (
	"fmt"
	"reflect"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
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

// fullLists returns n subscriptions with 64 elements each. format takes the number of the element and that of the list.
func fullLists(n int, format string) (subs []*Subscription) {
	for i := range n {
		var elements []string
		for j := range 64 {
			elements = append(elements, fmt.Sprintf(format, j, i))
		}
		subs = append(subs, &Subscription{Identity: &pb.Identity{Owner: fmt.Sprint("u", i%2)}, Address: model.JoinList(elements)})
	}
	return subs
}

func TestNewLeaderBuildsTheSameViewIndex(t *testing.T) {
	subs := append(fullLists(5, "a.%d.%d"), fullLists(2, "a/%d/%d")...)
	want := newViewIndex(nil)
	for _, s := range subs {
		want.add(s)
	}
	if !reflect.DeepEqual(newViewIndex(subs), want) {
		t.Error("the index differs from one that has grown by single subscriptions")
	}
}

func BenchmarkViewIndexOfLists(b *testing.B) {
	subs := fullLists(3000, "a.%d.%d")
	b.Run("build", func(b *testing.B) {
		for b.Loop() {
			newViewIndex(subs)
		}
	})
	b.Run("claims", func(b *testing.B) {
		index, wildcards := newViewIndex(subs), fullLists(1, "a.*.%d.%d")[0]
		for b.Loop() {
			index.claims(wildcards)
		}
	})
}
