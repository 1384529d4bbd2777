package peering

// address returns the host:port of a member, or "" for a router that was discovered.
func (p *peer) address() string { return *p.addr.Load() }

// SetPeers replaces Config.Peers. It connects to new members, and reconnects to those whose address has changed. A router
// that is no longer listed counts as discovered, and is forgotten once it has gone.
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
			// It is no longer a member. While it is connected, it stays as a discovered router.
			ps.forgetLocked(name)
		case old == "":
			// A discovered router has become a member. Its connections stay, but it can now be dialed directly.
			p.redial()
		default:
			// The member has moved, so its connections may lead to a machine that it has left.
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
			go out.conn.Abort() // closing a TLS connection can block
		}
	}
	for _, in := range p.inbounds {
		go in.conn.Abort()
	}
}

// applyTrust disconnects a router that has gained or lost the trust of a member. That drops the leaderships and client
// addresses of a former member, and makes a new one send them again.
func (p *peer) applyTrust() {
	trusted := p.peers.local.Guard.Trusts(p.name)
	if p.trusted.Swap(trusted) != trusted {
		p.disconnect()
	}
}
