package network

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/actor"
	"github.com/posthouse/posthouse/test/proc"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// lab is a story on nodes that are hosts of their own.
type lab struct {
	*actor.Scenario
	*proc.Lab
	nodes []*proc.Node
	news  string
	reads []*actor.Receiver
	tells []*actor.Publisher
}

func inLab(t *testing.T, nodes ...proc.LabNode) *lab {
	t.Helper()
	l := &lab{Lab: proc.StartLab(t, nodes)}
	l.Scenario = actor.Begin(t, l.Lab.Cluster)
	for _, n := range nodes {
		l.nodes = append(l.nodes, l.Named(n.Name))
	}
	return l
}

// converses has everybody publish to everybody, settled and not. The publisher at one node may lose it.
func (l *lab) converses(lost ...string) {
	l.T.Helper()
	l.news = l.Name("news")
	for _, n := range l.nodes {
		l.reads = append(l.reads, l.Receive("screen at "+n.Name, n, l.news, 0))
	}
	l.settled()
	for i, n := range l.nodes {
		l.tells = append(l.tells, l.Publish(fmt.Sprint("press at ", n.Name), n, l.news, actor.Load{Window: 100, Every: 2 * time.Millisecond, Settled: i%2 == 0, MayBeReleased: true, MayBreak: slices.Contains(lost, n.Name)}))
	}
	l.all(50)
}

// settled waits until every node reaches every other one, by the cheapest way, and knows that everybody receives.
func (l *lab) settled() {
	l.T.Helper()
	l.Eventually(func() bool {
		for _, n := range l.nodes {
			var p admin.NetworkPaths
			if n.Get(admin.PathNetworkPaths+"?address="+l.news, &p) != nil || len(p.To) != len(l.nodes) || slices.ContainsFunc(p.To, func(x admin.NetworkPath) bool { return len(x.Path) == 0 }) {
				return false
			}
		}
		return true
	}, func() string { return "the nodes do not find each other" })
}

// all waits until everybody has got so many more from each.
func (l *lab) all(more int) {
	l.T.Helper()
	type pair struct{ reader, publisher int }
	had := map[pair]int{}
	count := func(p pair) int { return l.Ledger.Got(l.reads[p.reader].Record, "press at "+l.nodes[p.publisher].Name) }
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
	for _, p := range l.tells {
		p.Stop()
	}
	l.End()
}

// Five hosts in a line: from one end to the other, direct and durable, and back.
func TestLineOfFive(t *testing.T) {
	l := inLab(t, proc.LabNode{Name: "a"}, proc.LabNode{Name: "b", To: []string{"a", "c"}}, proc.LabNode{Name: "c", Waypoint: true}, proc.LabNode{Name: "d", To: []string{"c", "e"}}, proc.LabNode{Name: "e"})
	l.converses()
	orders := l.Name("orders")
	billing := l.Subscribe("billing", l.Named("a"), actor.Subscription{Address: orders})
	shop := l.Publish("shop", l.Named("e"), orders, actor.Load{Window: 100, Count: 1000})
	shop.Wait()
	billing.CatchUp()
	l.end()
}

func ring() []proc.LabNode {
	return []proc.LabNode{{Name: "a", Waypoint: true}, {Name: "b", To: []string{"a"}}, {Name: "c", To: []string{"b"}}, {Name: "d", To: []string{"c", "a"}}}
}

// A ring under load loses each of its cables in turn, without a word from anybody, and then what goes one way on one of them. All goes on by the other way, nobody has
// anything twice, and publishers have their answers.
func TestRingLosesEachCable(t *testing.T) {
	l := inLab(t, ring()...)
	l.converses()
	for _, c := range l.Cables() {
		l.Step("the cable %s-%s is cut", c[0], c[1])
		l.Disconnect(c[0], c[1])
		l.all(200)
		l.Reconnect(c[0], c[1])
		l.all(50)
	}
	l.Step("what a says to b is lost")
	l.Lose("a", "b", 100)
	l.all(200)
	l.Reconnect("a", "b")
	l.all(50)
	l.end()
}

// A ring falls into two halves. Each goes on by itself, and when they are one again everybody has everything, once.
func TestPartitionHeals(t *testing.T) {
	l := inLab(t, ring()...)
	l.converses()
	l.Disconnect("b", "c")
	l.Disconnect("a", "d")
	half := func(from, to string) {
		t.Helper()
		i := slices.IndexFunc(l.nodes, func(n *proc.Node) bool { return n.Name == to })
		name := "press at " + from
		got := l.Ledger.Got(l.reads[i].Record, name)
		l.Eventually(func() bool { return l.Ledger.Got(l.reads[i].Record, name) > got+200 }, func() string { return to + " hears no more from " + from })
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

// Two hosts are alone, and what goes one way is lost. What is published at either while it does not reach the other, where the only subscriber is, is accepted by nobody.
func TestOneWayIsLost(t *testing.T) {
	l := inLab(t, proc.LabNode{Name: "a", Waypoint: true}, proc.LabNode{Name: "b", To: []string{"a"}})
	a, b := l.Named("a"), l.Named("b")
	for i, x := range [][2]*proc.Node{{a, b}, {b, a}} {
		from, to := x[0], x[1]
		news := l.Name("news-for-" + to.Name)
		screen := l.Receive(fmt.Sprint("screen", i), to, news, 0)
		reached := func() bool {
			var p admin.NetworkPaths
			return from.Get(admin.PathNetworkPaths+"?address="+news, &p) == nil && len(p.To) == 1 && len(p.To[0].Path) > 0
		}
		for _, lost := range [][2]string{{"a", "b"}, {"b", "a"}} {
			l.Eventually(reached, func() string { return "the nodes do not find each other" })
			l.Reaches(fmt.Sprint("press", i, lost[0]), from, news, screen)
			l.Step("what %s says to %s is lost", lost[0], lost[1])
			l.Lose(lost[0], lost[1], 100)
			l.Eventually(func() bool { return !reached() }, func() string { return from.Name + " believes that there is a way" })
			p := l.Publish("nobody", from, news, actor.Load{Count: 100, MayBeReleased: true, MayBeRefused: true})
			p.Wait()
			if n := p.Accepted(); n > 0 {
				t.Errorf("%d messages were accepted at %s while nobody got them", n, from.Name)
			}
			l.Reconnect("a", "b")
		}
	}
	l.End()
}

// A node is killed, and another one takes its place and its name.
func TestANodeIsReplaced(t *testing.T) {
	l := inLab(t, ring()...)
	l.converses("c")
	c := l.Named("c")
	l.reads[2].Leave()
	c.Kill()
	l.Step("c is killed, and comes back without its disk")
	c.Wipe()
	c.Restart()
	l.WaitReady(actor.Timeout)
	l.reads[2] = l.Receive("another screen", c, l.news, 0)
	l.tells[2] = l.Publish("press at c again", c, l.news, actor.Load{Window: 100, Every: 2 * time.Millisecond, MayBeReleased: true})
	for i, r := range l.reads {
		got := l.Ledger.Got(r.Record, "press at c again")
		l.Eventually(func() bool { return l.Ledger.Got(r.Record, "press at c again") > got+100 }, func() string { return l.nodes[i].Name + " hears nothing from the new c" })
	}
	got := l.Ledger.Got(l.reads[2].Record, "press at a")
	l.Eventually(func() bool { return l.Ledger.Got(l.reads[2].Record, "press at a") > got+100 }, func() string { return "the new c hears nothing from a" })
	l.end()
}

// Everybody is 30 to 70 ms away from their neighbours, by cables that lose packets, too. All that goes to everybody, or is kept, comes once and in order.
func TestFarNeighbours(t *testing.T) {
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
	l.converses()
	orders := l.Name("orders")
	billing := l.Subscribe("billing", l.Named("c"), actor.Subscription{Address: orders})
	shop := l.Publish("shop", l.Named("b"), orders, actor.Load{Window: 100, Count: 1000})
	l.all(500)
	shop.Wait()
	billing.CatchUp()
	l.end()
}

// Cables lose some packets of a hundred.
func TestLossyCables(t *testing.T) {
	l := inLab(t, ring()...)
	for _, c := range l.Cables() {
		l.Lose(c[0], c[1], 2)
		l.Lose(c[1], c[0], 2)
	}
	l.converses()
	l.all(500)
	l.end()
}
