package neighbor_test

import (
	"fmt"
	"testing"
	"testing/synctest"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/forwardtest"
	"github.com/posthouse/posthouse/router/internal/wire"
)

const (
	large  = 2<<20 + 1 // bytes, too many for a shared lane
	shared = wire.LinkDirect
)

// bulk returns the name of a bulk lane. They are numbered in the order in which they are opened.
func bulk(number int) string { return fmt.Sprint(wire.LinkStream, ".", number) }

func TestG03SmallCopyDoesNotOvertakeALargeOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		b := r.NewNeighbor("b").Open()
		b.Offer(r.NewMessage("large", large))
		b.Offer(r.NewMessage("small", 0))
		b.Want()

		// The route stays on the bulk lane for as long as any of its copies waits there.
		b.Grant(bulk(0), 1)
		b.Want("large")
		r.Tick(1)
		b.Offer(r.NewMessage("next", 0))
		b.Want()
		b.Grant(bulk(0), 10)
		b.Want("small", "next")

		b.Offer(r.NewMessage("last", 0))
		forwardtest.Equal(t, "the lane afterwards", b.Want("last")[0].Link.Name(), shared)
	})
}

func TestG03LargeCopyDoesNotOvertakeSmallOnes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		b := r.NewNeighbor("b")
		b.Offer(r.NewMessage("before", 0))
		b.Offer(r.NewMessage("large", large))
		b.Offer(r.NewMessage("after", 0))
		b.Grant(bulk(0), 10)
		r.Tick(1)
		b.Want()

		b.Grant(shared, 10)
		b.Want("before", "marker")[1].Settle(nil)
		b.Want("large", "after")
	})
}

func TestG03LargeCopyDoesNotOvertakeAFullSharedLane(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		b := r.NewNeighbor("b")
		backlog := forwardtest.Numbers(1, forwardtest.WindowCopies)
		for _, name := range backlog {
			b.Offer(r.NewMessage(name, 0))
		}
		b.Offer(r.NewMessage("large", large))
		b.Grant(bulk(0), 1)
		b.Want()

		// The window does not apply to its marker.
		b.Open().Want(append(backlog, "marker")...)[len(backlog)].Settle(nil)
		b.Want("large")
	})
}

func TestG03LargeCopyDoesNotOvertakeASlowSharedLane(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		b := r.NewNeighbor("b")
		backlog := forwardtest.Numbers(1, 2*forwardtest.TimeoutTicks)
		for _, name := range backlog {
			b.Offer(r.NewMessage(name, 0).Paced())
		}
		b.Offer(r.NewMessage("large", large).Paced())
		b.Grant(bulk(0), 1)

		// Paced copies outlast the timeout while their lane moves.
		for _, name := range backlog {
			r.Tick(1)
			b.Grant(shared, 1)
			b.Want(name)
		}
		b.Open().Want("marker")[0].Settle(nil)
		b.Want("large")
	})
}

func TestLargeCopyContinuesWhenTheSmallOnesHaveExpired(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		b := r.NewNeighbor("b")
		small := b.Offer(r.NewMessage("small", 0))
		b.Offer(r.NewMessage("large", large))
		b.Grant(bulk(0), 1)

		r.Tick(forwardtest.TimeoutTicks)
		small.WantResults(delivery.Released)
		b.Want("large")
		r.WantDropped(delivery.DropTime, 1) // the marker does not count
	})
}

func TestG15LargeCopyDelaysNoOtherRoute(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		b := r.NewNeighbor("b").Open()
		b.Offer(r.NewMessage("large", large))
		for name, change := range map[string]func(*delivery.Envelope){
			"another address":   func(e *delivery.Envelope) { e.Address = "sports" },
			"another user":      func(e *delivery.Envelope) { e.User = 1 },
			"another publisher": func(e *delivery.Envelope) { e.Publisher = 1 },
			"another priority":  func(e *delivery.Envelope) { e.Priority = endpoint.PriorityHigh },
		} {
			m := r.NewMessage(name, 0)
			change(&m.Envelope)
			b.Offer(m)
			b.Want(name)
		}
	})
}

func TestIdleBulkLaneIsReused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		b := r.NewNeighbor("b")
		b.Offer(r.NewMessage("first", large))
		b.Grant(bulk(0), 2)
		second := r.NewMessage("second", large)
		second.User = 1
		b.Offer(second)
		b.Want("first", "second")
		forwardtest.Equal(t, "a second lane", b.Lane(bulk(1)), nil)
	})
}

func TestG15BulkLanesAreBoundedAndKeptForOtherUsers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		const commonLanes, maxLanes = 8, 32
		b := r.NewNeighbor("b")
		original := r.NewMessage("large", large)
		defer original.Distributed(nil)
		var routes uint32
		offerAs := func(user int) {
			routes++
			envelope := delivery.Envelope{Address: "news", User: delivery.UserID(user), Publisher: routes}
			d := delivery.NewLocal(nil, envelope, original.Content.Share())
			b.Link.Offer(d, wire.NoPath, nil)
			d.Distributed(nil)
		}
		lanes := func() (n int) {
			for b.Lane(bulk(n)) != nil {
				n++
			}
			return n
		}

		for range commonLanes + 1 {
			offerAs(1)
		}
		forwardtest.Equal(t, "lanes of one user", lanes(), commonLanes)
		offerAs(2)
		offerAs(2)
		forwardtest.Equal(t, "lanes with a second user", lanes(), commonLanes+1)
		for user := 3; user < 30; user++ {
			offerAs(user)
		}
		forwardtest.Equal(t, "lanes with many users", lanes(), maxLanes)

		for i := range maxLanes {
			b.Grant(bulk(i), routes)
		}
		forwardtest.Equal(t, "copies received", len(b.Received()), int(routes))
	})
}

func TestDetachedBulkLaneLosesOnlyItsOwnCopies(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		b := r.NewNeighbor("b").Open()
		first := b.Offer(r.NewMessage("large", large))
		second := b.Offer(r.NewMessage("follows it", 0))

		b.Lane(bulk(0)).Detach(true, nil)
		first.WantResults(delivery.Released)
		second.WantResults(delivery.Released)
		r.WantDropped(delivery.DropNoPath, 2)

		b.Offer(r.NewMessage("small", 0))
		b.Offer(r.NewMessage("large again", large))
		b.Grant(bulk(1), 1)
		b.Want("small", "large again")
	})
}

func TestRouteLeavesABulkLaneWhoseCopiesHaveExpired(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		b := r.NewNeighbor("b").Open()
		m := b.Offer(r.NewMessage("large", large))
		r.Tick(forwardtest.TimeoutTicks - 1)
		m.WantResults()
		r.Tick(1)
		m.WantResults(delivery.Released)

		b.Offer(r.NewMessage("small", 0))
		b.Want("small")
	})
}

func TestG03LargeCopyWaitsForSmallOnesThatWereHandedOver(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		old := r.NewNeighbor("b")
		old.Offer(r.NewMessage("small", 0))
		m := old.Offer(r.NewMessage("large", large))
		old.Grant(bulk(0), 1)

		next := r.NewNeighbor("b")
		old.Link.HandOver(next.Link)
		r.Tick(1)
		old.Want()
		forwardtest.Equal(t, "the old link is busy", old.Link.IsBusy(), true)

		next.Open().Want("small", "marker")[1].Settle(nil)
		old.Want("large")[0].Settle(amqp.Accepted{})
		m.WantResults(delivery.Accepted)
		forwardtest.Equal(t, "the old link is busy", old.Link.IsBusy(), false)
	})
}
