package rpc

import "github.com/posthouse/posthouse/waypoint/internal/pb"

// probeGroup is the group that probes are sent to. The group has no handler, so every node answers NotLeader at once.
const probeGroup = NodeGroup - 1

// Probe reports whether the connection that carries the sessions with node has made progress since the previous call, and whether
// a route to node exists. Progress is a response to a probe, or traffic in an established session. Both kinds of progress cease
// if either direction is stuck. Each call sends a probe request, so that an idle connection makes progress too.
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
