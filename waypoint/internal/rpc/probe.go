package rpc

import "github.com/posthouse/posthouse/waypoint/internal/pb"

// probeGroup is the group number that probes are sent to. No node has a handler for this number, so every node answers NotLeader
// at once. Any answer shows that the connection works.
const probeGroup = NodeGroup - 1

// Probe lets a periodic monitor detect that the connection to node is stuck. progress reports whether the connection has worked
// since the previous call: node has answered a probe, or has sent traffic in an established Session. Both cease if either
// direction is stuck. route reports whether the network has a route to node.
//
// Each call sends a new probe, so that an idle connection shows progress too.
func (h *Hub) Probe(node string) (progress, route bool) {
	h.mu.Lock()
	progress = h.probed[node]
	h.probed[node] = false
	h.mu.Unlock()
	packet, err := newPacket(header{dir: call, group: probeGroup}, &pb.Request{})
	return progress, err == nil && h.send(node, probeGroup, packet)
}

// recordProgressLocked records for Probe that m arrived from node.
func (h *Hub) recordProgressLocked(node string, m Message) {
	switch m.(type) {
	case *pb.Ping, *pb.SessionReset:
		// A peer sends these messages even if it receives nothing, so they do not prove that both directions work.
	default:
		if progress, probed := h.probed[node]; probed && !progress {
			h.probed[node] = true
		}
	}
}
