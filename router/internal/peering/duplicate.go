package peering

import (
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Two live routers can have the same name, usually because a machine was cloned. The start time (wire.PropStart) tells the two
// apart. The router that connected first stays, and the other router is refused with an explanation. Package edgeserver handles
// duplicate edges.

// hasDuplicateLocked reports whether any older inbound connection has a different start time than the given connection. If so,
// either the peer has restarted, or two routers have the same name.
func (p *peer) hasDuplicateLocked(in *inbound) bool {
	return slices.ContainsFunc(p.inbounds, func(x *inbound) bool { return x.seq < in.seq && x.start != in.start })
}

// matchesInbound reports whether a new outbound connection leads to the same process as the oldest inbound connection. start is
// the start time that the peer sent on the outbound connection. The result is true if there is no inbound connection.
func (p *peer) matchesInbound(start uint64) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.inbounds) == 0 || p.inbounds[0].start == start
}

func errDuplicateName(node string) *amqp.Error {
	return amqp.Errorf(amqp.ErrCondNotAllowed, "another node named %q is already connected: %s", node, wire.DuplicateNameHint)
}

// refuseDuplicate closes the connection of the later of two routers with the same name. Both ends log the error.
func (in *inbound) refuseDuplicate() {
	name := in.from.name
	err := errDuplicateName(name)
	if in.peers.refusalLog.Allow(err.Error(), time.Minute) {
		in.peers.local.Logger.Error("two nodes have the same name: "+wire.DuplicateNameHint,
			"node", name, "later", in.conn.NetConn().RemoteAddr().String())
	}
	in.conn.Close(err)
}
