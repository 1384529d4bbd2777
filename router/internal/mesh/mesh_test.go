package mesh

import (
	"flag"
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

var (
	routers = flag.Int("routers", 16, "routers in a random network")
	rounds  = flag.Int("rounds", 12, "changes to a random network")
)

func name(i int) string { return fmt.Sprintf("r%03d", i) }

// In a random network with link changes and restarts, the routers converge quickly, and none gets a message twice.
func TestG05RandomNetworksConvergeAndDeliverNoDuplicates(t *testing.T) {
	testenv.Slow(t)
	defer func(was int) { maxUpdateBytes = was }(maxUpdateBytes)
	for i, loss := range []float64{0, 0.1, 0, 0.1} {
		t.Run(fmt.Sprintf("loss %v", loss), func(t *testing.T) {
			if i > 1 {
				maxUpdateBytes = 20 // one or two addresses per update
			}
			w := newWorld(t, testenv.Seed())
			w.loss = loss
			for i := range *routers {
				w.start(name(i))
				w.set(name(i), "all", 1)
				if i > 0 {
					w.connect(name(i), name(w.rnd.IntN(i)), uint32(1+w.rnd.IntN(3)))
				}
			}
			for range 2 * *routers {
				w.connectSome()
			}
			w.settle(time.Minute)
			sent, bytes := w.sent, w.bytes
			messages := 0
			for range *rounds {
				for range 1 + w.rnd.IntN(4) {
					w.change()
				}
				for range 20 { // publish before the network has converged
					messages++
					w.publish(messages, name(w.rnd.IntN(*routers)), "all")
					w.run(time.Duration(w.rnd.IntN(20)) * time.Millisecond)
				}
				w.settle(time.Minute)
				sentBefore, bytesBefore := w.sent, w.bytes
				w.run(40 * time.Second) // let copies arrive and the interest of unreachable routers expire
				sent, bytes = sent+w.sent-sentBefore, bytes+w.bytes-bytesBefore
				messages++
				w.check(messages)
			}
			if loss == 0 && w.slowest > time.Second/2 {
				t.Errorf("convergence took %v without message loss", w.slowest)
			}
			for to, n := range w.reached {
				if n > 1 {
					t.Errorf("%s got message %d %d times", to.router, to.message, n)
				}
			}
			t.Logf("%d routers, %d connections: converged within %v; %d messages and %d KiB per change", *routers, len(w.links), w.slowest, (w.sent-sent) / *rounds, (w.bytes-bytes) / *rounds >> 10)
		})
	}
}

// check publishes in a converged network. Every reachable recipient must get the message, and no link may carry it
// twice.
func (w *world) check(id int) {
	w.t.Helper()
	names, d := w.distances()
	from := w.rnd.IntN(len(names))
	to := w.publish(id, names[from], "all")
	w.run(5 * time.Second)
	reached := 0
	for j := range names {
		if j != from && d[from][j] < 1<<40 && w.nodes[names[j]].own["all"] != 0 {
			reached++
			if w.reached[delivered{id, names[j]}] != 1 {
				w.t.Errorf("%s got message %d %d times", names[j], id, w.reached[delivered{id, names[j]}])
			}
		}
	}
	if reached != to || w.lost[id] != 0 {
		w.t.Errorf("message %d had %d recipients, but %d are reachable and %d copies were lost", id, to, reached, w.lost[id])
	}
	for _, x := range w.links {
		n := 0
		for _, end := range x.ends {
			n += x.carry[carried{id, end}]
		}
		if n > 1 {
			w.t.Errorf("the connection of %v has carried message %d %d times", x.ends, id, n)
		}
	}
}

func (w *world) connectSome() {
	a, b := w.rnd.IntN(len(w.nodes)), w.rnd.IntN(len(w.nodes))
	if a != b {
		w.connect(name(a), name(b), uint32(1+w.rnd.IntN(3)))
	}
}

// change makes a random change to the network.
func (w *world) change() {
	links := make([]Link, 0, len(w.links))
	for l := range w.links {
		links = append(links, l)
	}
	slices.Sort(links)
	some := name(w.rnd.IntN(len(w.nodes)))
	switch w.rnd.IntN(6) {
	case 0, 1:
		w.connectSome()
	case 2, 3:
		if len(links) > 0 {
			w.disconnect(links[w.rnd.IntN(len(links))])
		}
	case 4:
		w.set(some, fmt.Sprint("address", w.rnd.IntN(20)), uint64(w.rnd.IntN(3)))
	case 5:
		w.start(some)
		w.set(some, "all", 1)
		for range 3 {
			if other := name(w.rnd.IntN(len(w.nodes))); other != some {
				w.connect(some, other, 1)
			}
		}
	}
}

// A router whose clock was set back restarts with a lower incarnation than the others remember.
func TestRoutersConvergeAfterARestartWithALowerIncarnation(t *testing.T) {
	w := newWorld(t, 1)
	for _, name := range []string{"a", "b", "c"} {
		w.start(name)
	}
	for range 5 {
		w.start("c")
	}
	join := func() {
		w.connect("a", "b", 1)
		w.connect("a", "c", 1)
		w.connect("b", "c", 1)
	}
	join()
	w.set("c", "before", 1)
	w.settle(time.Minute)
	w.nodes["c"].incarnation = 1
	w.start("c")
	w.set("c", "now", 1)
	w.connect("a", "c", 1)
	w.connect("b", "c", 1)
	if took := w.settle(time.Minute); took > time.Second {
		t.Errorf("convergence took %v", took)
	}
	w.set("c", "later", 1)
	w.settle(time.Second)
}

// Two routers with the same name report the conflict instead of raising their incarnations forever.
func TestRoutersWithOneNameReportTheConflict(t *testing.T) {
	var both [2]*Mesh
	now := time.Unix(1e9, 0)
	for i := range both {
		var err error
		if both[i], err = New(Config{Router: "a", Incarnation: uint64(i + 1)}, now); err != nil {
			t.Fatal(err)
		}
		both[i].Up(1, 1, now)
		both[i].Receive(1, &Message{Hello: &Hello{Router: "b"}}, now)
	}
	conflicts, sent := 0, 0
	for range 100 { // b forwards each one's states to the other
		for i := range both {
			out, changes := both[i].Take()
			conflicts += len(changes.Conflicts)
			for _, x := range out {
				if len(x.Message.States) > 0 {
					sent++
					both[1-i].Receive(1, &Message{States: x.Message.States}, now)
				}
			}
		}
	}
	if conflicts == 0 || sent > 20 {
		t.Errorf("got %d conflicts after %d states", conflicts, sent)
	}
}

// One end replaces a connection that the other end still believes to be up. They converge without waiting for the next
// periodic Hello.
func TestRoutersConvergeAfterOneEndResetsTheLink(t *testing.T) {
	now := time.Unix(1e9, 0)
	a, errA := New(Config{Router: "a", Incarnation: 1}, now)
	b, errB := New(Config{Router: "b", Incarnation: 1}, now)
	if errA != nil || errB != nil {
		t.Fatal(errA, errB)
	}
	link := map[*Mesh]Link{a: 1, b: 1} // each router's own link ID
	exchange := func() (sent int) {
		for quiet := false; !quiet; {
			quiet = true
			for _, x := range [][2]*Mesh{{a, b}, {b, a}} {
				out, _ := x[0].Take()
				for _, s := range out {
					if sent++; sent > 100 {
						t.Fatal("the routers keep exchanging messages")
					}
					if quiet = false; s.Link == link[x[0]] {
						x[1].Receive(link[x[1]], s.Message, now)
					}
				}
			}
		}
		return sent
	}
	a.Up(1, 1, now)
	b.Up(1, 1, now)
	b.Set("news", 1)
	exchange()
	if !a.Table().Reaches("b") || !b.Table().Reaches("a") {
		t.Fatal("the routers do not reach each other")
	}
	a.Down(1, now)
	link[a] = 2
	a.Up(2, 1, now)
	sent := exchange()
	if !a.Table().Reaches("b") || !b.Table().Reaches("a") {
		t.Error("the routers do not reach each other after the reset")
	}
	t.Logf("%d messages", sent)
}

// A large interest set is sent in bounded updates, and the receiver ends up with the same set from any starting point.
func TestLargeInterestSetIsCopiedInBoundedUpdates(t *testing.T) {
	rnd := testenv.Rand(1)
	var source, late interestSet
	receive := func(w *interestSet, all []InterestUpdate) {
		for i := range all {
			if all[i].From > w.seq {
				t.Fatalf("a gap from %d to %d", w.seq, all[i].From)
			}
			if all[i].Seq > w.seq {
				w.apply(&all[i], func(string, uint64) {})
			}
			size := 0
			for address := range all[i].Set {
				size += len(address)
			}
			if late.seq == 0 && size > 2*maxUpdateBytes {
				t.Errorf("an update has %d bytes", size)
			}
		}
	}
	for round := range 30 {
		change := map[string]uint64{}
		for range rnd.IntN(12_000) {
			change[fmt.Sprint("some.address.", rnd.IntN(20_000))] = uint64(rnd.IntN(2))
		}
		sent := source.set(change)
		var fresh interestSet
		receive(&fresh, source.since(0))
		if !maps.Equal(fresh.live, source.live) || fresh.seq != source.seq {
			t.Fatalf("round %d: got %d addresses, want %d", round, len(fresh.live), len(source.live))
		}
		switch rnd.IntN(3) {
		case 0:
			if late.seq > 0 && sent != nil && sent[0].From == late.seq {
				receive(&late, sent)
			}
		case 1:
			receive(&late, source.since(late.seq))
			if !maps.Equal(late.live, source.live) {
				t.Fatalf("round %d: the lagging set has %d addresses, want %d", round, len(late.live), len(source.live))
			}
		}
	}
}

// Routers that a neighbor invents are bounded in number, and are forgotten after a while.
func TestRoutersAreForgotten(t *testing.T) {
	now := time.Unix(1e9, 0)
	m, err := New(Config{Router: "a", Incarnation: 1}, now)
	if err != nil {
		t.Fatal(err)
	}
	m.Up(1, 1, now)
	m.Receive(1, &Message{Hello: &Hello{Router: "b"}}, now)
	for i := range 2 * maxRouters {
		m.Receive(1, &Message{States: []State{{Router: name(i), Version: Version{1, 1}, Neighbors: map[string]uint32{"b": 1}}}}, now)
		if i%1000 == 0 {
			m.Take()
		}
	}
	if n := len(m.Table().Routers()); n > maxRouters {
		t.Errorf("%d routers are known", n)
	}
	m.Tick(now)
	m.Tick(now.Add(time.Hour))
	_, changes := m.Take()
	if known := m.Table().Routers(); len(known) > 2 || !changes.Table || len(changes.Forgotten) < maxRouters-2 {
		t.Errorf("%d routers are known after an hour, and %d were forgotten", len(known), len(changes.Forgotten))
	}
}

// After a second router with the same name has stopped, the first one is reachable again without a restart.
func TestRouterOutlivesDuplicate(t *testing.T) {
	now := time.Unix(1e9, 0)
	const first, second = 1, 2 // the two routers named a, and b's link IDs for them
	var all [3]*Mesh
	for i, name := range []string{"b", "a", "a"} {
		var err error
		if all[i], err = New(Config{Router: name, Incarnation: uint64(i + 1)}, now); err != nil {
			t.Fatal(err)
		}
	}
	b, gone := all[0], false
	exchange := func() {
		for range 100 {
			for i, m := range all {
				out, _ := m.Take()
				for _, s := range out {
					switch {
					case m == b && !(gone && s.Link == second):
						all[s.Link].Receive(1, s.Message, now)
					case m != b && !(gone && i == second):
						b.Receive(Link(i), s.Message, now)
					}
				}
			}
		}
	}
	pass := func(d time.Duration) {
		for end := now.Add(d); now.Before(end); now = now.Add(time.Second) {
			for _, m := range all {
				m.Tick(now)
			}
			exchange()
		}
	}
	for _, i := range []Link{first, second} {
		all[i].Up(1, 1, now)
		b.Up(i, 1, now)
		pass(time.Minute)
	}
	gone = true
	b.Down(second, now)
	pass(time.Minute)
	all[first].Set("news", 1)
	exchange()
	if !b.Table().Reaches("a") || b.routers["a"].interest.live["news"] != 1 {
		t.Errorf("b knows of %+v", b.routers["a"])
	}
}
