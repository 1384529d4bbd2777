package multicast_test

import (
	"fmt"
	"runtime"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/forwardtest"
	"github.com/posthouse/posthouse/router/internal/forward/multicast"
	"github.com/posthouse/posthouse/router/internal/forward/neighbor"
	"github.com/posthouse/posthouse/router/internal/forward/table"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// throughB connects the neighbors b and c, and sends the first message to a subscriber at d, which is behind b.
func throughB(r *forwardtest.Router) (b, c *forwardtest.Neighbor) {
	b = r.NewNeighbor("b").Open()
	c = r.NewNeighbor("c").Open()
	r.SetTopology("a-b", "a-c", "b-d")
	r.Table.SetRemoteInterest("d", "news", 1)
	r.Publish("news", "first")
	b.Want("first")
	return b, c
}

// switchToC moves d behind c, and returns the marker that flushes the normal priority through b.
func switchToC(r *forwardtest.Router, b *forwardtest.Neighbor) *forwardtest.Arrival {
	r.SetTopology("a-b", "a-c", "c-d")
	markers := b.Want("marker", "marker", "marker")
	return &markers[slices.IndexFunc(markers, func(a forwardtest.Arrival) bool { return a.Label.Priority == endpoint.PriorityNormal })]
}

// arrive passes a copy from another router to the table.
func arrive(r *forwardtest.Router, name, path string) *forwardtest.Message {
	m := r.NewMessage(name, 0)
	r.Table.DistributeCopy(m.Delivery, table.Arrival{Router: "z", Path: path}, nil)
	return m
}

func TestG05NeighborGetsOneCopyForItsWholeSubtree(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		b, c := r.NewNeighbor("b").Open(), r.NewNeighbor("c").Open()
		r.SetTopology("a-b", "a-c", "b-d", "c-d", "b-e")
		r.Table.SetRemoteInterest("d", "news", 1)
		r.Table.SetRemoteInterest("e", "news", 1)
		r.Publish("news", "x")
		_, subtree, _ := strings.Cut(b.Want("x")[0].Label.Path, " ")
		forwardtest.Equal(t, "subtree", subtree, "/b d / e / /")
		c.Want()
	})
}

func TestMessageForAnUnreachableRouterIsReleased(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		r.Table.SetRemoteInterest("d", "news", 1)
		r.Publish("news", "x")[0].WantResults(delivery.Released)
		r.WantDropped(delivery.DropNoPath, 1)
	})
}

func TestG03NewPathWaitsUntilTheOldOneIsFlushed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		b, c := throughB(r)
		marker := switchToC(r, b)
		held := r.Publish("news", "1", "2")
		r.Table.SetRemoteInterest("c", "sports", 1)
		r.Publish("sports", "for c itself")
		c.Want("for c itself")

		marker.Settle(nil)
		r.Publish("news", "3")
		c.Want("1", "2", "3")[0].Settle(amqp.Accepted{})
		held[0].WantResults(delivery.Accepted)
		b.Want()
	})
}

func TestSwitchWaitsOnlyWhileTheOldPathMakesProgress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		const timeoutTicks = int(multicast.FlushTimeout / forward.TickInterval)
		b, c := throughB(r)
		marker := switchToC(r, b)
		r.Publish("news", "x")
		marker.Settle(amqp.Received{})
		r.Tick(timeoutTicks)
		c.Want()
		r.Tick(timeoutTicks)
		c.Want("x")
	})
}

func TestG07SwitchHoldsOneWindow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		b, c := throughB(r)
		switchToC(r, b)
		r.Publish("news", forwardtest.Numbers(1, forwardtest.WindowCopies)...)
		r.Publish("news", "too many")[0].WantResults(delivery.Released)
		r.WantDropped(delivery.DropWindow, 1)

		b.Disconnect() // a broken path needs no flush
		c.Want(forwardtest.Numbers(1, forwardtest.WindowCopies)...)
	})
}

func TestG05TransitRouterFollowsThePathOfTheCopy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		local := r.Subscribe("news", 10)
		b, c := r.NewNeighbor("b").Open(), r.NewNeighbor("c").Open()
		r.Table.SetRemoteInterest("c", "news", 1)

		arrive(r, "passes", "z/x/1 /a b d / / /")
		forwardtest.Equal(t, "path", b.Want("passes")[0].Label.Path, "z/x/1 b d / /")
		arrive(r, "also for a", "z/x/1 a b / nobody / /")
		forwardtest.Equal(t, "path", b.Want("also for a")[0].Label.Path, "z/x/1")
		r.WantDropped(delivery.DropNoPath, 1)
		local.Want("also for a")
		c.Want()
	})
}

func TestG03OvertakenCopyIsDropped(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		c := r.Subscribe("news", 10)
		arrive(r, "new path", "z/x/2")
		arrive(r, "old path", "z/x/1").WantResults(delivery.Released)
		arrive(r, "other origin", "y/x/1")
		arrive(r, "after a restart", "z/w/1")
		c.Want("new path", "other origin", "after a restart")
		r.WantDropped(delivery.DropLate, 1)
	})
}

func TestG07CacheOfPathsIsBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		const path = "z/x/1 a nobody / /"
		cached := r.Paths.Transit(path)
		forwardtest.Equal(t, "cached", r.Paths.Transit(path) == cached, true)
		padding := strings.Repeat("x", 4<<10)
		for i := range 1000 {
			r.Paths.Transit(fmt.Sprint("z/x/1 a ", padding, i, " / /"))
		}
		forwardtest.Equal(t, "cached after 4 MB of other paths", r.Paths.Transit(path) == cached, false)
		forwardtest.Equal(t, "local", r.Paths.Transit(path).Local, true)
	})
}

// originFunc is an origin that calls a function.
type originFunc func()

func (f originFunc) Settle(delivery.Result, *endpoint.Batch) { f() }

// The holder of a link's lock may be waiting for a publisher, which may be waiting for the table. This test fails by deadlock.
func TestMarkerThatWaitsForALinkBlocksNeitherTheTableNorLocalCopies(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		b, _ := throughB(r)
		local := r.Subscribe("local", 1)
		r.PrepareTopology("a-b", "a-c", "c-d")
		whileLinkIsLocked := func() {
			go r.Table.SetPeerLink("e", &neighbor.Link{Node: "e"})
			for r.Paths.Link("e") == nil {
				runtime.Gosched()
			}
			// The paths have changed, and the marker cannot be sent yet.
			r.Table.Distribute(r.NewMessage("x", 0).Delivery, r.Table.Acquire("local"), table.Source{}, nil)
		}

		// Close reports a waiting copy to its origin under the link's lock.
		d := delivery.NewMarker(originFunc(whileLinkIsLocked), endpoint.PriorityNormal)
		b.Link.Pause(endpoint.PriorityNormal)
		b.Link.Offer(d, wire.NoPath, nil)
		d.Distributed(nil)
		b.Link.Close()
		local.Want("x")
	})
}
