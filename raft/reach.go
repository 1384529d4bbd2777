package raft

import (
	"slices"
	"time"

	"github.com/posthouse/posthouse/raft/internal/peerset"
	"github.com/posthouse/posthouse/raft/internal/transport"
	"github.com/posthouse/posthouse/storage"
)

// Nodes detect a stalled leader from the statuses that they exchange on control streams (see stall.go). But a network fault can
// block a control stream and still let Raft's heartbeats through. With a wrong MTU, for example, a heartbeat fits in a small
// packet, but a status does not. The leader then stays in office, receives no publishes, and learns of no stall.
//
// So each follower adds its reach to its heartbeat responses: a few bytes that count the lost members, which are those from which
// the follower gets no status (see transport.Reach). A leader hands over if a member answers heartbeats but has sent no status
// for StallTimeout (5 s), and a follower reaches more members than the leader does. With leader a and followers b and c:
//
//	no large packets       members lost by a, b, c   result
//	to or from a           2, 1, 1                   b or c leads
//	between a and b        1, 1, 0                   c leads
//	to or from b           1, 2, 1                   a stays
//	anywhere               2, 2, 2                   a stays
//
// Stepping down without asking the followers would be simpler, but would cause useless elections: in the table's last row, and
// whenever all nodes are too busy to exchange status.

// isLost reports whether a member has not answered a status request for StallTimeout.
func isLost(p peerset.State) bool { return time.Since(p.Received) >= StallTimeout }

// isSteady reports whether a member has answered status requests throughout the last StallTimeout.
func isSteady(p peerset.State) bool { return p.Live && time.Since(p.Since) >= StallTimeout }

// ReportRouters sets the list of members whose router port this node can reach, and takes ownership of the slice. The list is
// initially empty, and affects only Report.Links.
func (n *Node) ReportRouters(members []string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.routers = members
}

// links describes this node's connection to each other member.
func (n *Node) links() map[string]Link {
	n.mu.Lock()
	routers := n.routers
	n.mu.Unlock()
	links := map[string]Link{}
	for _, p := range n.peers.Members() {
		link := Link{RaftLost: p.Last == nil || isLost(p), RouterLost: !slices.Contains(routers, p.Name)}
		if p.Live {
			link.Contact = time.Since(p.Since)
		}
		links[p.Name] = link
	}
	return links
}

// reach returns how well this replica is connected to the other members, and whether it can lead. It does not block.
func (g *Group) reach() transport.Reach {
	r := transport.Reach{CanLead: g.CaughtUp() && g.node.space().Level < storage.SpaceFull}
	for _, p := range g.node.peers.Members() {
		if isLost(p) {
			r.Lost++
		}
		if !isSteady(p) {
			r.Unsteady++
		}
	}
	return r
}

// betterConnected returns the voters that should replace this leader because they reach more members. lost lists the members that
// answer heartbeats but send no status.
func (inst *instance) betterConnected() (better, lost []string) {
	g := inst.group
	own := g.reach()
	if own.Lost == 0 {
		return nil, nil
	}
	for _, m := range g.Members() {
		ack, answers := inst.trans.RecentAck(m.Replica)
		if !answers {
			continue // elections handle dead members and partitions
		}
		// Count the member only if it has answered heartbeats for a whole StallTimeout. After a partition heals, heartbeats may
		// get through a few seconds before a status does, which is no reason to hand over.
		if time.Since(ack.Since) >= StallTimeout && isLost(g.node.peers.Get(m.Node)) {
			lost = append(lost, m.Node)
		}
		// Compare the follower's Unsteady count with the leader's Lost count. That favors the current leader, because Unsteady
		// includes not only the lost members, but also those that have only just failed or returned.
		if m.Voter && ack.Reach.CanLead && ack.Reach.Unsteady < own.Lost {
			better = append(better, m.Node)
		}
	}
	if len(lost) == 0 {
		// No lost member has steadily answered heartbeats, so this is an ordinary outage, which elections handle.
		return nil, nil
	}
	return better, lost
}

// lostQuorum returns the voters that this node has lost contact with, or nil if the remaining voters still form a quorum.
func (g *Group) lostQuorum(voters []string) []string {
	lost := slices.DeleteFunc(slices.Clone(voters), func(node string) bool {
		return g.node.peers.Member(node) == nil || !isLost(g.node.peers.Get(node))
	})
	if len(voters)-len(lost) > len(voters)/2 {
		return nil
	}
	return lost
}
