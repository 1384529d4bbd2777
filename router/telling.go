package router

import (
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/mesh"
)

// What this node tells another: the state of the moment, and bodies of the waypoints.

// begin takes the control link into use: all that this node wants and has is to be told.
func (n *node) begin(control *endpoint.Sender) {
	n.nodes.router.containers.all(func(containers []key) {
		n.mu.Lock()
		defer n.mu.Unlock()
		if n.over {
			return
		}
		n.control, n.told = control, false
		clear(n.unheld)
		clear(n.seeks)
		clear(n.takes)
		for _, c := range containers {
			n.unheld[c] = true
		}
	})
	n.nodes.router.temporaries.linksTo(n.peer.Name, func(names []string) {
		n.mu.Lock()
		defer n.mu.Unlock()
		clear(n.linked)
		for _, name := range names {
			n.linked[name] = true
		}
	})
}

// hold notes that a container is connected to this node, or no longer, and tells when it can.
func (n *node) hold(c key, begin bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.control == nil {
		return // all is told when there is one
	}
	n.unheld[c] = begin
	n.flushLocked(nil)
}

// link notes that there are links here to a temporary address of the other node, or none any more, and tells when it can.
func (n *node) link(name string, begin bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.control == nil {
		return // all is told when there is one
	}
	n.linked[name] = begin
	n.flushLocked(nil)
}

// end notes that a temporary address of this node has ended, to which the other one has links, and tells when it can. If the other is not there any
// more it says again when it is back what it has links to.
func (n *node) end(name string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.gone[name] = true
	n.flushLocked(nil)
}

// seek tells the other node what waits here for its clients.
func (n *node) seek(address string, s seek) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.control != nil {
		n.seeks[address] = s
		n.flushLocked(nil)
	}
}

// take tells the other node how many of its messages clients of this one take now. False: it can't be told.
func (n *node) take(address string, copies int) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.control == nil {
		return false
	}
	n.takes[address] = copies
	n.flushLocked(nil)
	return true
}

// mostGuides bounds what waits to be said about ways. A neighbour that has missed something is told with the next greeting.
const mostGuides = 1 << 10

// mostNamed is how many bytes of addresses there are of each kind in a message, about. In JSON they may be six times as many, and clients make them up.
const mostNamed = 256 << 10

// atATime is as much of that as is said in one message: few enough that the other node has time for copies in between.
func atATime(guides []*mesh.Message) []*mesh.Message {
	const mostMessages = 30
	size := 0
	for i, x := range guides {
		for j := range x.Interest {
			for address := range x.Interest[j].Set {
				size += len(address)
			}
		}
		if i == mostMessages || i > 0 && size > mostNamed {
			return guides[:i]
		}
	}
	return guides
}

// guide tells a neighbour of ways.
func (n *node) guide(l mesh.Link, x *mesh.Message) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.near != l || n.control == nil || len(n.guides) == mostGuides {
		return
	}
	n.guides = append(n.guides, x)
	n.flushLocked(nil)
}

// some are at most so many of them.
func some[K comparable, V any](all map[K]V, most int) map[K]V {
	part, size := make(map[K]V, min(len(all), most)), 0
	for k, v := range all {
		part[k] = v
		if name, ok := any(k).(string); ok {
			size += len(name)
		}
		if len(part) == most || size > mostNamed {
			break
		}
	}
	return part
}

// flushLocked sends the state of the moment, as far as there is credit: so what changes often is told once.
func (n *node) flushLocked(b *endpoint.Batch) {
	for n.control != nil && (!n.told || n.serves || n.moved || len(n.unheld) > 0 || len(n.linked) > 0 || len(n.gone) > 0 || len(n.seeks) > 0 || len(n.takes) > 0 || len(n.guides) > 0) {
		c := &control{Full: !n.told}
		if !n.told || n.serves {
			c.Serve = n.nodes.served()
		}
		if !n.told || n.moved {
			c.Entrance = n.nodes.entrance()
		}
		const most = 500 // of each in a message
		c.Hold = some(n.unheld, most)
		c.Linked, c.Gone = some(n.linked, most), some(n.gone, most)
		c.Seek, c.Take = some(n.seeks, most), some(n.takes, most)
		c.Ways = atATime(n.guides)
		if _, err := n.control.Send(&endpoint.Outgoing{Tail: encode(c), Settled: true}, b); !n.nodes.router.passed(n.control, err) {
			break
		}
		for id := range c.Hold {
			delete(n.unheld, id)
		}
		n.guides = n.guides[len(c.Ways):]
		for name := range c.Linked {
			delete(n.linked, name)
		}
		for name := range c.Gone {
			delete(n.gone, name)
		}
		for name := range c.Seek {
			delete(n.seeks, name)
		}
		for name := range c.Take {
			delete(n.takes, name)
		}
		n.told, n.serves, n.moved = true, false, false
	}
	n.bodies.flush(n.nodes.router, b)
}

// send hands a body to the other node's waypoint. way: it is of an edge, or for one (behind).
func (n *node) send(way, body []byte) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.bodies.send(n.nodes.router, way, body)
}
