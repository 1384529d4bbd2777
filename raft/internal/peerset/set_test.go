package peerset

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/raft/internal/membership"
)

const liveTimeout = time.Second

var (
	b = membership.Peer{Name: "b", Address: "b:1"}
	c = membership.Peer{Name: "c", Address: "c:1"}
)

// newSet returns a set whose pollers do nothing, so that the test records the responses.
func newSet(t *testing.T, members, contacts []membership.Peer) *Set {
	set := New(t.Context(), liveTimeout, func(*Peer) {})
	set.Update(members, contacts)
	return set
}

func respond(set *Set, name string) {
	set.RecordResponse(set.Member(name), &membership.NodeStatus{Self: name + "/1"}, time.Now())
}

func TestMemberIsLiveOnlyWhileItsResponseIsRecent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		set := newSet(t, []membership.Peer{b}, nil)
		if set.Get("b").Live {
			t.Error("b is live before it has responded")
		}
		respond(set, "b")
		time.Sleep(liveTimeout)
		if !set.Get("b").Live {
			t.Error("b is not live after a recent response")
		}
		time.Sleep(time.Millisecond)
		if set.Get("b").Live {
			t.Error("b is still live after the timeout")
		}
	})
}

func TestContactIsNotAMember(t *testing.T) {
	set := newSet(t, []membership.Peer{b}, []membership.Peer{c})
	if members := set.Members(); len(members) != 1 || members[0].Name != "b" || set.Member("c") != nil {
		t.Errorf("the members are %+v, want only b", members)
	}
}

func TestMovedMemberStartsWithoutState(t *testing.T) {
	set := newSet(t, []membership.Peer{b, c}, nil)
	respond(set, "b")
	respond(set, "c")
	old := set.Member("b")
	set.Update([]membership.Peer{{Name: "b", Address: "elsewhere:1"}, c}, nil)
	if old.Ctx.Err() == nil {
		t.Error("the old address is still polled")
	}
	if set.Get("b").Last != nil || set.Get("c").Last == nil {
		t.Errorf("only c should keep its response: %+v", set.Members())
	}
}

func TestRefreshOmitsLiveMemberThatNoLongerResponds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		set := newSet(t, []membership.Peer{b, c}, nil)
		respond(set, "b")
		respond(set, "c")
		time.Sleep(time.Millisecond)
		go func() {
			<-set.Member("b").Wake
			respond(set, "b")
		}()
		if fresh := set.Refresh(t.Context()); len(fresh) != 1 || fresh[0].Self != "b/1" {
			t.Errorf("got %d statuses, want only that of b", len(fresh))
		}
	})
}
