package subscriber_test

import (
	"testing"
	"testing/synctest"

	"github.com/posthouse/posthouse/router/internal/forward/forwardtest"
)

func TestG06SlowSubscriberIsToldOfEachDropOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		slow := r.Subscribe("news", 0)
		r.Publish("news", forwardtest.Numbers(1, window+3)...)
		slow.Grant(2)
		got := slow.Want("1", "2")
		forwardtest.Equal(t, "annotations", got[0].Annotations,
			"[{x-opt-posthouse-gap [{messages 3} {total 3} {address news} {causes [{window 3}]}]}]")
		forwardtest.Equal(t, "annotations of the next message", got[1].Annotations, "")

		r.Tick(forwardtest.TimeoutTicks)
		r.Publish("news", "fits", "fits too", "dropped")
		slow.Grant(1)
		forwardtest.Equal(t, "annotations after another drop", slow.Want("3")[0].Annotations,
			"[{x-opt-posthouse-gap [{messages 1} {total 4} {address news} {causes [{window 1}]}]}]")
	})
}

func TestG06GapWaitsForAMessageThatHasRoomForIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		c := r.SubscribeWith("news", forwardtest.ReceiverOptions{Credit: 10, MaxMessageSize: 1000})
		r.Distribute("news", r.NewMessage("too large", 2000).Paced())
		r.Distribute("news", r.NewMessage("just fits", 950).Paced())
		r.Publish("news", "small")
		got := c.Want("just fits", "small")
		forwardtest.Equal(t, "annotations of the large message", got[0].Annotations, "")
		forwardtest.Equal(t, "annotations of the small message", got[1].Annotations,
			"[{x-opt-posthouse-gap [{messages 1} {total 1} {address news} {causes [{size 1}]}]}]")
	})
}

// The worker does not evaluate the selector of a message that it drops.
func TestG06WorkersDropsAreAnUpperBound(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		c := r.SubscribeWith("news", forwardtest.ReceiverOptions{Credit: 10, Selector: "name = 'wanted'"})
		r.Budget.Charge(r.Budget.Limit())
		audienceOf(c).offerToWorker(r.NewMessage("other", 0).Paced())
		r.Budget.Release(r.Budget.Limit())
		r.Publish("news", "wanted")
		forwardtest.Equal(t, "annotations", c.Want("wanted")[0].Annotations,
			"[{x-opt-posthouse-gap [{messages 1} {total 1} {address news} {causes [{work 1}]} {upper-bound true}]}]")
	})
}
