//go:build e2e

package network

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// lab is a scenario whose nodes run in their own network namespaces.
type lab struct {
	*actor.Scenario
	*cluster.Lab
	nodes      []*cluster.Node
	address    string
	receivers  []*actor.Receiver
	publishers []*actor.Publisher
}

func inLab(t *testing.T, nodes ...cluster.LabNode) *lab {
	t.Helper()
	l := &lab{Lab: cluster.StartLab(t, nodes)}
	l.Scenario = actor.Begin(t, l.Lab.Cluster)
	for _, n := range nodes {
		l.nodes = append(l.nodes, l.Named(n.Name))
	}
	return l
}

// startTraffic starts a publisher and a receiver at every node. The publishers at the nodes in lost may be
// disconnected.
func (l *lab) startTraffic(lost ...string) {
	l.T.Helper()
	l.address = l.Name("news")
	for _, n := range l.nodes {
		l.receivers = append(l.receivers, l.Receive("screen at "+n.Name, n, l.address, 0))
	}
	l.awaitConverged()
	for i, n := range l.nodes {
		l.publishers = append(l.publishers, l.Publish(fmt.Sprint("press at ", n.Name), n, l.address, actor.Load{Topic: true, Window: 100, Every: 2 * time.Millisecond, Settled: i%2 == 0, MayBeReleased: true, MayBreak: slices.Contains(lost, n.Name)}))
	}
	l.all(50)
}

// awaitConverged waits until every node has a path to every receiver.
func (l *lab) awaitConverged() {
	l.T.Helper()
	l.Eventually(func() bool {
		for _, n := range l.nodes {
			var p admin.NetworkPaths
			if n.Get(admin.PathNetworkPaths+"?address="+l.address, &p) != nil || len(p.To) != len(l.nodes) || slices.ContainsFunc(p.To, func(x admin.NetworkPath) bool { return len(x.Path) == 0 }) {
				return false
			}
		}
		return true
	}, func() string { return "the network has not converged" })
}

// all waits until every receiver has more messages from every publisher.
func (l *lab) all(more int) {
	l.T.Helper()
	type pair struct{ reader, publisher int }
	had := map[pair]int{}
	count := func(p pair) int {
		return l.Ledger.Got(l.receivers[p.reader].Record, "press at "+l.nodes[p.publisher].Name)
	}
	for i := range l.nodes {
		for j := range l.nodes {
			had[pair{i, j}] = count(pair{i, j})
		}
	}
	for p, n := range had {
		l.Eventually(func() bool { return count(p) >= n+more }, func() string {
			return fmt.Sprintf("node %s has %d messages of node %s, and %d before", l.nodes[p.reader].Name, count(p), l.nodes[p.publisher].Name, n)
		})
	}
}

func (l *lab) end() {
	l.T.Helper()
	for _, p := range l.publishers {
		p.Stop()
	}
	l.End()
}

// Direct and durable traffic crosses a line of five hosts.
func TestTrafficCrossesALineOfFiveHosts(t *testing.T) {
	l := inLab(t, cluster.LabNode{Name: "a"}, cluster.LabNode{Name: "b", To: []string{"a", "c"}}, cluster.LabNode{Name: "c", Waypoint: true}, cluster.LabNode{Name: "d", To: []string{"c", "e"}}, cluster.LabNode{Name: "e"})
	l.startTraffic()
	orders := l.Name("orders")
	billing := l.Subscribe("billing", l.Named("a"), actor.Subscription{Address: orders})
	shop := l.Publish("shop", l.Named("e"), orders, actor.Load{Window: 100, Count: 1000})
	shop.Wait()
	billing.CatchUp()
	l.end()
}

func ring() []cluster.LabNode {
	return []cluster.LabNode{{Name: "a", Waypoint: true}, {Name: "b", To: []string{"a"}}, {Name: "c", To: []string{"b"}}, {Name: "d", To: []string{"c", "a"}}}
}

// A ring under load silently loses each cable in turn, and then one direction of a cable. Traffic takes the other path
// without duplicates.
func TestRingRoutesAroundEachLostCable(t *testing.T) {
	l := inLab(t, ring()...)
	l.startTraffic()
	for _, c := range l.Cables() {
		l.Step("disconnect %s-%s", c[0], c[1])
		l.Disconnect(c[0], c[1])
		l.all(200)
		l.Reconnect(c[0], c[1])
		l.all(50)
	}
	l.Step("drop packets from a to b")
	l.Lose("a", "b", 100)
	l.all(200)
	l.Reconnect("a", "b")
	l.all(50)
	l.end()
}

// A ring splits into halves, each of which keeps working. After they rejoin, traffic flows everywhere without
// duplicates.
func TestSplitRingWorksInHalvesAndRejoins(t *testing.T) {
	l := inLab(t, ring()...)
	l.startTraffic()
	l.Disconnect("b", "c")
	l.Disconnect("a", "d")
	half := func(from, to string) {
		t.Helper()
		i := slices.IndexFunc(l.nodes, func(n *cluster.Node) bool { return n.Name == to })
		name := "press at " + from
		got := l.Ledger.Got(l.receivers[i].Record, name)
		l.Eventually(func() bool { return l.Ledger.Got(l.receivers[i].Record, name) > got+200 }, func() string { return to + " gets no more messages from " + from })
	}
	half("a", "b")
	half("b", "a")
	half("c", "d")
	half("d", "c")
	l.Step("the halves are joined")
	l.Reconnect("b", "c")
	l.Reconnect("a", "d")
	l.all(200)
	l.end()
}

// Two hosts lose one direction of their cable. With "unrouted: release", neither accepts a message whose only subscriber is at the
// other.
func TestOneWayCableAcceptsNoUndeliverableMessage(t *testing.T) {
	l := inLab(t, cluster.LabNode{Name: "a", Waypoint: true}, cluster.LabNode{Name: "b", To: []string{"a"}})
	a, b := l.Named("a"), l.Named("b")
	policy := admin.PolicyDocument{Rules: []model.Rule{{Pattern: "news-for-b.#", Unrouted: model.UnroutedRelease}}}
	if _, err := a.API().SetPolicy(t.Context(), admin.SetPolicyRequest{Policy: policy}); err != nil {
		t.Fatal(err)
	}
	// Node b needs no rule, because b is the partitioned side.
	for i, x := range [][2]*cluster.Node{{a, b}, {b, a}} {
		from, to := x[0], x[1]
		news := l.Name("news-for-" + to.Name)
		screen := l.Receive(fmt.Sprint("screen", i), to, news, 0)
		for _, lost := range [][2]string{{"a", "b"}, {"b", "a"}} {
			l.Eventually(func() bool { return hasPath(from, news) }, func() string { return "the network has not converged" })
			l.Reaches(fmt.Sprint("press", i, lost[0]), from, news, screen)
			l.Step("drop packets from %s to %s", lost[0], lost[1])
			l.Lose(lost[0], lost[1], 100)
			l.Eventually(func() bool { return !hasPath(from, news) }, func() string { return from.Name + " still has a path" })
			p := l.Publish("isolated-press", from, news, actor.Load{Topic: true, Count: 100, MayBeReleased: true, MayBeRefused: true})
			p.Wait()
			if n := p.Accepted(); n > 0 {
				t.Errorf("%d undeliverable messages were accepted at %s", n, from.Name)
			}
			l.Reconnect("a", "b")
		}
	}
	l.End()
}

// A member cannot tell a silent router from a dead router. By default, the silent router's subscribers must not make the member's
// publishers fail, and each message that those subscribers miss is counted.
func TestG08MessagesForASilentRouterAreAcceptedAndCounted(t *testing.T) {
	l := inLab(t, cluster.LabNode{Name: "a", Waypoint: true}, cluster.LabNode{Name: "b", To: []string{"a"}})
	a, news := l.Named("a"), l.Name("news")
	l.Reaches("press", a, news, l.Receive("screen", l.Named("b"), news, 0))
	l.Step("drop packets from b to a")
	l.Lose("b", "a", 100)
	l.Eventually(func() bool { return !hasPath(a, news) }, func() string { return "a still has a path" })

	const metric, messages = `posthouse_router_dropped_total{cause="no-path"}`, 100
	before, _ := a.Metric(metric)
	p := l.Publish("isolated-press", a, news, actor.Load{Topic: true, Count: messages, MayBeReleased: true})
	p.Wait()
	if after, _ := a.Metric(metric); p.Accepted() != messages || after-before != messages {
		t.Errorf("of %d messages, %d were accepted and %v were counted as dropped", messages, p.Accepted(), after-before)
	}
	l.Reconnect("a", "b")
	l.End()
}

// hasPath reports whether a node has a path to the only router that subscribes to an address.
func hasPath(from *cluster.Node, address string) bool {
	var p admin.NetworkPaths
	return from.Get(admin.PathNetworkPaths+"?address="+address, &p) == nil && len(p.To) == 1 && len(p.To[0].Path) > 0
}

// A killed node is replaced by an empty one with the same name.
func TestTrafficResumesAfterANodeIsReplaced(t *testing.T) {
	l := inLab(t, ring()...)
	l.startTraffic("c")
	c := l.Named("c")
	l.receivers[2].Leave()
	c.Kill()
	l.Step("c is killed, and comes back without its disk")
	c.Wipe()
	c.Restart()
	l.WaitReady(actor.Timeout)
	l.receivers[2] = l.Receive("another screen", c, l.address, 0)
	l.publishers[2] = l.Publish("press at c again", c, l.address, actor.Load{Topic: true, Window: 100, Every: 2 * time.Millisecond, MayBeReleased: true})
	for i, r := range l.receivers {
		got := l.Ledger.Got(r.Record, "press at c again")
		l.Eventually(func() bool { return l.Ledger.Got(r.Record, "press at c again") > got+100 }, func() string { return l.nodes[i].Name + " gets nothing from the new c" })
	}
	got := l.Ledger.Got(l.receivers[2].Record, "press at a")
	l.Eventually(func() bool { return l.Ledger.Got(l.receivers[2].Record, "press at a") > got+100 }, func() string { return "the new c gets nothing from a" })
	l.end()
}

// With a latency of 30 to 70 ms and packet loss on every cable, messages arrive once and in order.
func TestMessagesArriveOnceAndInOrderDespiteHighLatency(t *testing.T) {
	nodes := ring()
	for i := range nodes {
		nodes[i].Proxied = true
	}
	l := inLab(t, nodes...)
	for _, n := range nodes {
		for _, to := range n.To {
			l.Connector(n.Name, to).Delay(50*time.Millisecond, 20*time.Millisecond)
		}
	}
	for _, c := range l.Cables() {
		l.Lose(c[0], c[1], 1)
		l.Lose(c[1], c[0], 1)
	}
	l.startTraffic()
	orders := l.Name("orders")
	billing := l.Subscribe("billing", l.Named("c"), actor.Subscription{Address: orders})
	shop := l.Publish("shop", l.Named("b"), orders, actor.Load{Window: 100, Count: 1000})
	l.all(500)
	shop.Wait()
	billing.CatchUp()
	l.end()
}

// Traffic flows with 2% packet loss on every cable.
func TestTrafficFlowsOverLossyCables(t *testing.T) {
	l := inLab(t, ring()...)
	for _, c := range l.Cables() {
		l.Lose(c[0], c[1], 2)
		l.Lose(c[1], c[0], 2)
	}
	l.startTraffic()
	l.all(500)
	l.end()
}
