package raft

import (
	"slices"
	"time"

	"github.com/posthouse/posthouse/raft/internal/peerset"
	"github.com/posthouse/posthouse/raft/internal/transport"
	"github.com/posthouse/posthouse/storage"
)

// This file replaces a leader whose network passes only small packets, for example because of a wrong MTU. Heartbeats are small,
// so no election starts. But the leader receives no publishes. The stall detection in stall.go cannot help, because it relies on
// the status messages that nodes poll from each other, and those are dropped too.
//
// A node considers a member lost after StallTimeout (5 s) without a status from that member. Heartbeat responses still get
// through, so each follower uses them to report how many members it has lost (transport.Reach). The leader hands leadership over
// if both of these hold:
//   - The leader has lost a member that still answers heartbeats.
//   - A follower has lost fewer members than the leader.
//
// For example, with leader a and followers b and c:
//
//	large packets dropped  members lost by a, b, c   result
//	to and from a          2, 1, 1                   b or c leads
//	between a and b        1, 1, 0                   c leads
//	to and from b          1, 2, 1                   a stays
//	everywhere             2, 2, 2                   a stays
//
// It would be simpler for a leader to step down whenever it has lost a member. But that would cause useless elections in the last
// row, and whenever all nodes are too busy to exchange status.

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

// betterConnected returns the voters that should replace this leader because they reach more members. For the log message, it
// also returns the lost members that still answer heartbeats.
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
		// After a partition heals, heartbeats may get through a few seconds before a status does. That is no reason to hand over,
		// so the member must have answered heartbeats for a whole StallTimeout.
		if time.Since(ack.Since) >= StallTimeout && isLost(g.node.peers.Get(m.Node)) {
			lost = append(lost, m.Node)
		}
		// A fault begins and ends at slightly different times on each node, so a follower could briefly look better than it is.
		// Judge the follower by Unsteady, which also counts members that have only just failed or returned.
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

// lostQuorum returns the lost voters if the remaining voters are too few for a quorum, and otherwise nil.
func (g *Group) lostQuorum(voters []string) []string {
	lost := slices.DeleteFunc(slices.Clone(voters), func(node string) bool {
		return g.node.peers.Member(node) == nil || !isLost(g.node.peers.Get(node))
	})
	if len(voters)-len(lost) > len(voters)/2 {
		return nil
	}
	return lost
}
