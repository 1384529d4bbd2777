//go:build e2e

package routing

import (
	"fmt"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// The connections between routers break repeatedly under durable load on all shards. Nothing is lost, duplicated or
// reordered, and no client sees an error.
func TestG04BrokenRouterConnectionsAreInvisibleToClients(t *testing.T) {
	testenv.SoakOnly(t)
	s := begin(t)
	var publishers []*actor.Publisher
	var subscribers []*actor.Subscriber
	for shard, address := range s.AddressPerShard("orders", 3) {
		for i, n := range s.Cluster.Nodes {
			subscribers = append(subscribers, s.Subscribe(fmt.Sprint("billing", shard, i), n, actor.Subscription{Address: address, Limits: highLimits, Hold: 50}))
			publishers = append(publishers, s.Publish(fmt.Sprint("shop", shard, i), n, address, actor.Load{Window: 100, Every: 2 * time.Millisecond}))
		}
	}
	for round := range *rounds {
		for _, p := range publishers {
			p.More(20)
		}
		s.Step("round %d", round)
		s.Cluster.RouterLink(round%3, (round+1+round/3%2)%3).Break()
	}
	for _, p := range publishers {
		p.More(20)
	}
	s.Step("the publishers stop")
	for _, p := range publishers {
		p.Stop()
	}
	s.Step("the subscribers catch up")
	for _, b := range subscribers {
		b.CatchUp()
	}
	s.End()
}
