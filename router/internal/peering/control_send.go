package peering

import (
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/mesh"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// This file keeps a peer (another router) up to date with this router's state, such as the Raft groups that this router leads and
// the client IDs that its connections hold. The type control lists all the parts. The state travels on an AMQP link called the
// control link, which first carries the full state, and then only changes.
//
// A change waits in a map or a dirty flag of the peer until the link has credit. A newer value overwrites a waiting value: if a
// client ID is claimed and then released before the next flush, only the release is sent.

// resetControl switches to a new control link. The peer may know nothing about this router, so the full state is queued. That
// includes this router's client IDs, and the temporary addresses that belong to the peer or its edge routers and have links
// attached at this router.
func (p *peer) resetControl(control *endpoint.Sender) {
	p.mu.Lock()
	if !p.removed {
		// Discard the previous link's unsent updates. The client IDs are queued again below, and anycast addresses repeat their
		// credit requests.
		p.control = control
		p.controlPaused = false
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

// update runs a callback that queues a change for the peer, and then flushes. The callback runs with mu held.
//
// If p is nil or has no control link, update does nothing and returns false. The next link starts with the full state anyway.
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

func (ps *Peers) broadcast(change func(*peer)) {
	for _, p := range ps.all() {
		p.update(func() { change(p) })
	}
}

// sendDeleted tells the peer that a temporary address is gone, so that the peer detaches its links to the address. The notice may
// be lost in a disconnect. The peer then reports those links again after reconnecting, and gets a new notice.
func (p *peer) sendDeleted(name string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.deletedUpdates[name] = true
	p.flushLocked(nil)
}

// maxMeshMessages limits the routing messages that wait for one neighbor. Dropping the excess is safe, because the neighbor's
// next mesh.Hello shows which updates must be resent.
const maxMeshMessages = 1 << 10

// meshBatch returns the oldest routing messages that fit in one control message. Batches are small, so that the peer can process
// direct messages in between.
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

// sendMesh queues a routing message for a neighbor, even if the neighbor is being redialed.
func (p *peer) sendMesh(l mesh.Link, x *mesh.Message) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.meshLink != l || len(p.meshMessages) == maxMeshMessages {
		return
	}
	p.meshMessages = append(p.meshMessages, x)
	p.flushLocked(nil)
}

// flushLocked sends the pending updates and packets while the links have credit.
func (p *peer) flushLocked(b *endpoint.Batch) {
	for p.control != nil && !p.controlPaused && p.hasUpdatesLocked() {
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
		// Limit the message's size by taking only a chunk of each map. Later iterations send the rest.
		c.ClientIDs = wire.Chunk(p.clientIDUpdates)
		c.Probes = wire.Chunk(p.probeUpdates)
		c.Linked = wire.Chunk(p.linkedUpdates)
		c.Deleted = wire.Chunk(p.deletedUpdates)
		c.CreditRequests = wire.Chunk(p.creditRequests)
		c.CreditGrants = wire.Chunk(p.creditGrants)
		c.Mesh = meshBatch(p.meshMessages)
		_, err := p.control.Send(&endpoint.Outgoing{Tail: wire.EncodeControl(c), Settled: true}, b)
		// A message that is too large for the peer can never be sent, so it is dropped instead of retried.
		if !p.peers.local.SentOrDropped(p.control, err) {
			// The updates are still queued, so the next flush retries.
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

// hasUpdatesLocked reports whether a control message must be sent. A changed member list is always a new pointer.
func (p *peer) hasUpdatesLocked() bool {
	return !p.sentFull || p.servesDirty || p.addressesDirty || len(p.linkedUpdates) > 0 ||
		len(p.deletedUpdates) > 0 || len(p.creditRequests) > 0 || len(p.creditGrants) > 0 || len(p.meshMessages) > 0 ||
		len(p.clientIDUpdates) > 0 || len(p.probeUpdates) > 0 || p.resetClientIDs ||
		p.sentMembers != p.peers.local.Guard.Members()
}

// sendPacket queues a waypoint packet. It returns false if there is no link or the queue is full.
func (p *peer) sendPacket(group uint32, header, packet []byte) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.packets.Send(p.peers.local, group, header, packet)
}
