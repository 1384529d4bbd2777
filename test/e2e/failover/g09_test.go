package failover

import (
	"fmt"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// With two of three nodes killed, direct traffic still flows on the third, on old and new links. Publishes to a durable
// address wait, or are rejected if the client asks for that, until the quorum returns.
func TestG09DirectStaysDirect(t *testing.T) {
	t.Parallel()
	for i, name := range []string{"leader lost", "leader survives"}[:testenv.Size(1, 2)] {
		t.Run(name, func(t *testing.T) {
			s := begin(t, cluster.Options{ShortTimeouts: true})
			orders, prices, news := s.Name("orders"), s.Name("prices"), s.Name("news")
			billing := s.Subscribe("billing", s.Cluster.Nodes[0], actor.Subscription{Address: orders, Limits: highLimits})
			leader := s.LeaderOf(billing.Name())
			billing.Leave()
			survivor := leader
			if i == 0 {
				survivor = s.Cluster.Others(leader)[0]
			}
			screen := s.Receive("screen", survivor, prices, 0)
			unsettled := s.Publish("unsettled", survivor, prices, actor.Load{Topic: true, Window: 50, Every: pace() / 5})
			settled := s.Publish("settled", survivor, prices, actor.Load{Every: time.Millisecond, Settled: true})
			before := s.Publish("before", survivor, orders, actor.Load{Count: 500})
			before.Wait()
			screen.More(100)

			s.Step("nodes other than %s are killed", survivor.Name)
			for _, n := range s.Cluster.Others(survivor) {
				n.Kill()
			}
			s.Eventually(func() bool { return s.Partitioned(survivor) }, func() string { return "the surviving node does not report the partition" })
			for _, name := range []string{"settled", "unsettled"} { // check each publisher separately
				got := s.Ledger.Got(screen.Record, name)
				s.Eventually(func() bool { return s.Ledger.Got(screen.Record, name) > got+500 }, func() string {
					return fmt.Sprintf("%d %s messages have arrived, %d before", s.Ledger.Got(screen.Record, name), name, got)
				})
			}
			reader := s.Receive("reader", survivor, news, 0)
			s.Publish("late", survivor, news, actor.Load{Topic: true, Count: 500}).Wait()
			reader.Until(500)
			s.Publish("late-settled", survivor, news, actor.Load{Count: 500, Every: time.Millisecond, Settled: true})
			reader.Until(1000)

			s.Step("direct traffic flows; publish to the durable address")
			waiting := s.Publish("waiting", survivor, orders, actor.Load{Window: 50, Every: pace() / 5, MayBreak: true})
			shop := s.Publish("shop", survivor, orders, actor.Load{Window: 50, Every: pace() / 5, MayBeRefused: true, MayBreak: true})
			s.Eventually(func() bool { return shop.Refused() > 0 }, func() string { return "nothing was refused" })
			if e := shop.Refusal(); e == nil || e.Info["reason"] != "no-quorum" {
				t.Errorf("refused with %v, want the reason no-quorum", e)
			}
			unsettled.More(500)
			if n := shop.Accepted() + waiting.Accepted(); n > 0 {
				t.Errorf("%d messages were accepted without a quorum", n)
			}

			s.Step("the others come back")
			for _, n := range s.Cluster.Others(survivor) {
				n.Restart()
			}
			s.Cluster.WaitReady(actor.Timeout)
			shop.More(500)
			shop.Stop()
			waiting.More(50)
			waiting.Stop()
			settled.Stop()
			unsettled.Stop()
			billing.Attach(s.Cluster.Others(survivor)[0])
			billing.CatchUp()
			s.End()
		})
	}
}
