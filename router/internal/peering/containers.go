package peering

import (
	"maps"
	"slices"
	"sync"

	"github.com/posthouse/posthouse/router/internal/wire"
)

// containers counts the client connections of each container at this node.
type containers struct {
	mu          sync.Mutex
	connections map[wire.Digest]int
	// changed is called under mu when a container opens its first connection or closes its last.
	changed func(c wire.Digest, connected bool)
}

func (cs *containers) enter(c wire.Digest) {
	cs.mu.Lock()
	defer cs.mu.Unlock()
	if cs.connections[c]++; cs.connections[c] == 1 {
		cs.changed(c, true)
	}
}

func (cs *containers) leave(c wire.Digest) {
	cs.mu.Lock()
	defer cs.mu.Unlock()
	if cs.connections[c]--; cs.connections[c] == 0 {
		delete(cs.connections, c)
		cs.changed(c, false)
	}
}

// all calls f with the connected containers. The set does not change until f returns.
func (cs *containers) all(f func(all []wire.Digest)) {
	cs.mu.Lock()
	defer cs.mu.Unlock()
	f(slices.Collect(maps.Keys(cs.connections)))
}

// contactChanged discards resume state after contact with a router was lost or established, because clients may have
// used that router unnoticed. The caller has already incremented contactEpoch.
func (ps *Peers) contactChanged() {
	ps.containerEpoch.Add(1)
	ps.fwd.DiscardResumeState()
}

// MayHaveContainer reports whether the container is connected to another router, or could be connected to one that is
// out of contact. Only configured and reachable routers count. Any other may be gone for good and is not in the
// failover list of newer clients; ContactEpoch covers the clients that connected earlier.
func (ps *Peers) MayHaveContainer(c wire.Digest) bool {
	table := ps.routing.table.Load()
	for name, n := range ps.all() {
		n.mu.Lock()
		_, connected := n.containers[c]
		outOfContact := n.source == nil
		n.mu.Unlock()
		if connected || outOfContact && (n.cfg.Address != "" || table.Reaches(name)) {
			return true
		}
	}
	return false
}

// HasContainer reports whether the container is known to be connected to another node.
func (ps *Peers) HasContainer(c wire.Digest) bool {
	for _, n := range ps.all() {
		n.mu.Lock()
		_, connected := n.containers[c]
		n.mu.Unlock()
		if connected {
			return true
		}
	}
	return false
}

// ClientConnected counts a connection of a client container to this router.
func (ps *Peers) ClientConnected(container wire.Digest) { ps.containers.enter(container) }

// ClientDisconnected undoes ClientConnected.
func (ps *Peers) ClientDisconnected(container wire.Digest) { ps.containers.leave(container) }

// ContainerEpoch implements forward.Peers.
func (ps *Peers) ContainerEpoch() uint64 { return ps.containerEpoch.Load() }

// ContactEpoch implements forward.Peers.
func (ps *Peers) ContactEpoch() uint64 { return ps.contactEpoch.Load() }
