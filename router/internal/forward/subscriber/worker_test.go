package subscriber_test

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/forwardtest"
	"github.com/posthouse/posthouse/router/internal/forward/subscriber"
)

// audience is a group to which the test distributes messages itself.
type audience struct {
	*subscriber.Group
	user *subscriber.User
}

func audienceOf(c *forwardtest.Receiver) audience {
	user := c.Subscriber.User()
	g := user.NewGroup("news")
	g.Add(c.Subscriber)
	return audience{g, user}
}

// offer distributes m with the user's whole allowance, and returns it.
func (a audience) offer(m *forwardtest.Message) *forwardtest.Message { return a.offerAfter(0, m) }

// offerToWorker is like offer after other groups have used up the allowance.
func (a audience) offerToWorker(m *forwardtest.Message) *forwardtest.Message {
	return a.offerAfter(time.Hour, m)
}

func (a audience) offerAfter(spent time.Duration, m *forwardtest.Message) *forwardtest.Message {
	fanout := subscriber.Fanout{Delivery: m.Delivery, Spent: map[*subscriber.User]time.Duration{a.user: spent}}
	fanout.Offer(a.Group, nil)
	m.Distributed(nil)
	return m
}

// Subscribers that are served by their user's worker lose nothing, keep their order, and still pace the publisher.
func TestG15WorkerKeepsOrderAndPace(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		c := r.SubscribeWith("news", forwardtest.ReceiverOptions{Selector: "colour IS NULL"})
		a := audienceOf(c)
		activate(r, c)

		// The distributor could serve every second message itself, but must not overtake the worker.
		names := forwardtest.Numbers(1, 10*window)
		var all []*forwardtest.Message
		for pair := range slices.Chunk(names, 2) {
			all = append(all, a.offerToWorker(r.NewMessage(pair[0], 0).Paced()), a.offer(r.NewMessage(pair[1], 0).Paced()))
		}
		for i, m := range all {
			m.WantResults(delivery.Accepted)
			forwardtest.Equal(t, "paced", forwardtest.CountPaced(all), len(all)-i)
			c.Grant(1)
			c.Want(names[i])
		}
	})
}

func TestG15WorkerReportsEndToEndOutcomes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		c := r.SubscribeWith("news", forwardtest.ReceiverOptions{Credit: 10, Selector: "name = 'wanted'"})
		a := audienceOf(c)
		m := a.offerToWorker(r.NewMessage("wanted", 0))
		m.WantResults()
		c.Want("wanted")[0].Settle(amqp.Rejected{})
		m.WantResults(delivery.Rejected)

		a.offerToWorker(r.NewMessage("other", 0)).WantResults(delivery.NoReceiver)
	})
}

// The publisher does not wait for the worker, so it cannot learn that no selector has matched.
func TestG15MessageIsAcceptedWhenTheWorkerHasIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		c := r.SubscribeWith("news", forwardtest.ReceiverOptions{Credit: 10, Selector: "name = 'wanted'"})
		a := audienceOf(c)
		a.offer(r.NewMessage("other", 0).Paced()).WantResults(delivery.NoReceiver)
		m := a.offerToWorker(r.NewMessage("other", 0).Paced())
		m.WantResults(delivery.Accepted)
		forwardtest.Equal(t, "paced", m.IsPaced(), false)
		c.Want()
	})
}

func TestG07WorkerTakesNothingWithoutMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		c := r.Subscribe("news", 10)
		r.Budget.Charge(r.Budget.Limit())
		defer r.Budget.Release(r.Budget.Limit())
		audienceOf(c).offerToWorker(r.NewMessage("x", 0)).WantResults(delivery.Released)
		r.WantDropped(delivery.DropMemory, 1)
		forwardtest.Equal(t, "dropped for the subscriber", c.Subscriber.Status().Dropped, 1)
	})
}
