package mesh

import (
	"flag"
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/testenv"
)

var (
	routers = flag.Int("routers", 16, "routers in a random network")
	rounds  = flag.Int("rounds", 12, "changes to a random network")
)

func name(i int) string { return fmt.Sprintf("r%03d", i) }

// A random network, in which connections come and go and routers start anew, always agrees with itself soon after, and nobody ever gets a message twice.
func TestG05RandomNetworks(t *testing.T) {
	defer func(was int) { mostSaid = was }(mostSaid)
	for i, loss := range []float64{0, 0.1, 0, 0.1} {
		t.Run(fmt.Sprintf("loss %v", loss), func(t *testing.T) {
			if i > 1 {
				mostSaid = 20 // an address or two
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
			said, bytes := w.said, w.bytes
			messages := 0
			for range *rounds {
				for range 1 + w.rnd.IntN(4) {
					w.change()
				}
				for range 20 { // while it is not settled
					messages++
					w.publish(messages, name(w.rnd.IntN(*routers)), "all")
					w.run(time.Duration(w.rnd.IntN(20)) * time.Millisecond)
				}
				w.settle(time.Minute)
				saidThen, bytesThen := w.said, w.bytes
				w.run(40 * time.Second) // what is under way arrives, and who can't be reached is given up
				said, bytes = said+w.said-saidThen, bytes+w.bytes-bytesThen
				messages++
				w.check(messages)
			}
			if loss == 0 && w.slowest > time.Second/2 {
				t.Errorf("news took %v, though none was lost", w.slowest)
			}
			for to, n := range w.reached {
				if n > 1 {
					t.Errorf("%s got message %d %d times", to.router, to.message, n)
				}
			}
			t.Logf("%d routers, %d connections: settled in %v at most; %d messages and %d KiB a change", *routers, len(w.links), w.slowest, (w.said-said) / *rounds, (w.bytes-bytes) / *rounds >> 10)
		})
	}
}

// check publishes in a settled network: everybody who can be reached gets it, and no connection carries it twice.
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
		w.t.Errorf("message %d was for %d, of whom %d can be reached, and %d were given up", id, to, reached, w.lost[id])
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

// change does something to the network.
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
			w.cut(links[w.rnd.IntN(len(links))])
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

// The clock of a router was set back while it was down: its number is lower than that of its life before, which all others remember.
func TestARouterWhoseClockWasSetBackIsHeard(t *testing.T) {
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
	w.nodes["c"].boot = 1
	w.start("c")
	w.set("c", "now", 1)
	w.connect("a", "c", 1)
	w.connect("b", "c", 1)
	if took := w.settle(time.Minute); took > time.Second {
		t.Errorf("it took %v", took)
	}
	w.set("c", "later", 1)
	w.settle(time.Second)
}

// Two routers of one name don't outbid each other for ever, and are told.
func TestTwoRoutersOfOneName(t *testing.T) {
	var both [2]*Mesh
	now := time.Unix(1e9, 0)
	for i := range both {
		var err error
		if both[i], err = New(Config{Router: "a", Boot: uint64(i + 1)}, now); err != nil {
			t.Fatal(err)
		}
		both[i].Up(1, 1, now)
		both[i].Hear(1, &Message{Hello: &Hello{Router: "b", Boot: 1}}, now)
	}
	clashes, said := 0, 0
	for range 100 { // b hands on what each says
		for i := range both {
			out, news := both[i].Take()
			clashes += len(news.Clashes)
			for _, x := range out {
				if len(x.Message.States) > 0 {
					said++
					both[1-i].Hear(1, &Message{States: x.Message.States}, now)
				}
			}
		}
	}
	if clashes == 0 || said > 20 {
		t.Errorf("%d clashes are told, after %d states", clashes, said)
	}
}

// One end has a connection anew, which the other one has not noticed to be gone. It is heard at once, and not with the next greeting.
func TestOneEndBeginsAnew(t *testing.T) {
	now := time.Unix(1e9, 0)
	a, errA := New(Config{Router: "a", Boot: 1}, now)
	b, errB := New(Config{Router: "b", Boot: 1}, now)
	if errA != nil || errB != nil {
		t.Fatal(errA, errB)
	}
	link := map[*Mesh]Link{a: 1, b: 1} // as each calls it
	talk := func() (said int) {
		for quiet := false; !quiet; {
			quiet = true
			for _, x := range [][2]*Mesh{{a, b}, {b, a}} {
				out, _ := x[0].Take()
				for _, s := range out {
					if said++; said > 100 {
						t.Fatal("they never fall silent")
					}
					if quiet = false; s.Link == link[x[0]] {
						x[1].Hear(link[x[1]], s.Message, now)
					}
				}
			}
		}
		return said
	}
	a.Up(1, 1, now)
	b.Up(1, 1, now)
	b.Set("news", 1)
	talk()
	if !a.Table().Reaches("b") || !b.Table().Reaches("a") {
		t.Fatal("they don't know each other")
	}
	a.Down(1, now)
	link[a] = 2
	a.Up(2, 1, now)
	said := talk()
	if !a.Table().Reaches("b") || !b.Table().Reaches("a") {
		t.Error("they have lost each other")
	}
	t.Logf("%d messages", said)
}

// Who hears of many addresses hears of them bit by bit, and ends up with the same, whatever it had before.
func TestManyAddresses(t *testing.T) {
	rnd := testenv.Rand(1)
	var source, late wants
	has := func(w *wants, all []Wanted) {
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
			if late.seq == 0 && size > 2*mostSaid {
				t.Errorf("%d bytes are said at a time", size)
			}
		}
	}
	for round := range 30 {
		change := map[string]uint64{}
		for range rnd.IntN(12_000) {
			change[fmt.Sprint("some.address.", rnd.IntN(20_000))] = uint64(rnd.IntN(2))
		}
		said := source.set(change)
		var fresh wants
		has(&fresh, source.since(0))
		if !maps.Equal(fresh.live, source.live) || fresh.seq != source.seq {
			t.Fatalf("round %d: it has %d addresses of %d", round, len(fresh.live), len(source.live))
		}
		switch rnd.IntN(3) {
		case 0:
			if late.seq > 0 && said != nil && said[0].From == late.seq {
				has(&late, said)
			}
		case 1:
			has(&late, source.since(late.seq))
			if !maps.Equal(late.live, source.live) {
				t.Fatalf("round %d: who was behind has %d addresses of %d", round, len(late.live), len(source.live))
			}
		}
	}
}

// Routers come and go under ever new names, and a neighbour makes some up: nothing is left of them after a while.
func TestRoutersAreForgotten(t *testing.T) {
	now := time.Unix(1e9, 0)
	m, err := New(Config{Router: "a", Boot: 1}, now)
	if err != nil {
		t.Fatal(err)
	}
	m.Up(1, 1, now)
	m.Hear(1, &Message{Hello: &Hello{Router: "b", Boot: 1}}, now)
	for i := range 2 * mostRouters {
		m.Hear(1, &Message{States: []State{{Router: name(i), Version: Version{1, 1}, Neighbours: map[string]uint32{"b": 1}}}}, now)
		if i%1000 == 0 {
			m.Take()
		}
	}
	if n := len(m.Table().Routers()); n > mostRouters {
		t.Errorf("%d routers are known", n)
	}
	m.Tick(now)
	m.Tick(now.Add(time.Hour))
	_, news := m.Take()
	if known := m.Table().Routers(); len(known) > 2 || !news.Table || len(news.Forgotten) < mostRouters-2 {
		t.Errorf("%d routers are known after an hour, and %d were forgotten", len(known), len(news.Forgotten))
	}
}

// Somebody has started a router with another one's name, and stopped it again. The first one is found as before, soon after, and without its doing.
func TestARouterOutlivesItsTwin(t *testing.T) {
	now := time.Unix(1e9, 0)
	const first, second = 1, 2 // of one name, and how b calls the connections to them
	var all [3]*Mesh
	for i, name := range []string{"b", "a", "a"} {
		var err error
		if all[i], err = New(Config{Router: name, Boot: uint64(i + 1)}, now); err != nil {
			t.Fatal(err)
		}
	}
	b, gone := all[0], false
	talk := func() {
		for range 100 {
			for i, m := range all {
				out, _ := m.Take()
				for _, s := range out {
					switch {
					case m == b && !(gone && s.Link == second):
						all[s.Link].Hear(1, s.Message, now)
					case m != b && !(gone && i == second):
						b.Hear(Link(i), s.Message, now)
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
			talk()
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
	talk()
	if !b.Table().Reaches("a") || b.routers["a"].wants.live["news"] != 1 {
		t.Errorf("b knows of %+v", b.routers["a"])
	}
}
