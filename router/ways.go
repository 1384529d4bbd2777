package router

import (
	"context"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/internal/mesh"
)

// ways has the routing protocol run between neighbours: it knows which nodes there are, and by whom each is reached.
type ways struct {
	nodes *nodes
	table atomic.Pointer[mesh.Table]

	mu     sync.Mutex
	last   mesh.Link
	events []func(*mesh.Mesh, time.Time)
	wake   chan struct{}

	turning sync.Mutex // held by who does what is in events; to be taken with no other lock held

	// Guarded by turning.
	core  *mesh.Mesh
	links map[mesh.Link]*node
}

// forgetAfter is how long a node is remembered that can't be reached.
const forgetAfter = 10 * time.Minute

func newWays(m *nodes) *ways {
	now := time.Now()
	core, err := mesh.New(mesh.Config{Router: m.router.cfg.Node, Incarnation: uint64(now.UnixMicro()), ForgetAfter: forgetAfter}, now)
	if err != nil {
		panic(err) // Config.Validate has seen to it
	}
	w := &ways{nodes: m, core: core, links: map[mesh.Link]*node{}, wake: make(chan struct{}, 1)}
	w.table.Store(core.Table())
	return w
}

// want tells the network how many clients of this node receive from an address (table.wanted).
func (w *ways) want(name string, value uint64) {
	w.post(func(m *mesh.Mesh, _ time.Time) { m.Set(name, value) })
}

// spread says by what ways copies for some nodes go, and to whom there is none.
func (w *ways) spread(to []string) ([]mesh.Branch, []string) { return w.table.Load().MulticastTree(to) }

// cost is that of the way to another node.
func (w *ways) cost(node string) int {
	_, cost, _ := w.table.Load().Next(node)
	return int(cost)
}

// next names the neighbour by whom another node is reached.
func (w *ways) next(node string) (neighbour string, ok bool) {
	neighbour, _, ok = w.table.Load().Next(node)
	return neighbour, ok
}

// settle does all that was posted before. A client's subscription is on its way to the neighbours before the client is told of it, and one that a neighbour tells
// of is known before what comes behind it: so whoever subscribes and then asks, at any node, gets the answer.
func (w *ways) settle() { w.turn(time.Now(), false) }

// post has something done soon, by run or settle. Calls are done in order.
func (w *ways) post(f func(*mesh.Mesh, time.Time)) {
	w.mu.Lock()
	w.events = append(w.events, f)
	w.mu.Unlock()
	select {
	case w.wake <- struct{}{}:
	default:
	}
}

// later has something done that has nothing to do with the protocol.
func (w *ways) later(f func()) { w.post(func(*mesh.Mesh, time.Time) { f() }) }

// up tells of a neighbour with whom this node can speak both ways, and returns what to call that.
func (w *ways) up(n *node, cost uint32) mesh.Link {
	w.mu.Lock()
	w.last++
	l := w.last
	w.mu.Unlock()
	w.post(func(m *mesh.Mesh, now time.Time) {
		w.links[l] = n
		m.Up(l, cost, now)
	})
	return l
}

func (w *ways) down(l mesh.Link) {
	w.post(func(m *mesh.Mesh, now time.Time) {
		delete(w.links, l)
		m.Down(l, now)
	})
}

func (w *ways) hear(l mesh.Link, all []*mesh.Message) {
	w.post(func(m *mesh.Mesh, now time.Time) {
		for _, x := range all {
			if x != nil {
				m.Receive(l, x, now)
			}
		}
	})
}

func (w *ways) run(ctx context.Context) {
	tick := time.NewTicker(time.Second)
	defer tick.Stop()
	for {
		now, ticks := time.Time{}, false
		select {
		case <-ctx.Done():
			return
		case now = <-tick.C:
			ticks = true
		case <-w.wake:
			now = time.Now()
		}
		w.turn(now, ticks)
	}
}

func (w *ways) turn(now time.Time, ticks bool) {
	w.turning.Lock()
	defer w.turning.Unlock()
	w.mu.Lock()
	events := w.events
	w.events = nil
	w.mu.Unlock()
	for _, f := range events {
		f(w.core, now)
	}
	if ticks {
		for name, n := range w.nodes.all() {
			if n.isThere() {
				w.core.MarkAlive(name, now)
			}
		}
		w.core.Tick(now)
	}
	w.tell()
	if ticks {
		w.nodes.forgetStrangers(w.table.Load(), now)
	}
}

// tell hands out what is to be said, and what is new.
func (w *ways) tell() {
	out, news := w.core.Take()
	for _, x := range out {
		if n := w.links[x.Link]; n != nil {
			n.guide(x.Link, x.Message)
		}
	}
	for _, who := range news.Conflicts {
		w.nodes.router.cfg.Logger.Error("another node has this one's name: names must be unique in a network", "node", w.nodes.router.cfg.Node, "heard-from", who)
	}
	for _, name := range news.Forgotten {
		w.nodes.forget(name)
	}
	if news.Table {
		table := w.core.Table()
		w.table.Store(table)
		for _, name := range table.Reachable() {
			w.nodes.meet(name).look()
		}
		w.nodes.router.table.reroute()
	}
	for _, x := range news.Interest {
		if edge, ok := strings.CutPrefix(x.Address, edgeHome); ok {
			w.nodes.router.table.house(edge, x.Router, x.Value)
			w.nodes.router.temporaries.arrives(edge)
			continue
		}
		if address, ok := strings.CutPrefix(x.Address, durablePrefix); ok {
			w.nodes.router.table.durableAt(x.Router, address, x.Value > 0)
			continue
		}
		w.nodes.router.table.wantedAt(x.Router, x.Address, x.Value)
	}
}
