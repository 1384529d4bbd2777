package router

import (
	"bytes"
	"context"
	"sync"

	"github.com/posthouse/posthouse/router/internal/syncutil"
)

// Network lets a waypoint (the part of a node that stores messages) exchange packets (opaque byte strings) with the waypoints of
// other nodes. It also finds the node that serves an address, such as the leader of a Raft group.
type Network struct{ r *Router }

// Network returns the router's Network. The Network may be used before Run, but sends nothing until Run is called.
func (r *Router) Network() Network { return Network{r} }

// Node returns the name of this node.
func (n Network) Node() string { return n.r.cfg.Node }

// Receive sets the function that is called for each incoming packet. f owns the packet and must not block.
// Receive must be called once, before Run.
func (n Network) Receive(f func(from string, packet []byte)) { n.r.inbox.receive = f }

// OnChange sets the function that is called when the result of Resolve, or the reachability of a node, may have changed. f must
// not block. OnChange must be called once, before Run.
func (n Network) OnChange(f func()) { n.r.inbox.onChange = f }

// Send queues a copy of packet for the waypoint of a node, which may be the local node. It returns false if there is no path to
// the node. Send never blocks, and never calls the Receive or OnChange function itself.
//
// group is the Raft group that the packet concerns, and each group has a separate link to the node. Group 0, the meta group, has
// priority, so that other traffic does not delay the leases that it grants to the routers. Use math.MaxUint32 for a packet that
// belongs to no group. Packets with the same node and group arrive in order, but may be lost when the path breaks.
func (n Network) Send(node string, group uint32, packet []byte) bool {
	switch {
	case node == n.Node():
		n.r.inbox.loopBack(bytes.Clone(packet))
		return true
	case n.r.uplink != nil:
		return n.r.uplink.SendPacket(node, packet)
	}
	return n.r.peers.SendPacket(n.Node(), node, group, packet)
}

// Direct reports whether packets reach the named interior router without passing through a third router.
func (n Network) Direct(node string) bool { return n.r.peers.Direct(node) }

// Advertise announces to all nodes that this node serves address in the given Raft term.
func (n Network) Advertise(address string, term uint64) { n.r.peers.Advertise(address, term) }

// Withdraw undoes Advertise.
func (n Network) Withdraw(address string) { n.r.peers.Advertise(address, 0) }

// Resolve returns the node that advertises address with the highest term.
func (n Network) Resolve(address string) (node string, ok bool) {
	if n.r.uplink != nil {
		return n.r.uplink.Resolve(address)
	}
	return n.r.peers.Resolve(address)
}

// inbox passes packets and change notifications to the local waypoint, if there is one.
type inbox struct {
	receive  func(from string, packet []byte)
	onChange func()

	wake   syncutil.Signal // signals that looped is not empty
	mu     sync.Mutex
	looped [][]byte // packets that the waypoint has sent to itself
}

func (in *inbox) deliver(from string, packet []byte) {
	if in.receive != nil {
		in.receive(from, packet)
	}
}

func (in *inbox) changed() {
	if in.onChange != nil {
		in.onChange()
	}
}

// loopBack queues a packet that the local waypoint has sent to itself. inbox.run delivers the packet later, because Network.Send
// must not call back into the waypoint.
func (in *inbox) loopBack(packet []byte) {
	in.mu.Lock()
	in.looped = append(in.looped, packet)
	in.mu.Unlock()
	in.wake.Notify()
}

// run delivers the packets that loopBack queues, with node as the sender, until ctx is done.
func (in *inbox) run(ctx context.Context, node string) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-in.wake:
		}
		in.mu.Lock()
		packets := in.looped
		in.looped = nil
		in.mu.Unlock()
		for _, packet := range packets {
			in.deliver(node, packet)
		}
	}
}
