package peering

import (
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/anycast"
	"github.com/posthouse/posthouse/router/internal/mesh"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// What this node tells another: the state of the moment, and bodies of the waypoints.

// resetControl takes the control link into use: all that this node wants and has is to be told.
func (n *peer) resetControl(control *endpoint.Sender) {
	n.peers.containers.all(func(containers []wire.Digest) {
		n.mu.Lock()
		defer n.mu.Unlock()
		if n.removed {
			return
		}
		n.control, n.sentFull = control, false
		clear(n.containerUpdates)
		clear(n.creditRequests)
		clear(n.creditGrants)
		for _, c := range containers {
			n.containerUpdates[c] = true
		}
	})
	n.peers.fwd.Temporaries.WithLinksTo(n.cfg.Name, func(names []string) {
		n.mu.Lock()
		defer n.mu.Unlock()
		clear(n.linkedUpdates)
		for _, name := range names {
			n.linkedUpdates[name] = true
		}
	})
}

// sendContainer notes that a container is connected to this node, or no longer, and tells when it can.
func (n *peer) sendContainer(c wire.Digest, begin bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.control == nil {
		return // all is told when there is one
	}
	n.containerUpdates[c] = begin
	n.flushLocked(nil)
}

// sendLinked notes that there are links here to a temporary address of the other node, or none any more, and tells when it can.
func (n *peer) sendLinked(name string, begin bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.control == nil {
		return // all is told when there is one
	}
	n.linkedUpdates[name] = begin
	n.flushLocked(nil)
}

// sendDeleted notes that a temporary address of this node has ended, to which the other one has links, and tells when it can. If the other is not there any
// more it says again when it is back what it has links to.
func (n *peer) sendDeleted(name string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.deletedUpdates[name] = true
	n.flushLocked(nil)
}

// sendCreditRequest tells the other node what waits here for its clients.
func (n *peer) sendCreditRequest(address string, s anycast.CreditRequest) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.control != nil {
		n.creditRequests[address] = s
		n.flushLocked(nil)
	}
}

// sendCreditGrant tells the other node how many of its messages clients of this one take now. False: it can't be told.
func (n *peer) sendCreditGrant(address string, copies int) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.control == nil {
		return false
	}
	n.creditGrants[address] = copies
	n.flushLocked(nil)
	return true
}

// maxMeshMessages bounds what waits to be said about ways. A neighbour that has missed something is told with the next greeting.
const maxMeshMessages = 1 << 10

// meshBatch is as much of that as is said in one message: few enough that the other node has time for copies in between.
func meshBatch(guides []*mesh.Message) []*mesh.Message {
	const mostMessages = 30
	size := 0
	for i, x := range guides {
		for j := range x.Interest {
			for address := range x.Interest[j].Set {
				size += len(address)
			}
		}
		if i == mostMessages || i > 0 && size > wire.MaxNameBytes {
			return guides[:i]
		}
	}
	return guides
}

// sendMesh tells a neighbour of ways.
func (n *peer) sendMesh(l mesh.Link, x *mesh.Message) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.meshLink != l || n.control == nil || len(n.meshMessages) == maxMeshMessages {
		return
	}
	n.meshMessages = append(n.meshMessages, x)
	n.flushLocked(nil)
}

// flushLocked sends the state of the moment, as far as there is credit: so what changes often is told once.
func (n *peer) flushLocked(b *endpoint.Batch) {
	for n.control != nil && (!n.sentFull || n.servesDirty || n.addressesDirty || len(n.containerUpdates) > 0 || len(n.linkedUpdates) > 0 || len(n.deletedUpdates) > 0 || len(n.creditRequests) > 0 || len(n.creditGrants) > 0 || len(n.meshMessages) > 0) {
		c := &control{Full: !n.sentFull}
		if !n.sentFull || n.servesDirty {
			c.Serve = n.peers.served()
		}
		if !n.sentFull || n.addressesDirty {
			c.ClientAddresses = n.peers.clientAddresses()
		}
		const most = 500 // of each in a message
		c.Containers = wire.Chunk(n.containerUpdates, most)
		c.Linked, c.Deleted = wire.Chunk(n.linkedUpdates, most), wire.Chunk(n.deletedUpdates, most)
		c.CreditRequests, c.CreditGrants = wire.Chunk(n.creditRequests, most), wire.Chunk(n.creditGrants, most)
		c.Mesh = meshBatch(n.meshMessages)
		if _, err := n.control.Send(&endpoint.Outgoing{Tail: wire.EncodeControl(c), Settled: true}, b); !n.peers.local.SentOrDropped(n.control, err) {
			break
		}
		for id := range c.Containers {
			delete(n.containerUpdates, id)
		}
		n.meshMessages = n.meshMessages[len(c.Mesh):]
		for name := range c.Linked {
			delete(n.linkedUpdates, name)
		}
		for name := range c.Deleted {
			delete(n.deletedUpdates, name)
		}
		for name := range c.CreditRequests {
			delete(n.creditRequests, name)
		}
		for name := range c.CreditGrants {
			delete(n.creditGrants, name)
		}
		n.sentFull, n.servesDirty, n.addressesDirty = true, false, false
	}
	n.packets.Flush(n.peers.local, b)
}

// sendPacket hands a body to the other node's waypoint. way: it is of an edge, or for one (behind).
func (n *peer) sendPacket(way, body []byte) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.packets.Send(n.peers.local, way, body)
}
