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

func (n *containers) enter(c wire.Digest) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.connections[c]++; n.connections[c] == 1 {
		n.changed(c, true)
	}
}

func (n *containers) leave(c wire.Digest) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.connections[c]--; n.connections[c] == 0 {
		delete(n.connections, c)
		n.changed(c, false)
	}
}

// all calls f with the connected containers. The set does not change until f returns.
func (n *containers) all(f func(all []wire.Digest)) {
	n.mu.Lock()
	defer n.mu.Unlock()
	f(slices.Collect(maps.Keys(n.connections)))
}

// missed: another node was not heard for a while, or is not heard any more, and can't tell which containers have come to it and gone. It is counted in silences
// by then, since the moment at which it was so.
func (m *Peers) contactChanged() {
	m.containerEpoch.Add(1)
	m.fwd.DiscardResumeState()
}

// MayHaveContainer tells whether another node has the container, or is not heard and may have it. That is so of those that clients know by themselves, the configuration's,
// and of those that there is a way to. Any other one may be gone for good, and clients that have come since then were not told of it (openProperties); whoever has come before
// is told by the silences.
func (m *Peers) MayHaveContainer(c wire.Digest) bool {
	table := m.routing.table.Load()
	for name, n := range m.all() {
		n.mu.Lock()
		_, held := n.containers[c]
		deaf := n.source == nil
		n.mu.Unlock()
		if held || deaf && (n.cfg.Address != "" || table.Reaches(name)) {
			return true
		}
	}
	return false
}

// HasContainer reports whether the container is known to be connected to another node.
func (m *Peers) HasContainer(c wire.Digest) bool {
	for _, n := range m.all() {
		n.mu.Lock()
		_, held := n.containers[c]
		n.mu.Unlock()
		if held {
			return true
		}
	}
	return false
}

// ClientConnected counts a connection of a client container to this router.
func (m *Peers) ClientConnected(container wire.Digest) { m.containers.enter(container) }

// ClientDisconnected undoes ClientConnected.
func (m *Peers) ClientDisconnected(container wire.Digest) { m.containers.leave(container) }

// ContainerEpoch implements peersHook.
func (m *Peers) ContainerEpoch() uint64 { return m.containerEpoch.Load() }

// ContactEpoch implements peersHook.
func (m *Peers) ContactEpoch() uint64 { return m.contactEpoch.Load() }
