package neighbor_test

import (
	"testing"
	"testing/synctest"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/forwardtest"
	"github.com/posthouse/posthouse/router/internal/wire"
)

func TestOlderRouterGetsTheMessagesOfABundleOneByOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		old := r.NewNeighborWithVersion("b", wire.BundlesVersion-1).Open()
		bundle := old.Offer(r.NewBundle("1", "2").Paced())
		copies := old.Want("1", "2")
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
		old := r.NewNeighborWithVersion("b", wire.BundlesVersion-1).Open()
		bundle := old.Offer(r.NewBundle("1", "2").Paced())
		forwardtest.Equal(t, "has unsettled copies", old.Link.IsBusy(), true)
		bundle.MarkTaken(nil)
		synctest.Wait()
		forwardtest.Equal(t, "has unsettled copies after another subscriber took the run", old.Link.IsBusy(), false)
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
