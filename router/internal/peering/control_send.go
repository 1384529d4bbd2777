package peering

import (
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/mesh"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Control state is sent as deltas. Each change is recorded in one of the peer's update maps, and flushLocked sends the maps as
// credit allows. A value that changes twice between flushes is therefore sent only once. A new control link starts with the full
// state.

// resetControl switches to a new control link, and queues the full state.
func (p *peer) resetControl(control *endpoint.Sender) {
	p.mu.Lock()
	if !p.removed {
		// Drop the updates that were queued for the previous link. Nothing is lost: ClientIDs.resend, below, queues the client
		// IDs again, and credit requests are repeated anyway.
		p.control = control
		p.sentFull = false
		clear(p.clientIDUpdates)
		clear(p.probeUpdates)
		clear(p.creditRequests)
		clear(p.creditGrants)
	}
	p.mu.Unlock()
	p.peers.ClientIDs.resend(p)
	p.peers.fwd.Temporaries.WithLinksTo(p.name, func(names []string) {
		p.mu.Lock()
		defer p.mu.Unlock()
		clear(p.linkedUpdates)
		for _, name := range names {
			p.linkedUpdates[name] = true
		}
	})
}

// update calls change with mu held, and then sends the pending updates. It returns false without calling change if p is nil or
// has no control link. In the second case, resetControl queues the full state when the next link is ready.
func (p *peer) update(change func()) bool {
	if p == nil {
		return false
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.control == nil {
		return false
	}
	change()
	p.flushLocked(nil)
	return true
}

// broadcast calls update for each peer.
func (ps *Peers) broadcast(change func(*peer)) {
	for _, p := range ps.all() {
		p.update(func() { change(p) })
	}
}

// sendDeleted tells the peer that a temporary address to which the peer has links was deleted. Losing the notification in a
// disconnect is harmless, because the peer reports its links again after reconnecting.
func (p *peer) sendDeleted(name string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.deletedUpdates[name] = true
	p.flushLocked(nil)
}

// maxMeshMessages limits the queued routing messages. Further messages are dropped. That is safe, because the neighbor's next
// mesh.Hello shows which updates the neighbor lacks, and those are sent again.
const maxMeshMessages = 1 << 10

// meshBatch returns the prefix of messages to put in one control message. The batch is small, so that the receiver has time to
// process direct messages between batches.
func meshBatch(messages []*mesh.Message) []*mesh.Message {
	const maxMessages = 30
	size := 0
	for i, x := range messages {
		for j := range x.Interest {
			for address := range x.Interest[j].Set {
				size += len(address)
			}
		}
		// Always include the first message, because an oversized message would otherwise never be sent.
		if i == maxMessages || (i > 0 && size > wire.MaxNameBytes) {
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
		c := &control{Full: !p.sentFull, ResetClientIDs: p.resetClientIDs}
		if !p.sentFull || p.servesDirty {
			c.Serve = p.peers.served()
		}
		if !p.sentFull || p.addressesDirty {
			c.ClientAddresses = p.peers.clientAddresses()
		}
		members := p.peers.local.Guard.Members()
		// Version 0 means that this router has no member list yet.
		if members.Version > 0 && (!p.sentFull || members != p.sentMembers) {
			c.Members = members
		}
		// A message takes only a bounded part of each map, and the loop sends the rest.
		c.ClientIDs = wire.Chunk(p.clientIDUpdates)
		c.Probes = wire.Chunk(p.probeUpdates)
		c.Linked = wire.Chunk(p.linkedUpdates)
		c.Deleted = wire.Chunk(p.deletedUpdates)
		c.CreditRequests = wire.Chunk(p.creditRequests)
		c.CreditGrants = wire.Chunk(p.creditGrants)
		c.Mesh = meshBatch(p.meshMessages)
		_, err := p.control.Send(&endpoint.Outgoing{Tail: wire.EncodeControl(c), Settled: true}, b)
		// A message that exceeds the other router's size limit is logged and counts as sent.
		if !p.peers.local.SentOrDropped(p.control, err) {
			// The send failed. The updates are still in their maps, so the next flush retries.
			break
		}
		wire.DeleteChunk(p.clientIDUpdates, c.ClientIDs)
		wire.DeleteChunk(p.probeUpdates, c.Probes)
		p.meshMessages = p.meshMessages[len(c.Mesh):]
		wire.DeleteChunk(p.linkedUpdates, c.Linked)
		wire.DeleteChunk(p.deletedUpdates, c.Deleted)
		wire.DeleteChunk(p.creditRequests, c.CreditRequests)
		wire.DeleteChunk(p.creditGrants, c.CreditGrants)
		p.sentMembers = members
		p.sentFull = true
		p.servesDirty = false
		p.addressesDirty = false
		p.resetClientIDs = false
	}
	p.packets.Flush(p.peers.local, b)
}

// hasUpdatesLocked reports whether a control message must be sent. Member lists are immutable, so comparing pointers detects a
// change.
func (p *peer) hasUpdatesLocked() bool {
	return !p.sentFull || p.servesDirty || p.addressesDirty || len(p.linkedUpdates) > 0 ||
		len(p.deletedUpdates) > 0 || len(p.creditRequests) > 0 || len(p.creditGrants) > 0 || len(p.meshMessages) > 0 ||
		len(p.clientIDUpdates) > 0 || len(p.probeUpdates) > 0 || p.resetClientIDs ||
		p.sentMembers != p.peers.local.Guard.Members()
}

// sendPacket queues a waypoint packet. header is nil or a wire.PacketHeader.
func (p *peer) sendPacket(group uint32, header, packet []byte) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.packets.Send(p.peers.local, group, header, packet)
}
