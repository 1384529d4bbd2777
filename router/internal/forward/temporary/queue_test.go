package temporary_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/forwardtest"
	"github.com/posthouse/posthouse/router/internal/forward/subscriber"
)

// capacity is how many messages a queue buffers.
const capacity = forwardtest.WindowCopies

func wantWaiting(t *testing.T, r *forwardtest.Router, address string, want int) {
	t.Helper()
	waiting, _, _ := r.Temporaries.Queue(address).Backlog()
	forwardtest.Equal(t, "messages in the queue", waiting, want)
}

// activeConsumer returns the creator of a queue, which has just taken a message and has no more credit.
func activeConsumer(r *forwardtest.Router) *forwardtest.Receiver {
	c := r.Subscribe("", 1)
	r.Publish(c.Address, "first")
	c.Want("first")[0].Settle(amqp.Accepted{})
	return c
}

func TestG14MessagesGoToTheConsumerWithCredit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		idle := r.Subscribe("", 0)
		reader := r.Subscribe(idle.Address, 2)
		for _, m := range r.Publish(idle.Address, "1", "2", "3", "4") {
			m.WantResults(delivery.Accepted)
		}
		reader.Want("1", "2")
		for _, name := range []string{"3", "4"} {
			reader.Grant(1)
			forwardtest.Equal(t, "delivery-count", reader.Want(name)[0].DeliveryCount, 0)
		}
		idle.Grant(10)
		idle.Want()
	})
}

func TestConsumersTakeTurns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		first := r.Subscribe("", 10)
		second := r.Subscribe(first.Address, 10)
		for range 3 {
			r.Publish(first.Address, "x", "x")
			first.Want("x")
			second.Want("x")
		}
	})
}

func TestConsumersWithSelectorsTakeTurns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		opts := forwardtest.ReceiverOptions{Credit: 10, Selector: "name = 'x'"}
		first := r.SubscribeWith("", opts)
		second := r.SubscribeWith(first.Address, opts)
		for range 3 {
			r.Publish(first.Address, "x", "x")
			first.Want("x")
			second.Want("x")
		}
	})
}

func TestSkippedMessagesWaitForAnotherConsumer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		red := r.SubscribeWith("", forwardtest.ReceiverOptions{Credit: 10, Selector: "name LIKE 'red%'"})
		r.Publish(red.Address, "blue 1", "red 1", "blue 2", "red 2")
		red.Want("red 1", "red 2")
		r.Subscribe(red.Address, 10).Want("blue 1", "blue 2")
	})
}

func TestConsumerSkipsAMessageThatIsTooLargeForIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		limited := r.SubscribeWith("", forwardtest.ReceiverOptions{Credit: 10, MaxMessageSize: 100})
		r.Distribute(limited.Address, r.NewMessage("large", 1000).Paced())
		r.Publish(limited.Address, "small")
		limited.Want("small")
		r.Subscribe(limited.Address, 10).Want("large")
	})
}

func TestG15SelectorsAreEvaluatedInTheBackground(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		c := r.SubscribeWith("", forwardtest.ReceiverOptions{Credit: capacity, Selector: "colour IS NULL"})
		q := r.Temporaries.Queue(c.Address)
		names := forwardtest.Numbers(1, capacity)

		// The user's processor is busy with another queue. The publisher neither waits for it nor does its work.
		background := &c.Subscriber.User().Background
		background.Lock()
		for _, name := range names {
			m := r.NewMessage(name, 0).Paced()
			q.Offer(m.Delivery, nil)
			m.Distributed(nil)
		}
		waiting, _, _ := q.Backlog()
		background.Unlock()

		forwardtest.Equal(t, "messages left to the queue's goroutine", waiting, capacity)
		c.Want(names...)
	})
}

func TestDrainEndsAfterTheSelectedMessages(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		for text, want := range map[string][]string{"": {"1", "2", "3"}, "name = '3'": {"3"}, "name = 'none'": nil} {
			c := r.SubscribeWith("", forwardtest.ReceiverOptions{Selector: text})
			r.Publish(c.Address, "1", "2", "3")

			var oneFlow endpoint.Batch
			c.Link.SetCredit(10, &oneFlow)
			c.Link.Drain(&oneFlow)
			oneFlow.Flush()
			c.Want(want...)
			forwardtest.Equal(t, "credit after the drain", c.Link.Credit(), 0)
		}
	})
}

func TestG03ReturnedMessagesKeepTheirPlace(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		c := r.Subscribe("", 3)
		r.Publish(c.Address, "1", "2", "3", "4")
		got := c.Want("1", "2", "3")
		got[0].Settle(amqp.Released{})
		got[1].Settle(amqp.Accepted{})
		got[2].Settle(amqp.Modified{DeliveryFailed: true})

		c.Grant(10)
		got = c.Want("1", "3", "4")
		forwardtest.Equal(t, "delivery-count after a release", got[0].DeliveryCount, 0)
		forwardtest.Equal(t, "delivery-count after a failure", got[1].DeliveryCount, 1)
	})
}

func TestMessagesOfALostConsumerGoToOneThatHasPassedThem(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		stays := r.SubscribeWith("", forwardtest.ReceiverOptions{Selector: "colour IS NULL"})
		leaves := r.Subscribe(stays.Address, 1)
		r.Publish(stays.Address, "1", "2")
		leaves.Want("1")
		stays.Grant(10)
		stays.Want("2")

		leaves.Disconnect()
		forwardtest.Equal(t, "delivery-count", stays.Want("1")[0].DeliveryCount, 1)
	})
}

func TestMessageThatKeepsReturningWaitsForTheNextTick(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		const promptReturns = 5
		c := r.Subscribe("", 0)
		r.Publish(c.Address, "poison", "good")
		for range promptReturns + 1 {
			c.Grant(1)
			c.Want("poison")[0].Settle(amqp.Released{})
		}
		c.Grant(10)
		c.Want("good")

		r.Tick(1)
		c.Want("poison")[0].Settle(amqp.Released{})
		c.Want() // it is still postponed when the queue ends, and must be freed then
	})
}

func TestRefusedMessagesDoNotReturn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		c := r.Subscribe("", 10)
		r.Publish(c.Address, "1", "2")
		got := c.Want("1", "2")
		got[0].Settle(amqp.Rejected{})
		got[1].Settle(amqp.Modified{UndeliverableHere: true})
		r.Tick(1)
		c.Want()
		r.WantDropped(delivery.DropFailures, 1)
	})
}

func TestG19FullQueueRejectsAndKeepsWhatItHasAccepted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		c := r.Subscribe("", 0)
		r.Publish(c.Address, forwardtest.Numbers(1, capacity)...)
		r.Publish(c.Address, "excess")[0].WantResults(delivery.Rejected)
		c.Grant(2 * capacity)
		c.Want(forwardtest.Numbers(1, capacity)...)
	})
}

func TestG14SelectedMessageGetsThroughAFullQueue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		address, _ := create(t, r, amqp.CodeDeleteOnClose)
		await := func(name string) *forwardtest.Receiver {
			return r.SubscribeWith(address, forwardtest.ReceiverOptions{Credit: 1, Selector: "name = '" + name + "'"})
		}
		c := await("awaited")
		late := forwardtest.Numbers(1, capacity)
		r.Publish(address, late...)
		r.Tick(subscriber.ActiveTicks + 1)

		unwanted := r.Publish(address, "unwanted")[0]
		r.Publish(address, "awaited")[0].WantResults(delivery.Accepted)
		c.Want("awaited")[0].Settle(amqp.Accepted{})
		c.Disconnect()
		r.Tick(subscriber.ActiveTicks + 1)
		unwanted.WantResults(delivery.Rejected)

		// The next reply arrives before its consumer, which gives it back once.
		early := r.Publish(address, "early")[0]
		r.Tick(1)
		early.WantResults()
		await("early").Want("early")[0].Settle(amqp.Released{})
		early.WantResults(delivery.Accepted)

		r.Tick(forwardtest.TimeoutTicks)
		r.Subscribe(address, 2*capacity).Want(append(late, "early")...)
	})
}

func TestG07DeletedQueueAnswersAProvisionalMessage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		c := r.SubscribeWith("", forwardtest.ReceiverOptions{Credit: 1, Selector: "name = 'wanted'"})
		excess := r.Publish(c.Address, forwardtest.Numbers(0, capacity)...)[capacity]
		excess.WantResults()
		r.Temporaries.Delete(c.Address)
		excess.WantResults(delivery.Rejected)
		c.Disconnect()
		forwardtest.Equal(t, "bytes charged", r.Budget.Used(), 0)
	})
}

func TestSkippedMessagesExpire(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		time.Sleep(time.Until(time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC))) // the simulated clock starts before AMQP 1.0 existed
		r := forwardtest.New(t)
		c := r.SubscribeWith("", forwardtest.ReceiverOptions{Credit: 1, Selector: "name = 'wanted'"})
		inTwoSeconds := amqp.Some(time.Now().Add(2 * time.Second).UnixMilli())
		for _, m := range []amqp.Message{
			{Header: &amqp.Header{TTL: amqp.Some[uint32](1000)}, Value: "late"},
			{Properties: &amqp.Properties{AbsoluteExpiryTime: inTwoSeconds}, Value: "late"},
		} {
			r.Distribute(c.Address, r.NewEncodedMessage(m.Append(nil)).Paced())
		}
		r.Publish(c.Address, "lasting")
		for _, waiting := range []int{3, 2, 2, 1} {
			r.Tick(1)
			wantWaiting(t, r, c.Address, waiting)
		}
		r.WantDropped(delivery.DropTime, 2)
		r.Subscribe(c.Address, 10).Want("lasting")
	})
}

func TestActiveConsumerPacesPublishersOnceTheQueueIsHalfFull(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		c := activeConsumer(r)
		names := forwardtest.Numbers(1, 2*capacity)
		all := r.Publish(c.Address, names...)
		forwardtest.Equal(t, "paced up to half", forwardtest.CountPaced(all[:capacity/2]), 0)
		forwardtest.Equal(t, "paced beyond half", forwardtest.CountPaced(all), len(all)-capacity/2)

		c.Grant(1)
		c.Want("1")
		forwardtest.Equal(t, "the oldest paced message still holds credit", all[capacity/2].IsPaced(), false)

		c.Grant(2 * capacity)
		c.Want(names[1:]...)
		forwardtest.Equal(t, "paced at the end", forwardtest.CountPaced(all), 0)
	})
}

func TestPublishersWaitWhileAConsumerIsReplaced(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		address, _ := create(t, r, amqp.CodeDeleteOnClose)
		first := r.Subscribe(address, 1)
		names := forwardtest.Numbers(1, 2*capacity)
		r.Publish(address, names...)
		first.Want("1")[0].Settle(amqp.Accepted{})
		first.Disconnect()
		r.Tick(1)
		r.Subscribe(address, 2*capacity).Want(names[1:]...)
	})
}

func TestG09IdleConsumerHoldsUpNoPublisher(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		c := activeConsumer(r)
		all := r.Publish(c.Address, forwardtest.Numbers(1, capacity+5)...)
		r.Tick(subscriber.ActiveTicks)
		all = append(all, r.Publish(c.Address, "late")...)
		forwardtest.Equal(t, "paced", forwardtest.CountPaced(all), 0)
		all[len(all)-1].WantResults(delivery.Rejected)

		// What the queue has accepted stays, even beyond its capacity. That excess cannot grow when the consumer is active again.
		r.Tick(2 * forwardtest.TimeoutTicks)
		c.Grant(1)
		c.Want("1")
		r.Publish(c.Address, "excess")[0].WantResults(delivery.Rejected)
		c.Grant(2 * capacity)
		c.Want(forwardtest.Numbers(2, capacity+5)...)
	})
}

func TestRemoteConsumerGetsTheWaitingMessagesFirst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		address, _ := create(t, r, amqp.CodeDeleteOnClose)
		r.Publish(address, "1", "2")
		b := r.NewNeighbor("b").Open()
		r.Table.SetRemoteInterest("b", address, 1)
		r.Publish(address, "3")
		b.Want("1", "2", "3")
		wantWaiting(t, r, address, 0)
	})
}

func TestRemoteConsumerGetsTheWaitingMessagesAtTheNextTick(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		address, _ := create(t, r, amqp.CodeDeleteOnClose)
		r.Publish(address, "1")
		b := r.NewNeighbor("b").Open()
		r.Table.SetRemoteInterest("b", address, 1)
		r.Tick(1)
		b.Want("1")
	})
}

func TestRemoteConsumerTakesNothingFromALocalOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		local := r.Subscribe("", 0)
		b := r.NewNeighbor("b").Open()
		r.Table.SetRemoteInterest("b", local.Address, 1)
		r.Publish(local.Address, "1")
		r.Tick(1)
		b.Want("1")
		local.Grant(1)
		local.Want("1")
	})
}

func TestG07DeletedQueueFreesItsMessages(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		c := r.Subscribe("", 1)
		r.Publish(c.Address, "unsettled", "waiting")
		c.Want("unsettled")
		r.Temporaries.Delete(c.Address)
		forwardtest.Equal(t, "the consumer is detached", c.IsDetached(), true)
		c.Disconnect()
		forwardtest.Equal(t, "bytes charged", r.Budget.Used(), 0)
	})
}

func TestEachMessageIsHeldBackForTheConsumersDelay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		c := r.SubscribeWith("", forwardtest.ReceiverOptions{Credit: 10, HoldBack: 5 * time.Millisecond})
		r.Publish(c.Address, "first")
		time.Sleep(4 * time.Millisecond)
		r.Publish(c.Address, "second")
		r.Publish(c.Address, "third")
		c.Want()

		time.Sleep(2 * time.Millisecond)
		c.Want("first")
		c.Link.Drain(nil) // must not complete before the held messages have been sent
		time.Sleep(5 * time.Millisecond)
		c.Want("second", "third")
	})
}
