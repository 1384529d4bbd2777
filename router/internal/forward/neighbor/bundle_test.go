package neighbor_test

import (
	"testing"
	"testing/synctest"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/forwardtest"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// offerSplit offers the messages of a bundle one by one, as the address table does for an edge.
func offerSplit(n *forwardtest.Neighbor, bundle *forwardtest.Message) *forwardtest.Message {
	bundle.Split(nil, func(m *delivery.Delivery) {
		n.Link.Offer(m, wire.NoPath, nil)
		m.Distributed(nil)
	})
	bundle.Distributed(nil)
	synctest.Wait()
	return bundle
}

func TestSplitBundleIsTakenWithItsLastMessage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		n := r.NewNeighbor("b").Open()
		bundle := offerSplit(n, r.NewBundle("1", "2").Paced())
		copies := n.Want("1", "2")
		copies[0].Settle(amqp.Accepted{})
		forwardtest.Equal(t, "paced while one message waits", bundle.IsPaced(), true)
		copies[1].Settle(amqp.Accepted{})
		forwardtest.Equal(t, "taken with its last message", bundle.Taken(), true)
		bundle.WantResults(delivery.Accepted)
	})
}

func TestMessagesOfABundleAreNotPacedOnceThatIsTaken(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		n := r.NewNeighbor("b").Open()
		bundle := offerSplit(n, r.NewBundle("1", "2").Paced())
		forwardtest.Equal(t, "has unsettled copies", n.Link.IsBusy(), true)
		bundle.MarkTaken(nil)
		synctest.Wait()
		forwardtest.Equal(t, "has unsettled copies after another subscriber took the run", n.Link.IsBusy(), false)
	})
}

func TestDroppedBundleCountsItsMessages(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		n := r.NewNeighbor("b")
		n.Offer(r.NewBundle("1", "2", "3").Paced())
		n.Disconnect()
		r.WantDropped(delivery.DropNoPath, 3)
	})
}
