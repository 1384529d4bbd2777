package peering

import (
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/anycast"
	"github.com/posthouse/posthouse/router/internal/mesh"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Control state is sent as differences. Each change is recorded in one of the peer's update maps, and flushLocked sends
// those as credit allows, so a value that changes twice in between is sent once. A new control link starts with the
// full state.

// resetControl starts to use a control link, and queues the full state for it.
func (p *peer) resetControl(control *endpoint.Sender) {
	p.peers.containers.all(func(containers []wire.Digest) {
		p.mu.Lock()
		defer p.mu.Unlock()
		if p.removed {
			return
		}
		p.control, p.sentFull = control, false
		clear(p.containerUpdates)
		clear(p.creditRequests)
		clear(p.creditGrants)
		for _, c := range containers {
			p.containerUpdates[c] = true
		}
	})
	p.peers.fwd.Temporaries.WithLinksTo(p.cfg.Name, func(names []string) {
		p.mu.Lock()
		defer p.mu.Unlock()
		clear(p.linkedUpdates)
		for _, name := range names {
			p.linkedUpdates[name] = true
		}
	})
}

// sendContainer sends whether a client container is connected to this router.
func (p *peer) sendContainer(c wire.Digest, connected bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.control == nil {
		return // resetControl will send the full state
	}
	p.containerUpdates[c] = connected
	p.flushLocked(nil)
}

// sendLinked sends whether this router has links to a temporary address of the peer.
func (p *peer) sendLinked(name string, linked bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.control == nil {
		return // resetControl will send the full state
	}
	p.linkedUpdates[name] = linked
	p.flushLocked(nil)
}

// sendDeleted sends that a temporary address to which the peer has links is gone. If the peer disconnects first, it
// reports its links again when it returns.
func (p *peer) sendDeleted(name string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.deletedUpdates[name] = true
	p.flushLocked(nil)
}

// sendCreditRequest sends an anycast credit request, if the peer is connected.
func (p *peer) sendCreditRequest(address string, s anycast.CreditRequest) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.control != nil {
		p.creditRequests[address] = s
		p.flushLocked(nil)
	}
}

// sendCreditGrant sends an anycast credit grant. It returns false if the peer is not connected.
func (p *peer) sendCreditGrant(address string, copies int) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.control == nil {
		return false
	}
	p.creditGrants[address] = copies
	p.flushLocked(nil)
	return true
}

// maxMeshMessages bounds the queued routing messages. A neighbor that misses some catches up after its next hello.
const maxMeshMessages = 1 << 10

// meshBatch returns the routing messages for one control message: few enough that the receiver has time for direct
// messages in between.
func meshBatch(messages []*mesh.Message) []*mesh.Message {
	const maxMessages = 30
	size := 0
	for i, x := range messages {
		for j := range x.Interest {
			for address := range x.Interest[j].Set {
				size += len(address)
			}
		}
		if i == maxMessages || i > 0 && size > wire.MaxNameBytes {
			return messages[:i]
		}
	}
	return messages
}

// sendMesh queues a routing message for a neighbor.
func (p *peer) sendMesh(l mesh.Link, x *mesh.Message) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.meshLink != l || p.control == nil || len(p.meshMessages) == maxMeshMessages {
		return
	}
	p.meshMessages = append(p.meshMessages, x)
	p.flushLocked(nil)
}

// flushLocked sends the pending updates and packets while the links have credit.
func (p *peer) flushLocked(b *endpoint.Batch) {
	for p.control != nil && p.hasUpdatesLocked() {
		c := &control{Full: !p.sentFull}
		if !p.sentFull || p.servesDirty {
			c.Serve = p.peers.served()
		}
		if !p.sentFull || p.addressesDirty {
			c.ClientAddresses = p.peers.clientAddresses()
		}
		const limit = 500 // entries of each map per message
		c.Containers = wire.Chunk(p.containerUpdates, limit)
		c.Linked, c.Deleted = wire.Chunk(p.linkedUpdates, limit), wire.Chunk(p.deletedUpdates, limit)
		c.CreditRequests, c.CreditGrants = wire.Chunk(p.creditRequests, limit), wire.Chunk(p.creditGrants, limit)
		c.Mesh = meshBatch(p.meshMessages)
		if _, err := p.control.Send(&endpoint.Outgoing{Tail: wire.EncodeControl(c), Settled: true},
			b); !p.peers.local.SentOrDropped(p.control, err) {
			break
		}
		wire.DeleteChunk(p.containerUpdates, c.Containers)
		p.meshMessages = p.meshMessages[len(c.Mesh):]
		wire.DeleteChunk(p.linkedUpdates, c.Linked)
		wire.DeleteChunk(p.deletedUpdates, c.Deleted)
		wire.DeleteChunk(p.creditRequests, c.CreditRequests)
		wire.DeleteChunk(p.creditGrants, c.CreditGrants)
		p.sentFull, p.servesDirty, p.addressesDirty = true, false, false
	}
	p.packets.Flush(p.peers.local, b)
}

func (p *peer) hasUpdatesLocked() bool {
	return !p.sentFull || p.servesDirty || p.addressesDirty || len(p.containerUpdates) > 0 || len(p.linkedUpdates) > 0 ||
		len(p.deletedUpdates) > 0 || len(p.creditRequests) > 0 || len(p.creditGrants) > 0 || len(p.meshMessages) > 0
}

// sendPacket queues a waypoint packet. header is nil or a wire.PacketHeader.
func (p *peer) sendPacket(header, packet []byte) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.packets.Send(p.peers.local, header, packet)
}
