package peering

// address returns the host:port of a member, or "" for a discovered router, which is a router that is not listed as a member.
func (p *peer) address() string { return *p.addr.Load() }

// SetPeers replaces Config.Peers. It connects to new members, and reconnects to members whose address has changed. A router that
// is no longer listed is treated as a discovered router, and is forgotten once disconnected.
func (ps *Peers) SetPeers(members []Peer) {
	ps.membersMu.Lock()
	defer ps.membersMu.Unlock()
	addresses := map[string]string{}
	for _, m := range members {
		addresses[m.Name] = m.Address
		ps.add(m)
	}
	for name, p := range ps.all() {
		address := addresses[name]
		switch old := *p.addr.Swap(&address); {
		case old == address:
		case address == "":
			// The peer is no longer a member, but stays as a discovered router while connected.
			ps.forgetLocked(name)
		case old == "":
			// A discovered router has become a member. The existing connections stay, but a direct dial has become possible.
			p.redial()
		default:
			// The member has moved, so the existing connections may lead to the member's former machine.
			p.disconnect()
			p.redial()
		}
	}
}

// disconnect aborts the connections with the router, in both directions.
func (p *peer) disconnect() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, out := range []*outbound{p.out, p.next} {
		if out != nil {
			go out.conn.Abort() // closing a stream of a tunnel can block
		}
	}
	for _, in := range p.inbounds {
		go in.conn.Abort()
	}
}

// applyTrust disconnects the peer if it has gained or lost trust. Only a trusted peer may advertise Raft leaderships and client
// addresses. The disconnect makes this router forget a former member's advertisements, and makes a new member repeat those that
// were ignored.
func (p *peer) applyTrust() {
	trusted := p.peers.local.Guard.Trusts(p.name)
	if p.trusted.Swap(trusted) != trusted {
		p.disconnect()
	}
}
