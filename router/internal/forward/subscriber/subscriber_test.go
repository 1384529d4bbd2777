package subscriber_test

import (
	"strconv"
	"testing"
	"testing/synctest"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/forwardtest"
	"github.com/posthouse/posthouse/router/internal/forward/subscriber"
)

const window = forwardtest.WindowCopies

// activate has each receiver take one message of "news". They have no credit afterwards.
func activate(r *forwardtest.Router, receivers ...*forwardtest.Receiver) {
	for _, c := range receivers {
		c.Grant(1)
	}
	r.Publish("news", "first")
	for _, c := range receivers {
		c.Want("first")
	}
}

func TestFastestSubscriberLosesNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		fast, slow := r.Subscribe("news", 0), r.Subscribe("news", 0)
		activate(r, fast, slow)
		names := forwardtest.Numbers(1, 3*window)
		all := r.Publish("news", names...)
		forwardtest.Equal(t, "paced", forwardtest.CountPaced(all), len(all))

		fast.Grant(100)
		fast.Want(names...)
		forwardtest.Equal(t, "paced once one subscriber has them", forwardtest.CountPaced(all), 0)
		r.Tick(1)
		slow.Grant(100)
		slow.Want(names[:window]...)
		forwardtest.Equal(t, "dropped for the slow one", slow.Subscriber.Status().Dropped, 2*window)
	})
}

func TestG09SubscriberThatStopsReleasesThePublisher(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		activate(r, r.Subscribe("news", 0))
		all := r.Publish("news", forwardtest.Numbers(1, window+1)...)
		r.Tick(subscriber.ActiveTicks - 1)
		forwardtest.Equal(t, "paced while it is active", forwardtest.CountPaced(all), len(all))
		r.Tick(1)
		forwardtest.Equal(t, "paced once it is idle", forwardtest.CountPaced(all), 0)
		r.WantDropped(delivery.DropWindow, 1)
	})
}

func TestObserverHasNoPartInPacing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		observer, c := r.Subscribe("#", 0), r.Subscribe("news", 0)
		activate(r, observer, c)
		forwardtest.Equal(t, "paced for the observer", forwardtest.CountPaced(r.Publish("sports", "1")), 0)
		observer.Grant(10)
		forwardtest.Equal(t, "paced after the observer took it", forwardtest.CountPaced(r.Publish("news", "2")), 1)
		observer.Want("1", "2")
	})
}

// A subscriber that settles nothing gets a bounded number of copies, and one more for each that it settles.
func TestG07UnsettledCopiesAreBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		const maxUnsettled = 16384
		lazy := r.Subscribe("news", 2*maxUnsettled)
		r.Publish("news", forwardtest.Numbers(1, maxUnsettled+window+5)...)
		r.Tick(subscriber.ActiveTicks)
		got := lazy.Received()
		forwardtest.Equal(t, "unsettled copies", len(got), maxUnsettled)
		r.WantDropped(delivery.DropWindow, 5)

		got[0].Settle(amqp.Accepted{})
		lazy.Want(strconv.Itoa(maxUnsettled + 1))
	})
}

func TestEndToEndCopyIsReleasedOnlyIfTheClientCannotHaveIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		c := r.Subscribe("news", 1)
		sent := r.Distribute("news", r.NewMessage("sent", 0))
		expired := r.Distribute("news", r.NewMessage("expired", 0))
		r.Tick(forwardtest.TimeoutTicks)
		expired.WantResults(delivery.Released)

		waiting := r.Distribute("news", r.NewMessage("waiting", 0))
		c.Disconnect()
		sent.WantResults(delivery.Modified)
		waiting.WantResults(delivery.Released)
		r.WantDropped(delivery.DropNoPath, 0) // that cause is only for other routers
	})
}

func TestCanceledMessageIsSettledOrNeverSent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		c := r.Subscribe("news", 1)
		r.Distribute("news", r.NewMessage("sent", 0)).Abandon(delivery.Canceled, nil)
		r.Distribute("news", r.NewMessage("waiting", 0)).Abandon(delivery.Canceled, nil)
		c.Grant(10)
		c.Want("sent")
		forwardtest.Equal(t, "unsettled copies", c.Subscriber.Link.Outstanding(), 0)
	})
}

func TestOversizedCopyIsRejectedAndTheLinkContinues(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		c := r.SubscribeWith("news", forwardtest.ReceiverOptions{Credit: 10, MaxMessageSize: 100})
		r.Distribute("news", r.NewMessage("large", 1000)).WantResults(delivery.Rejected)
		r.WantDropped(delivery.DropSize, 1)
		r.Publish("news", "small")
		c.Want("small")
	})
}

func TestRedeliveryEndsAfterTenFailures(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		c := r.Subscribe("news", 100)
		c.Subscriber.EnableRedelivery()
		r.Publish("news", "poison")
		for failures := range uint32(10) {
			got := c.Want("poison")[0]
			forwardtest.Equal(t, "delivery-count", got.DeliveryCount, failures)
			got.Settle(amqp.Modified{DeliveryFailed: true})
		}
		c.Want()
		r.WantDropped(delivery.DropFailures, 1)
	})
}
