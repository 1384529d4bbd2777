package router

import (
	"slices"
	"strings"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// Two nodes of one name, both alive: mostly copies of one machine. The one that was there first stays, and the other is told why nobody speaks with it.
//
// Two edges are harder to tell from one. Below one node only the one that was started last can stay, since all that leads to an edge goes by its name. Below
// two nodes both have their connections, but replies to temporary addresses, and questions to the edge, find only one of them. Nothing here can mend that, so it is said at all ends.

// propEdgeStart, in an edge's open, is Edge.Incarnation.
const propEdgeStart amqp.Symbol = "posthouse:edge-start"

// twinAfter is how long a node may have connections from two of its starts, and an edge be below two nodes. One that moves, or whose connection is lost without a word, is so for a few seconds.
const twinAfter = 15 * time.Second

// remedy ends what is said about it.
const remedy = "names must be unique in a network: give one of them another name (node), and start it again"

// hasTwinLocked tells whether there is an earlier connection from another start of a node, or from another node of its name.
func (n *node) hasTwinLocked(in *inbound) bool {
	return slices.ContainsFunc(n.callers, func(x *inbound) bool { return x.turn < in.turn && x.start != in.start })
}

// speaksAs tells whether who has answered as another node is the one that is heard as it, if any is.
func (n *node) speaksAs(start uint64) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return len(n.callers) == 0 || n.callers[0].start == start
}

func hasTwin(node string) *amqp.Error {
	return amqp.Errorf(amqp.ErrCondNotAllowed, "another node %q is connected: %s", node, remedy)
}

// refuseTwin ends a connection of the node that came later, and tells operators at both ends.
func (in *inbound) refuseTwin() {
	name := in.from.peer.Name
	err := hasTwin(name)
	if r := in.nodes.router; r.edges.refuses(err.Error(), time.Now()) {
		r.cfg.Logger.Error("two nodes have one name: "+remedy, "node", name, "later", in.conn.NetConn().RemoteAddr().String())
	}
	in.conn.Close(err)
}

// succeeded says that an edge is not let in, since a younger one has its name; nil: there is none.
func (e *edges) succeeded(name string, start uint64) *amqp.Error {
	h := e.named(name)
	if h == nil || h.start <= start {
		return nil
	}
	return h.succeeds()
}

// succeeds is what the edge is told that had the name before.
func (h *below) succeeds() *amqp.Error {
	return amqp.Errorf(amqp.ErrCondNotAllowed, "another edge %q, started later, is connected from %s: %s", h.name, h.conn.NetConn().RemoteAddr(), remedy)
}

// refuses tells whether a refusal is to be logged: once a minute, since whoever is refused comes again.
func (e *edges) refuses(text string, now time.Time) bool {
	e.mu.Lock()
	defer e.mu.Unlock()
	if text == e.refused && now.Sub(e.refusedAt) < time.Minute {
		return false
	}
	e.refused, e.refusedAt = text, now
	return true
}

// lookForTwins tells operators, and the edges below this node, of others with their names.
func (r *Router) lookForTwins(now time.Time) {
	edges := r.edges.list()
	if len(edges) == 0 {
		return
	}
	twins := r.table.twins()
	for _, h := range edges {
		nodes := twins[h.name]
		h.mu.Lock()
		switch {
		case nodes == nil:
			h.twinSince, h.twin = time.Time{}, ""
		case h.twinSince.IsZero():
			h.twinSince = now
		case h.twin == "" && now.Sub(h.twinSince) >= twinAfter:
			h.twin = strings.Join(slices.DeleteFunc(nodes, func(n string) bool { return n == r.cfg.Node }), ", ")
			h.flushLocked(nil)
			r.cfg.Logger.Error("two edges have one name: "+remedy, "edge", h.name, "other-below", h.twin)
		}
		h.mu.Unlock()
	}
}

// Twins are edges that are below several nodes, which should pass within seconds: else there are two of their name.
func (r *Router) Twins() map[string][]string { return r.table.twins() }
