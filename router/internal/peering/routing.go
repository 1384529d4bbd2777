package peering

import (
	"context"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/internal/mesh"
)

// routing has the routing protocol run between neighbours: it knows which nodes there are, and by whom each is reached.
type routing struct {
	peers *Peers
	table atomic.Pointer[mesh.Table]

	mu     sync.Mutex
	last   mesh.Link
	events []func(*mesh.Mesh, time.Time)
	wake   chan struct{}

	stepMu sync.Mutex // held by who does what is in events; to be taken with no other lock held

	// Guarded by turning.
	core  *mesh.Mesh
	links map[mesh.Link]*peer
}

// forgetAfter is how long a node is remembered that can't be reached.
const forgetAfter = 10 * time.Minute

func newRouting(m *Peers) *routing {
	now := time.Now()
	core, err := mesh.New(mesh.Config{Router: m.local.Node, Incarnation: uint64(now.UnixMicro()), ForgetAfter: forgetAfter}, now)
	if err != nil {
		panic(err) // Config.Validate has seen to it
	}
	w := &routing{peers: m, core: core, links: map[mesh.Link]*peer{}, wake: make(chan struct{}, 1)}
	w.table.Store(core.Table())
	return w
}

// SetInterest implements upstream.
func (m *Peers) SetInterest(address string, consumers uint64) {
	m.routing.post(func(core *mesh.Mesh, _ time.Time) { core.Set(address, consumers) })
}

// AdvertiseEdge announces that an edge attached to this router at since, by the edge's clock. 0 withdraws the announcement.
func (m *Peers) AdvertiseEdge(edge string, since uint64) { m.SetInterest(edgePrefix+edge, since) }

// Spread says by what ways copies for some nodes go, and to whom there is none.
func (m *Peers) Spread(to []string) ([]mesh.Branch, []string) {
	return m.routing.table.Load().MulticastTree(to)
}

// Cost is that of the way to another node.
func (m *Peers) Cost(node string) int {
	_, cost, _ := m.routing.table.Load().Next(node)
	return int(cost)
}

// next names the neighbour by whom another node is reached.
func (w *routing) next(node string) (neighbour string, ok bool) {
	neighbour, _, ok = w.table.Load().Next(node)
	return neighbour, ok
}

// Sync does all that was posted before. A client's subscription is on its way to the neighbours before the client is told of it, and one that a neighbour tells
// of is known before what comes behind it: so whoever subscribes and then asks, at any node, gets the answer.
func (m *Peers) Sync() { m.routing.step(time.Now(), false) }

// post has something done soon, by run or settle. Calls are done in order.
func (w *routing) post(f func(*mesh.Mesh, time.Time)) {
	w.mu.Lock()
	w.events = append(w.events, f)
	w.mu.Unlock()
	select {
	case w.wake <- struct{}{}:
	default:
	}
}

// Defer has something done that has nothing to do with the protocol.
func (m *Peers) Defer(f func()) { m.routing.post(func(*mesh.Mesh, time.Time) { f() }) }

// up tells of a neighbour with whom this node can speak both ways, and returns what to call that.
func (w *routing) up(n *peer, cost uint32) mesh.Link {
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

func (w *routing) down(l mesh.Link) {
	w.post(func(m *mesh.Mesh, now time.Time) {
		delete(w.links, l)
		m.Down(l, now)
	})
}

func (w *routing) receive(l mesh.Link, all []*mesh.Message) {
	w.post(func(m *mesh.Mesh, now time.Time) {
		for _, x := range all {
			if x != nil {
				m.Receive(l, x, now)
			}
		}
	})
}

func (w *routing) run(ctx context.Context) {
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
		w.step(now, ticks)
	}
}

func (w *routing) step(now time.Time, ticks bool) {
	w.stepMu.Lock()
	defer w.stepMu.Unlock()
	w.mu.Lock()
	events := w.events
	w.events = nil
	w.mu.Unlock()
	for _, f := range events {
		f(w.core, now)
	}
	if ticks {
		for name, n := range w.peers.all() {
			if n.isAlive() {
				w.core.MarkAlive(name, now)
			}
		}
		w.core.Tick(now)
	}
	w.applyOutput()
	if ticks {
		w.peers.forgetUnknown(w.table.Load(), now)
	}
}

// applyOutput hands out what is to be said, and what is new.
func (w *routing) applyOutput() {
	out, news := w.core.Take()
	for _, x := range out {
		if n := w.links[x.Link]; n != nil {
			n.sendMesh(x.Link, x.Message)
		}
	}
	for _, who := range news.Conflicts {
		w.peers.local.Logger.Error("another node has this one's name: names must be unique in a network", "node", w.peers.local.Node, "heard-from", who)
	}
	for _, name := range news.Forgotten {
		w.peers.forget(name)
	}
	if news.Table {
		table := w.core.Table()
		w.table.Store(table)
		for _, name := range table.Reachable() {
			w.peers.findOrAdd(name).redial()
		}
		w.peers.fwd.Table.Reroute()
	}
	for _, x := range news.Interest {
		if edge, ok := strings.CutPrefix(x.Address, edgePrefix); ok {
			w.peers.fwd.Table.SetParent(edge, x.Router, x.Value)
			w.peers.fwd.Temporaries.EdgeAttached(edge)
			continue
		}
		if address, ok := strings.CutPrefix(x.Address, forward.DurablePrefix); ok {
			w.peers.fwd.Table.SetRemoteDurable(x.Router, address, x.Value > 0)
			continue
		}
		w.peers.fwd.Table.SetRemoteInterest(x.Router, x.Address, x.Value)
	}
}

// edgePrefix begins an address that a node wants if an edge of that name is below it: so all others know the way to temporary addresses that were made there.
const edgePrefix = "$edge/"
