package raft

import (
	"slices"
	"time"

	"github.com/posthouse/posthouse/raft/internal/peerset"
	"github.com/posthouse/posthouse/raft/internal/transport"
	"github.com/posthouse/posthouse/storage"
)

// The rules in membership/stall.go need the control stream, but a fault can stop that too and still let heartbeats through. A
// wrong MTU does: a heartbeat fits in a small packet, and a status does not. The leader then keeps its lease, receives
// no publishes, and learns of no stall.
//
// So each follower adds its reach, which is a few bytes, to its heartbeat responses. A leader hands over if a member answers
// its heartbeats but has sent no status for StallTimeout, and a follower reaches more members than the leader does.
// With leader a and followers b and c:
//
//	no large packets       members lost by a, b, c   result
//	to or from a           2, 1, 1                   b or c leads
//	between a and b        1, 1, 0                   c leads
//	to or from b           1, 2, 1                   a stays
//	anywhere               2, 2, 2                   a stays
//
// Stepping down without asking the followers would be simpler, but would cause elections that help no one: in the last
// case, and whenever all nodes are too busy to exchange status.

// isLost reports whether a member has not responded for StallTimeout.
func isLost(p peerset.State) bool { return time.Since(p.Received) >= StallTimeout }

// isSteady reports whether a member has responded throughout the last StallTimeout.
func isSteady(p peerset.State) bool { return p.Live && time.Since(p.Since) >= StallTimeout }

// ReportRouters replaces the list of the members whose router port this node reaches, and takes ownership of members.
// The list is initially empty. It affects only Report.Links.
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

// reach returns this replica's reach. It does not block.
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

// betterConnected returns the voters that should replace this leader because it cannot exchange status with some
// members. It also returns those members.
func (inst *instance) betterConnected() (better, lost []string) {
	g := inst.group
	own := g.reach()
	if own.Lost == 0 {
		return nil, nil
	}
	for _, m := range g.Members() {
		ack, answers := inst.trans.RecentAck(m.Replica)
		if !answers {
			continue // a dead member, or a partition, is a matter for elections
		}
		// When a partition heals, heartbeats may get through a few seconds before a status does.
		if time.Since(ack.Since) >= StallTimeout && isLost(g.node.peers.Get(m.Node)) {
			lost = append(lost, m.Node)
		}
		// A follower is judged by Unsteady, which also counts members that have only just failed or returned.
		if m.Voter && ack.Reach.CanLead && ack.Reach.Unsteady < own.Lost {
			better = append(better, m.Node)
		}
	}
	if len(lost) == 0 {
		// No lost member has steadily answered heartbeats, so the fault is not specific to the control stream.
		return nil, nil
	}
	return better, lost
}

// lostQuorum returns the voters that this node has lost contact with if the others are no quorum, and otherwise nil.
func (g *Group) lostQuorum(voters []string) []string {
	lost := slices.DeleteFunc(slices.Clone(voters), func(node string) bool {
		return g.node.peers.Member(node) == nil || !isLost(g.node.peers.Get(node))
	})
	if len(voters)-len(lost) > len(voters)/2 {
		return nil
	}
	return lost
}
