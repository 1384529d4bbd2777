//go:build e2e

package lifecycle

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// beginMixed starts the members a, b and c, a router r at a, an edge e at b, and a site that forwards to a.
// The named nodes run this build, and the others the previous release. It does not wait for the hub to be ready.
func beginMixed(t *testing.T, names ...string) (s *actor.Scenario, site *cluster.Node) {
	testenv.SoakOnly(t)
	s = begin(t, cluster.Options{Previous: true, Stopped: true, Routers: []cluster.Router{
		{Name: "r", To: []string{"a"}},
		{Name: "e", To: []string{"b"}, Edge: true},
	}})
	site = cluster.Start(t, cluster.Options{Nodes: 1, Previous: !slices.Contains(names, "site")}).Nodes[0]
	for _, n := range slices.Concat(s.Cluster.Nodes, s.Cluster.Routers) {
		if slices.Contains(names, n.Name) {
			n.SetBinary(cluster.Binary(t))
		}
		n.Start()
	}
	const forwarding = `
brokers: [{name: hub, site: plant, urls: ["amqp://%s"]}]
broker-rules: [{name: up, broker: hub, forward: true, mode: out, address: "tele.#"}]`
	if _, err := site.Apply(fmt.Sprintf(forwarding, s.Cluster.Named("a").AMQP), "--yes"); err != nil {
		t.Fatal(err)
	}
	return s, site
}

func TestG12NodesOneReleaseApartCarryTraffic(t *testing.T) {
	for _, newer := range [][]string{{"a", "b"}, {"c", "r", "e", "site"}} {
		t.Run(strings.Join(newer, ","), func(t *testing.T) {
			s, site := beginMixed(t, newer...)
			s.Cluster.WaitReady(time.Minute)
			nodes := slices.Concat(s.Cluster.Nodes, s.Cluster.Routers)

			s.Step("every node sends stored and direct messages to every node")
			var subscribers []*actor.Subscriber
			var receivers []*actor.Receiver
			for _, n := range nodes {
				subscribers = append(subscribers, s.Subscribe("sub-"+n.Name, n, actor.Subscription{Address: "stored"}))
				receivers = append(receivers, s.Receive("receiver-"+n.Name, n, "direct", 0))
			}
			for _, n := range nodes {
				s.Publish("pub-"+n.Name, n, "stored", actor.Load{Count: 100}).Wait()
				s.Reaches("sender-"+n.Name, n, "direct", receivers...)
			}
			for _, subscriber := range subscribers {
				subscriber.CatchUp()
			}

			s.Step("the site forwards to the hub")
			forwarded := s.Subscribe("forwarded", nodes[0], actor.Subscription{Address: "tele.pump"})
			s.Publish("pump", site, "tele.pump", actor.Load{Count: 100}).Wait()
			forwarded.Until(100)
			s.End()
			compareReplicas(t, s.Cluster)
		})
	}
}
