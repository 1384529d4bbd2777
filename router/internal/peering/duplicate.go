package peering

import (
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Two nodes of one name, both alive: mostly copies of one machine. The one that was there first stays, and the other is told why nobody speaks with it.
//
// Two edges are harder to tell from one. Below one node only the one that was started last can stay, since all that leads to an edge goes by its name. Below
// two nodes both have their connections, but replies to temporary addresses, and questions to the edge, find only one of them. Nothing here can mend that, so it is said at all ends.

// hasDuplicateLocked tells whether there is an earlier connection from another start of a node, or from another node of its name.
func (n *peer) hasDuplicateLocked(in *inbound) bool {
	return slices.ContainsFunc(n.inbounds, func(x *inbound) bool { return x.seq < in.seq && x.start != in.start })
}

// matchesInbound tells whether who has answered as another node is the one that is heard as it, if any is.
func (n *peer) matchesInbound(start uint64) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return len(n.inbounds) == 0 || n.inbounds[0].start == start
}

func errDuplicateName(node string) *amqp.Error {
	return amqp.Errorf(amqp.ErrCondNotAllowed, "another node %q is connected: %s", node, wire.DuplicateNameHint)
}

// refuseDuplicate ends a connection of the node that came later, and tells operators at both ends.
func (in *inbound) refuseDuplicate() {
	name := in.from.cfg.Name
	err := errDuplicateName(name)
	if in.peers.duplicateLog.Allow(err.Error(), time.Now()) {
		in.peers.local.Logger.Error("two nodes have one name: "+wire.DuplicateNameHint, "node", name, "later", in.conn.NetConn().RemoteAddr().String())
	}
	in.conn.Close(err)
}
