package failover

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// Meta's leader dies while an edit waits for a paused router. The consumer misses nothing, and the new address is stored.
func TestG02EditSurvivesAFailover(t *testing.T) {
	testenv.SoakOnly(t)
	s := begin(t, cluster.Options{Routers: []cluster.Router{{Name: "slow", To: []string{"a", "b", "c"}}}})
	meta := s.Cluster.Leader(0, actor.Timeout)
	survivor := s.Cluster.Others(meta)[0]
	sub := s.Subscribe("billing", survivor, actor.Subscription{Address: "orders.paid", Limits: highLimits, Hold: 20})
	publisher := s.Publish("shop", survivor, "orders.paid", actor.Load{Window: 200, Every: 5 * time.Millisecond})
	sub.More(20)

	slow := s.Cluster.Named("slow")
	slow.Pause()
	edited := make(chan error, 1)
	go func() {
		_, err := survivor.API().EditSubscription(t.Context(), admin.EditSubscriptionRequest{
			Name: sub.Name(), AddAddresses: []string{"orders.refunded"}, Shared: new(true),
		})
		edited <- err
	}()
	s.Eventually(func() bool { return s.MustShow(meta, sub.Name()).State == "editing" }, func() string { return "the edit has not begun" })
	s.Step("kill meta's leader, node %s", meta.Name)
	meta.Kill()
	slow.Continue()
	if err := <-edited; err != nil {
		t.Fatal(err)
	}
	sub.Release()
	sub.More(100)
	publisher.Stop()
	sub.CatchUp()
	sub.WaitEmpty()
	sub.Leave()

	if _, err := survivor.Command("pub", "orders.refunded", "refund"); err != nil {
		t.Fatal(err)
	}
	if got := s.MustShow(survivor, sub.Name()); got.Messages != 1 || !got.Shared {
		t.Errorf("want a shared subscription with the refund, got %+v", got)
	}
	meta.Restart()
	s.Cluster.WaitReady(actor.Timeout)
	s.End()
}
