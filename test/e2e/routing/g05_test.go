//go:build e2e

package routing

import (
	"flag"
	"fmt"
	"testing"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

var rounds = flag.Int("rounds", 6, "number of times that connections between nodes are broken")

// Connections between nodes break and heal under direct load. Each receiver gets each message at most once and in
// order, and afterwards every node reaches every other.
func TestG05DirectMessagesArriveAtMostOnceAndInOrder(t *testing.T) {
	s := begin(t)
	address := s.Name("prices")
	var receivers []*actor.Receiver
	var publishers []*actor.Publisher
	for i, n := range s.Cluster.Nodes {
		receivers = append(receivers, s.Receive(fmt.Sprint("screen", i), n, address, 5000))
	}
	for i, n := range s.Cluster.Nodes {
		publishers = append(publishers, s.Publish(fmt.Sprint("ticker", i), n, address, actor.Load{Topic: true, Window: 100, MayBeReleased: true}))
	}
	rng := testenv.Rand(0)
	for round := range *rounds {
		from, to := rng.IntN(3), rng.IntN(3)
		if from == to {
			to = (to + 1) % 3
		}
		link := s.Cluster.RouterLink(from, to)
		if round%2 == 0 {
			link.Break()
		} else {
			link.Disconnect()
		}
		for _, p := range publishers {
			p.More(50)
		}
		link.Heal()
		for _, p := range publishers {
			p.More(50)
		}
	}
	s.Step("all connections are healed")
	for _, p := range publishers {
		p.Stop()
	}
	s.Eventually(func() bool { return connected(s) }, func() string { return "the nodes do not reconnect" })
	for i, n := range s.Cluster.Nodes {
		s.Reaches(fmt.Sprint("after", i), n, address, receivers...)
	}
	s.End()
}
