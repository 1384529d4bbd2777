package failover

import (
	"fmt"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// All nodes are repeatedly killed at once, under load at each node. Every accepted message is delivered, and no
// committed acknowledgement is lost.
func TestG01KillingAllNodesLosesNoAcceptedMessage(t *testing.T) {
	s := begin(t, cluster.Options{})
	nodes := s.Cluster.Nodes
	busy, quiet := s.Name("busy"), s.Name("quiet")
	reader := s.Subscribe("reader", nodes[0], actor.Subscription{Address: busy, Limits: highLimits, Second: true, MayBreak: nodes})
	away := s.Subscribe("away", nodes[1], actor.Subscription{Address: quiet, Limits: highLimits})
	away.Leave()

	var publishers []*actor.Publisher
	for i, n := range nodes {
		publishers = append(publishers,
			s.Publish(fmt.Sprint("busy", i), n, busy, actor.Load{Window: 300, Size: 500, Every: pace(), MayBreak: true}),
			s.Publish(fmt.Sprint("quiet", i), n, quiet, actor.Load{Window: 100, Size: 3000, Every: pace(), MayBreak: true}))
	}
	rng := testenv.Rand(0)
	for round := range testenv.Size(1, 20) {
		for _, p := range publishers {
			p.More(20)
		}
		point := time.Duration(rng.Int64N(int64(1500 * time.Millisecond)))
		time.Sleep(point)
		s.Step("round %d: all nodes are killed, %v into the load", round+1, point)
		s.Cluster.KillAll()
		for _, n := range nodes {
			n.Restart()
		}
		s.Cluster.WaitReady(actor.Timeout)
	}
	for _, p := range publishers {
		p.More(20)
	}
	s.Step("the publishers stop")
	for _, p := range publishers {
		p.Stop()
	}
	away.Attach(nodes[2])
	reader.CatchUp()
	away.CatchUp()
	s.End()
}
