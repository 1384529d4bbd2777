package peering

import (
	"context"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/internal/mesh"
	"github.com/posthouse/posthouse/router/internal/syncutil"
	"github.com/posthouse/posthouse/storage/tick"
)

// routing runs the link-state protocol of package mesh, and applies the results to the peers and the address table. The protocol
// spreads the topology and each router's interest, which is the addresses that the router consumes or serves.
//
// mesh.Mesh is not safe for concurrent use, so calls to it are queued as events. Events may be posted from any goroutine, with
// any lock held. The events are processed in order by routing.run, or earlier by a caller of Peers.Sync.
type routing struct {
	peers *Peers
	table atomic.Pointer[mesh.Table]

	mu     sync.Mutex
	last   mesh.Link
	events []func(*mesh.Mesh, time.Time)
	wake   syncutil.Signal

	stepMu sync.Mutex // held while events are processed; taken with no other lock held

	// Guarded by stepMu.
	core  *mesh.Mesh
	links map[mesh.Link]*peer
}

func newRouting(m *Peers) *routing {
	now := time.Now()
	core, err := mesh.New(mesh.Config{Router: m.local.Node, Incarnation: uint64(now.UnixMicro())}, now)
	if err != nil {
		panic(err) // unreachable: the router has validated its name
	}
	w := &routing{peers: m, core: core, links: map[mesh.Link]*peer{}, wake: syncutil.NewSignal()}
	w.table.Store(core.Table())
	return w
}

// SetInterest implements forward.Upstream.
func (ps *Peers) SetInterest(address string, consumers uint64) {
	ps.routing.post(func(core *mesh.Mesh, _ time.Time) { core.Set(address, consumers) })
}

// AdvertiseEdge announces that an edge is attached to this router. since is the attach time in Unix microseconds, by the edge's
// clock, or 0 to withdraw the announcement.
func (ps *Peers) AdvertiseEdge(edge string, since uint64) { ps.SetInterest(edgePrefix+edge, since) }

// Topology implements multicast.Network.
func (ps *Peers) Topology() *mesh.Table { return ps.routing.table.Load() }

// next returns the first hop to a router.
func (r *routing) next(node string) (neighbor string, ok bool) {
	neighbor, _, ok = r.table.Load().Next(node)
	return neighbor, ok
}

// Sync processes all posted events. The caller must hold no lock.
//
// Sync keeps a reply from being lost. If a client subscribes to a reply address and then sends a request, the responder's router
// must learn of the subscription before the request arrives. So the client's router calls Sync, which sends the routing update,
// before it answers the attach. A router that receives the update calls Sync before it handles later messages.
func (ps *Peers) Sync() { ps.routing.step(time.Now(), false) }

// post queues an event.
func (r *routing) post(f func(*mesh.Mesh, time.Time)) {
	r.mu.Lock()
	r.events = append(r.events, f)
	r.mu.Unlock()
	r.wake.Notify()
}

// Defer implements multicast.Network.
func (ps *Peers) Defer(f func()) { ps.routing.post(func(*mesh.Mesh, time.Time) { f() }) }

// up reports a new neighbor to the protocol, and returns the ID of the link to the neighbor.
func (r *routing) up(n *peer, cost uint32) mesh.Link {
	r.mu.Lock()
	r.last++
	l := r.last
	r.mu.Unlock()
	r.post(func(m *mesh.Mesh, now time.Time) {
		r.links[l] = n
		m.Up(l, cost, now)
	})
	return l
}

func (r *routing) setCost(l mesh.Link, cost uint32) {
	r.post(func(m *mesh.Mesh, _ time.Time) { m.SetCost(l, cost) })
}

func (r *routing) resync(l mesh.Link) {
	r.post(func(m *mesh.Mesh, now time.Time) { m.Resync(l, now) })
}

func (r *routing) down(l mesh.Link) {
	r.post(func(m *mesh.Mesh, now time.Time) {
		delete(r.links, l)
		m.Down(l, now)
	})
}

func (r *routing) receive(l mesh.Link, all []*mesh.Message) {
	r.post(func(m *mesh.Mesh, now time.Time) {
		for _, x := range all {
			if x != nil {
				m.Receive(l, x, now)
			}
		}
	})
}

func (r *routing) run(ctx context.Context) {
	timer := time.NewTimer(tick.Until(time.Second))
	defer timer.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case now := <-timer.C:
			r.step(now, true)
			timer.Reset(tick.Until(time.Second))
		case <-r.wake:
			r.step(time.Now(), false)
		}
	}
}

// step processes the posted events and, if isTick is set, the protocol's timers.
func (r *routing) step(now time.Time, isTick bool) {
	r.stepMu.Lock()
	defer r.stepMu.Unlock()
	r.mu.Lock()
	events := r.events
	r.events = nil
	r.mu.Unlock()
	for _, f := range events {
		f(r.core, now)
	}
	if isTick {
		// A connection proves that a router is alive, even if the protocol considers the router unreachable.
		for name, n := range r.peers.all() {
			isAlive := n.isAlive()
			if isAlive {
				r.core.MarkAlive(name, now)
			}
			if isAlive || r.table.Load().Reaches(name) {
				n.aliveAfter.Store(int64(now.Sub(n.addedAt)))
			}
		}
		r.core.Tick(now)
	}
	r.applyOutput()
	if isTick {
		r.peers.forgetUnknown(r.table.Load(), now)
	}
}

// applyOutput sends the protocol's messages, and applies the changes of topology and interest.
func (r *routing) applyOutput() {
	out, changes := r.core.Take()
	for _, x := range out {
		// The link may have gone down since the protocol queued the message.
		if n := r.links[x.Link]; n != nil {
			n.sendMesh(x.Link, x.Message)
		}
	}
	for _, reporter := range changes.Conflicts {
		r.peers.local.Logger.Error("another node has this node's name: names must be unique in a network",
			"node", r.peers.local.Node, "heard-from", reporter)
	}
	for _, name := range changes.Forgotten {
		r.peers.forget(name)
	}
	if changes.Table {
		table := r.core.Table()
		r.table.Store(table)
		// Dial every reachable router at once. Each needs a connection, and the new topology may have a path to a router whose
		// last dial failed.
		for _, name := range table.Reachable() {
			r.peers.findOrAdd(name).redial()
		}
		r.peers.fwd.Table.Reroute()
	}
	for _, x := range changes.Interest {
		if edge, ok := strings.CutPrefix(x.Address, edgePrefix); ok {
			// The edge may have moved to another interior router, its parent. Report this router's links to the edge's temporary
			// addresses again, because a new parent does not know of them.
			r.peers.fwd.Table.SetParent(edge, x.Router, x.Value)
			r.peers.fwd.Temporaries.EdgeAttached(edge)
			continue
		}
		r.peers.fwd.Table.SetRemoteInterest(x.Router, x.Address, x.Value)
	}
}

// edgePrefix, followed by an edge's name, is a pseudo-address. An interior router announces interest in that address to say that
// the edge is attached there. The value is the attach time. Other routers use the announcement to route to the edge's temporary
// addresses.
const edgePrefix = "$edge/"
