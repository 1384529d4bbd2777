package rpc

import "github.com/posthouse/posthouse/waypoint/internal/pb"

// probeGroup addresses probes. It has no handler, so every node answers NotLeader at once.
const probeGroup = NodeGroup - 1

// Probe reports whether the data path to node has made progress since the previous call, and whether there is a route
// now. Progress is a response to a probe or traffic in an established session; neither lasts if one direction is stuck.
// Probe sends a request on the connection that carries the sessions, so that an idle path makes progress too.
func (h *Hub) Probe(node string) (progress, route bool) {
	h.mu.Lock()
	progress = h.probed[node]
	h.probed[node] = false
	h.mu.Unlock()
	packet, err := newPacket(header{dir: call, group: probeGroup}, &pb.Request{})
	return progress, err == nil && h.send(node, probeGroup, packet)
}

// recordProgressLocked records that m arrived from node.
func (h *Hub) recordProgressLocked(node string, m Message) {
	switch m.(type) {
	case *pb.Ping, *pb.SessionReset:
		// A peer sends these even if it receives nothing.
	default:
		if progress, probed := h.probed[node]; probed && !progress {
			h.probed[node] = true
		}
	}
}
