package peering

import "github.com/posthouse/posthouse/router/internal/wire"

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
		if connected || outOfContact && (n.address() != "" || table.Reaches(name)) {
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

// ClientConnected counts a connection of a client container to this router, and tells the peers about its first one.
func (ps *Peers) ClientConnected(c wire.Digest) {
	ps.containersMu.Lock()
	defer ps.containersMu.Unlock()
	if ps.containers[c]++; ps.containers[c] == 1 {
		ps.broadcast(func(p *peer) { p.containerUpdates[c] = true })
	}
}

// ClientDisconnected undoes ClientConnected.
func (ps *Peers) ClientDisconnected(c wire.Digest) {
	ps.containersMu.Lock()
	defer ps.containersMu.Unlock()
	if ps.containers[c]--; ps.containers[c] == 0 {
		delete(ps.containers, c)
		ps.broadcast(func(p *peer) { p.containerUpdates[c] = false })
	}
}

// ContainerEpoch implements forward.Peers.
func (ps *Peers) ContainerEpoch() uint64 { return ps.containerEpoch.Load() }

// ContactEpoch implements forward.Peers.
func (ps *Peers) ContactEpoch() uint64 { return ps.contactEpoch.Load() }
