//go:build e2e

package lifecycle

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/storage/protocol"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// beginMixed starts the members a, b and c, a router r at a, an edge e at b, and a site that forwards to a.
// The named nodes run the build with the tag, and the others this one. It does not wait for the hub to be ready.
func beginMixed(t *testing.T, tag string, names ...string) (s *actor.Scenario, site *cluster.Node) {
	testenv.SoakOnly(t)
	s = begin(t, cluster.Options{Stopped: true, Routers: []cluster.Router{
		{Name: "r", To: []string{"a"}},
		{Name: "e", To: []string{"b"}, Edge: true},
	}})
	siteOptions := cluster.Options{Nodes: 1}
	if slices.Contains(names, "site") {
		siteOptions.Tags = []string{tag}
	}
	site = cluster.Start(t, siteOptions).Nodes[0]
	for _, n := range slices.Concat(s.Cluster.Nodes, s.Cluster.Routers) {
		if slices.Contains(names, n.Name) {
			n.SetBinary(cluster.Binary(t, tag))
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
			s, site := beginMixed(t, "posthouse_next_level", newer...)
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
		})
	}
}

func TestG12NodesTwoReleasesApartAreRefused(t *testing.T) {
	const tag = "posthouse_distant_protocol"
	s, site := beginMixed(t, tag, "r", "e", "site")
	reason := fmt.Sprintf("protocol versions %d to %d, and the newer one %d to %d; upgrade the older node",
		protocol.Supported().Min, protocol.Version, protocol.Version+1, protocol.Version+2)
	awaitRefusal := func(n *cluster.Node, prefix string) {
		want := prefix + ": the older node supports " + reason
		s.Eventually(func() bool { return strings.Contains(n.Log(), want) },
			func() string { return fmt.Sprintf("node %s does not log %q:\n%s", n.Name, want, n.Log()) })
	}
	awaitRefusal(s.Cluster.Named("r"), "are incompatible")
	awaitRefusal(s.Cluster.Named("e"), "are incompatible")
	awaitRefusal(site, "this site and its hub are incompatible")

	s.Step("a member skips a release")
	c := s.Cluster.Named("c")
	c.Kill()
	c.SetBinary(cluster.Binary(t, tag))
	c.Start()
	awaitRefusal(c, "are incompatible") // its router
	awaitRefusal(c, "refused by peer")  // Raft
	awaitRefusal(s.Cluster.Named("a"), "refused by peer")
}
