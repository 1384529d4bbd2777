package failover

import (
	"fmt"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// A shard's leader is killed; the soak kills each node in turn. Durable and direct clients at the other two nodes
// continue on their existing links. The test uses the default timeouts, and the failover benchmark bounds the pause.
func TestG08TrafficResumesAfterNodeLoss(t *testing.T) {
	t.Parallel()
	for i := range testenv.Size(1, 3) {
		t.Run(fmt.Sprint("case ", i+1), func(t *testing.T) {
			s := begin(t, cluster.Options{OnDisk: true})
			lost := s.Cluster.Nodes[i]
			if !testenv.Soak() {
				lost = s.Cluster.Leader(1, actor.Timeout)
			}
			others := s.Cluster.Others(lost)

			var publishers []*actor.Publisher
			var subscribers []*actor.Subscriber
			for shard, address := range s.AddressPerShard("orders", 3) {
				sub := s.Subscribe(fmt.Sprint("billing", shard), others[shard%2], actor.Subscription{Address: address, Limits: highLimits})
				pub := s.Publish(fmt.Sprint("shop", shard), others[(shard+1)%2], address, actor.Load{Window: 200})
				publishers, subscribers = append(publishers, pub), append(subscribers, sub)
			}
			prices := s.Name("prices")
			screen := s.Receive("screen", others[0], prices, 0)
			ticker := s.Publish("ticker", others[1], prices, actor.Load{Topic: true, Window: 200, Every: pace()})
			for i := range publishers {
				publishers[i].More(200)
				subscribers[i].More(200)
			}
			screen.More(200)

			s.Step("node %s is killed", lost.Name)
			lost.Kill()
			killed := time.Now()
			for i := range publishers {
				publishers[i].More(500)
				subscribers[i].More(500)
			}
			ticker.More(200)
			screen.More(200)
			s.Step("all clients have resumed, %v after the kill", time.Since(killed).Round(time.Millisecond))

			ticker.Stop()
			for i := range publishers {
				publishers[i].Stop()
				subscribers[i].CatchUp()
			}
			s.End()
		})
	}
}
