package table_test

import (
	"runtime"
	"strings"
	"testing"
	"testing/synctest"
	"time"
	"weak"

	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/forwardtest"
	"github.com/posthouse/posthouse/router/internal/forward/table"
	"github.com/posthouse/posthouse/router/internal/naming"
	"github.com/posthouse/posthouse/router/internal/wire"
)

func TestInterestFollowsTheFirstSubscriberAndTheLast(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		first, second := r.Subscribe("news", 0), r.Subscribe("news", 0)
		first.Disconnect()
		r.WantAnnounced("news consumers=1")
		second.Disconnect()
		r.WantAnnounced("news consumers=0")

		r.Subscribe("", 0)
		r.WantAnnounced() // a temporary address is routed by its name
	})
}

func TestG07AddressEndsWithItsLastUse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		edge := r.NewNeighbor("e").Link
		a := r.Table.Acquire("news")
		c := r.Subscribe("news", 0)
		for range 2 { // a repeated announcement adds nothing
			r.Table.SetRemoteInterest("b", "news", 1)
			r.Table.SetEdgeInterest(edge, "news", true)
		}
		r.Table.Unsubscribe(a, c.Subscriber)
		c.Disconnect()
		r.Table.SetRemoteInterest("b", "news", 0)
		r.Table.SetEdgeInterest(edge, "news", false)
		forwardtest.Equal(t, "the publisher's address", r.Table.Find("news"), a)
		r.Table.Release(a)
		forwardtest.Equal(t, "addresses", r.Table.Len(), 0)
	})
}

func TestPublisherSeesPatternsComeAndGo(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		a := r.Table.Acquire("orders.eu")
		r.Subscribe("invoices.*", 0)
		forwardtest.Equal(t, "subscribed before", a.HasSubscriber(nil), false)
		c := r.Subscribe("orders.*", 10)
		r.Publish("orders.eu", "x")
		c.Want("x")
		c.Disconnect()
		forwardtest.Equal(t, "matched afterwards", a.Targets().HasWildcards(), false)
	})
}

func TestG07IdleAddressKeepsNoFormerPattern(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		r.Table.Acquire("orders.eu")
		r.Table.SetEdgeInterest(r.NewNeighbor("e").Link, "orders.*", true)
		pattern := weak.Make(r.Table.Find("orders.*"))
		r.Publish("orders.eu", "x")

		r.Table.SetEdgeInterest(r.Paths.Link("e"), "orders.*", false)
		r.Tick(1)
		runtime.GC()
		forwardtest.Equal(t, "the pattern is in memory", pattern.Value() != nil, false)
	})
}

func TestG07IdleAddressKeepsNoAudienceOfAFormerPattern(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		a := r.Table.Acquire("orders.eu")
		r.Table.SetRemoteInterest("b", "orders.*", 1)
		matched := weak.Make(a.Targets())

		r.Table.SetRemoteInterest("b", "orders.*", 0)
		r.Tick(1)
		runtime.GC()
		forwardtest.Equal(t, "the audience is in memory", matched.Value() != nil, false)
	})
}

func TestG05RoutersAndEdgesGetOneCopyForAllTheirPatterns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		b, edge := r.NewNeighbor("b").Open(), r.NewNeighbor("e").Open()
		for _, name := range []string{"orders.eu", "orders.*", "#"} {
			r.Table.SetRemoteInterest("b", name, 1)
			r.Table.SetEdgeInterest(edge.Link, name, true)
		}
		r.Publish("orders.eu", "x")
		r.Table.Distribute(r.NewMessage("from the edge", 0).Delivery, r.Table.Find("orders.eu"), table.Source{Edge: edge.Link}, nil)
		b.Want("x", "from the edge")
		edge.Want("x")
	})
}

func TestOnlyPatternsGetCopiesOfAQueuesMessage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		exact, wildcard := r.Subscribe("jobs", 10), r.Subscribe("#", 10)
		b := r.NewNeighbor("b").Open()
		r.Table.SetRemoteInterest("b", "jobs", 1)
		m := r.NewMessage("x", 0)
		m.ToQueue = true
		r.Distribute("jobs", m)
		wildcard.Want("x")
		exact.Want()
		b.Want()
	})
}

func TestG05AnycastCopyIsNotMulticast(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		c := r.Subscribe("news", 10)
		m := r.NewMessage("x", 0)
		r.Table.DistributeCopy(m.Delivery, table.Arrival{Router: "b", Path: wire.NoPath}, nil)
		m.WantResults(delivery.NoReceiver)
		c.Want()
	})
}

func TestRepliesFollowAnEdgeToItsLatestParent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		b, c := r.NewNeighbor("b").Open(), r.NewNeighbor("c").Open()
		address := r.Table.Acquire(naming.NewTemporary("e", false)).Name
		r.Table.SetParent("e", "b", 1)
		r.Publish(address, "1")
		r.Table.SetParent("e", "c", 2)
		r.Table.SetParent("e", "b", 1) // b has not noticed that the edge left
		r.Publish(address, "2")
		b.Want("1")
		c.Want("2")
	})
}

func TestG07MemoryOfPastSubscribersIsBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		names := forwardtest.Numbers(1, 5000)
		for _, name := range names {
			r.Table.SetRemoteInterest("b", name, 1)
			r.Table.SetRemoteInterest("b", name, 0)
		}
		forwardtest.Equal(t, "the oldest address is known", r.Table.Acquire(names[0]).IsKnownTopic(), false)
		forwardtest.Equal(t, "the newest address is known", r.Table.Acquire(names[len(names)-1]).IsKnownTopic(), true)
	})
}

func TestG16KnownTopicsCanBeSavedAndRestored(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		wantChanged := func(when string, want bool) {
			t.Helper()
			changed := len(r.Table.TopicsChanged()) > 0
			if changed {
				<-r.Table.TopicsChanged()
			}
			forwardtest.Equal(t, "changed "+when, changed, want)
		}
		r.Table.Acquire("misspelled")
		r.Subscribe("", 0)
		wantChanged("by a publisher or a temporary address", false)
		r.Subscribe("left", 0).Disconnect()
		wantChanged("by a new topic", true)
		r.Subscribe("left", 0).Disconnect()
		wantChanged("by a subscriber that returns", false)
		r.Table.SetRemoteInterest("b", "far.*", 1)
		wantChanged("by a subscriber at another router", true)
		forwardtest.Equal(t, "topics", strings.Join(r.Table.KnownTopics(), " "), "left far.*")

		restarted := forwardtest.New(t).Table
		restarted.RestoreTopics(r.Table.KnownTopics())
		forwardtest.Equal(t, "known after a restart", restarted.Acquire("far.away").IsKnownTopic(), true)

		synctest.Sleep(10 * time.Minute)
		r.Table.Tick()
		wantChanged("by expiry", true)
		restarted.Tick()
		forwardtest.Equal(t, "known ten minutes after a restart", restarted.Acquire("far.away").IsKnownTopic(), false)
	})
}

func TestG19SubscriberOfAllAddressesLeavesNoKnownTopics(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		subscriber := r.Subscribe("#", 0)
		forwardtest.Equal(t, "known while it is attached", r.Table.Acquire("misspelled").IsKnownTopic(), true)
		subscriber.Disconnect()
		forwardtest.Equal(t, "known after it has left", r.Table.Acquire("misspelled").IsKnownTopic(), false)
	})
}
