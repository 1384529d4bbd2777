package neighbor_test

import (
	"testing"
	"testing/synctest"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/forwardtest"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

func TestOlderRouterGetsTheMessagesOfARunOneByOne(t *testing.T) {
	testenv.Synctest(t, func(t *testing.T) {
		r := forwardtest.New(t)
		old := r.NewNeighborWithVersion("b", wire.RunsVersion-1).Open()
		run := old.Offer(r.NewRun("1", "2").Paced())
		copies := old.Want("1", "2")
		copies[0].Settle(amqp.Accepted{})
		forwardtest.Equal(t, "paced while one message waits", run.IsPaced(), true)
		copies[1].Settle(amqp.Accepted{})
		forwardtest.Equal(t, "taken with its last message", run.Taken(), true)
		run.WantResults(delivery.Accepted)
	})
}

func TestMessagesOfARunAreNotPacedOnceThatIsTaken(t *testing.T) {
	testenv.Synctest(t, func(t *testing.T) {
		r := forwardtest.New(t)
		old := r.NewNeighborWithVersion("b", wire.RunsVersion-1).Open()
		run := old.Offer(r.NewRun("1", "2").Paced())
		forwardtest.Equal(t, "has unsettled copies", old.Link.IsBusy(), true)
		run.MarkTaken(nil)
		synctest.Wait()
		forwardtest.Equal(t, "has unsettled copies after another subscriber took the run", old.Link.IsBusy(), false)
	})
}

func TestDroppedRunCountsItsMessages(t *testing.T) {
	testenv.Synctest(t, func(t *testing.T) {
		r := forwardtest.New(t)
		n := r.NewNeighbor("b")
		n.Offer(r.NewRun("1", "2", "3").Paced())
		n.Disconnect()
		r.WantDropped(delivery.DropNoPath, 3)
	})
}
