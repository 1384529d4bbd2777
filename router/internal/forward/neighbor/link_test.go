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

func TestLabelCarriesTheEnvelope(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		b := r.NewNeighbor("b").Open()
		m := r.NewMessage("x", 0)
		m.Envelope = delivery.Envelope{
			Address: "orders", User: 7, Publisher: 8, Priority: endpoint.PriorityHigh, Presettled: true, OnEnqueue: true, ToQueue: true,
		}
		b.Offer(m)
		forwardtest.Equal(t, "label", b.Want("x")[0].Label, wire.Label{
			Address: "orders", User: 7, Publisher: 8, Priority: endpoint.PriorityHigh, Presettled: true, OnEnqueue: true, ToQueue: true,
		})
	})
}

func TestClassWithoutCreditDelaysNoOther(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		b := r.NewNeighbor("b")
		b.Grant(shared, 10)
		low := r.NewMessage("low", 0)
		low.Priority = endpoint.PriorityLow
		b.Offer(low)
		b.Offer(r.NewMessage("normal", 0))
		b.Want("normal")
		b.Open().Want("low")
	})
}

func TestNeighborsAnswerDecidesTheResult(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		b := r.NewNeighbor("b").Open()
		for _, test := range []struct {
			answer amqp.DeliveryState
			want   delivery.Kind
			taken  bool
		}{
			{answer: amqp.Accepted{}, want: delivery.Accepted, taken: true},
			{answer: wire.StateBuffered, want: delivery.Accepted},
			{answer: wire.StateNotSelected, want: delivery.NoReceiver},
			{answer: nil, want: delivery.NoReceiver},
			{answer: amqp.Released{}, want: delivery.Released},
			{answer: amqp.Rejected{}, want: delivery.Rejected},
		} {
			m := b.Offer(r.NewMessage("x", 0).Paced())
			m.WantResults()
			b.Want("x")[0].Settle(test.answer)
			m.WantResults(test.want)
			forwardtest.Equal(t, fmt.Sprintf("taken after %#v", test.answer), m.Taken(), test.taken)
		}
	})
}

func TestCopyThatIsQueuedAtTheNeighborIsAcceptedAndStaysPaced(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		b := r.NewNeighbor("b").Open()
		m := b.Offer(r.NewMessage("x", 0).Paced())
		b.Want("x")[0].Settle(amqp.Received{})
		m.WantResults(delivery.Accepted)
		forwardtest.Equal(t, "paced", m.IsPaced(), true)

		m.MarkTaken(nil) // by a subscriber elsewhere
		forwardtest.Equal(t, "the copy is unsettled", b.Link.IsBusy(), false)
	})
}

func TestLostConnectionReleasesOnlyWhatWasNotSent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		b := r.NewNeighbor("b")
		b.Grant(shared, 1)
		sent := b.Offer(r.NewMessage("sent", 0))
		waiting := b.Offer(r.NewMessage("waiting", 0))
		b.Disconnect()
		sent.WantResults(delivery.Modified)
		waiting.WantResults(delivery.Released)
	})
}

// The publisher of a presettled message learns of the loss only from the metric.
func TestClosedLinkCountsItsCopiesAsDropped(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		b := r.NewNeighbor("b")
		small := b.Offer(r.NewMessage("small", 0))
		behindMarker := b.Offer(r.NewMessage("large", large))
		b.Link.Close()
		small.WantResults(delivery.Released)
		behindMarker.WantResults(delivery.Released)
		b.Offer(r.NewMessage("late", 0)).WantResults(delivery.Released)
		r.WantDropped(delivery.DropNoPath, 3)
	})
}

func TestPausedLaneKeepsItsCopiesBeyondTheTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		b := r.NewNeighbor("b").Open()
		b.Link.Pause(endpoint.PriorityNormal)
		b.Offer(r.NewMessage("x", 0))
		r.Tick(2 * forwardtest.TimeoutTicks)
		b.Want()
		b.Link.Resume()
		b.Want("x")
	})
}

func TestG03SuccessorSendsWaitingCopiesFirst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		old := r.NewNeighbor("b")
		old.Offer(r.NewMessage("waiting", 0))
		next := r.NewNeighbor("b")
		old.Link.HandOver(next.Link)
		old.Offer(r.NewMessage("offered to the old link", 0))
		next.Offer(r.NewMessage("offered to the new link", 0))
		old.Disconnect()
		next.Open().Want("waiting", "offered to the old link", "offered to the new link")
	})
}
