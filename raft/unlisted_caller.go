package raft

import (
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/raft/internal/membership"
	"github.com/posthouse/posthouse/raft/internal/peerset"
)

// This file keeps a member that has lost its data from forming a second cluster by mistake. For example, node a starts alone, so
// its Config.Peers lists only itself. Nodes b and c are added later, and then a loses its disk. When a restarts, it looks like
// the first node of a new cluster. The only sign of the real cluster is that b and c keep polling (calling) the address of a. To
// node a, they are unlisted callers: members of a cluster with the same cluster name, which the called node does not list.
//
// So an empty node that would form a cluster alone first listens for unlisted callers, for 4 s by default, and forms no cluster
// once a call has arrived.
//
// An unlisted caller can also prove that a data directory that is not empty is outdated, because the directory has no record that
// the caller was added. There are two cases, which differ in the caller's formation (the ID of a cluster's current life, which a
// recovery changes):
//
//   - The caller has this node's formation, although this node believes that it is the only member. This node then runs on an old
//     copy of its data, and stops its replicas.
//   - An operator has recovered a cluster from this directory, and the caller has the formation from before the recovery. This
//     node then starts no replica (it stays "pending") for as long as the calls continue. To notice such calls, a recovered node
//     also listens before it starts.
//
// This node cannot verify that an unlisted caller is a member, so it sends the caller no data, and never joins the caller's
// cluster.

// ErrUnlisted is wrapped by an error from Config.VerifyName if the peer has proved its name, but may not connect to this node.
var ErrUnlisted = errors.New("not in this node's member list")

// ErrNotAdded means that a peer has refused this node before the handshake, because this node is not a member of the peer's
// cluster. Errors from a connection that Config.Dial returned may wrap ErrNotAdded.
var ErrNotAdded = peerset.ErrNotAdded

// unlistedCallExpiry is how long an unlisted caller still counts as calling after its last call. An empty node ignores the
// expiry: once it has been called, it does not form a cluster alone (see mayFormCluster).
const unlistedCallExpiry = 10 * time.Second

// unlistedCallers records the latest call from an unlisted caller.
type unlistedCallers struct {
	node   *Node
	opened time.Time

	mu       sync.Mutex
	name     string
	lastCall time.Time
}

// handleCall handles a poll from a node that may be an unlisted caller. If the call reveals a problem with this node, handleCall
// returns an explanation for the caller, and either records the call or, if this directory is an old copy, stops all replicas.
// Otherwise handleCall returns "".
func (w *unlistedCallers) handleCall(from, formation string) string {
	n := w.node
	name := membership.NodeOf(from)
	rec := n.record()
	own := rec.Membership
	removed := slices.Contains(rec.Roster.Removed, name)
	switch {
	case formation == "" || !membership.ValidName(name) || name == n.Name() || n.peers.Member(name) != nil:
		// The caller is not an unlisted caller: it belongs to no cluster, has an invalid name or this node's name, or is a listed
		// member.
		return ""
	case formation == own.Formation:
		// The caller belongs to this node's own formation, but is not in this node's Roster (member list).
		if removed || len(rec.Roster.Nodes) > 1 {
			// Neither case is a problem. A removed member may still call. And if the Roster has other members, this node may just
			// have missed the caller's addition, and will learn of it from those members.
			return ""
		}
		// This node is the only member, so it must have committed the caller's addition itself. It has no record of that, so this
		// directory is an old copy.
		n.stopRolledBack()
		return "its data directory is a copy from before the cluster grew; move that away, and start it with a " +
			"cluster.nodes that lists the members"
	case own.Pending && !removed && slices.Contains(own.Predecessors, formation):
		// This node was recovered, and the caller belongs to the cluster from before the recovery. That cluster added the caller
		// after this directory's last Roster, so the recovery used outdated data. The recorded call keeps this node pending; see
		// mayConfirm.
		w.record(name)
		return errPending.Error()
	case own.Generation > 0 || own.State == membership.StateRestored:
		// An operator recovered or restored this cluster on purpose, so calls from members of the earlier cluster are expected.
		return ""
	case own.Member() && !n.roster.singleMember():
		// Other members agreed to this cluster, so this node did not form it alone by mistake.
		return ""
	}
	// Record the call. If this node has no cluster yet, the call keeps it from forming one alone; see mayFormCluster. Otherwise
	// the call came too late, and the operator must be warned.
	first := w.record(name)
	if !own.Member() {
		return "it has an empty data directory, and its cluster.nodes does not list the members; correct that and restart it"
	}
	if first {
		n.logger.Error("this node may have formed a second cluster", "reason", n.SecondCluster())
	}
	return "it has formed a separate cluster, because its cluster.nodes lists only itself; keep clients away from it, stop it, " +
		"move its data directory away, and start it with a cluster.nodes that lists the members"
}

// record stores a call, and reports whether no call was recorded in the previous unlistedCallExpiry.
func (w *unlistedCallers) record(name string) (first bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	first = time.Since(w.lastCall) > unlistedCallExpiry
	// The caller's name appears in a problem that this node logs. If two callers took turns, the text would keep changing and
	// flood the log. So ignore other callers until the recorded caller has been silent for half of unlistedCallExpiry.
	if name == w.name || time.Since(w.lastCall) > unlistedCallExpiry/2 {
		w.name = name
		w.lastCall = time.Now()
	}
	return first
}

func (w *unlistedCallers) latest() (name string, called time.Time) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.name, w.lastCall
}

// mayFormCluster reports whether this node, which is empty, may begin to form a cluster. An error names the remedy.
func (w *unlistedCallers) mayFormCluster() (bool, error) {
	n := w.node
	if len(n.names) > 1 || n.cfg.Listener == nil {
		// A node with configured peers needs their agreement anyway, and a node without a listener cannot be called.
		return true, nil
	}
	// A call keeps this node from forming a cluster even after unlistedCallExpiry. The callers may merely be down, and their
	// cluster and its data still exist.
	if name, _ := w.latest(); name != "" {
		return false, fmt.Errorf("cluster.nodes lists only this node, but node %s of an existing cluster with the same name has "+
			"contacted it; list that cluster's members in cluster.nodes and restart, or set another cluster.id for a new cluster", name)
	}
	return w.hasListenedLongEnough(), nil
}

// hasListenedLongEnough reports whether any running member would have called this node by now. A member's previous attempt may
// first have to time out (RPCTimeout), and the member then backs off for up to a second.
func (w *unlistedCallers) hasListenedLongEnough() bool {
	cfg := &w.node.cfg
	return cfg.Listener == nil || time.Since(w.opened) >= cfg.RPCTimeout+time.Second/time.Duration(max(cfg.TimeScale, 1))
}

// mayConfirm reports whether this recovered node may end its pending state: the node has listened for long enough, and no
// unlisted caller has called recently.
func (w *unlistedCallers) mayConfirm() bool {
	if name, called := w.latest(); time.Since(called) <= unlistedCallExpiry {
		w.node.setProblem(fmt.Sprintf("this node was recovered from an outdated data directory: node %s of the original cluster "+
			"is running, and was added later; this node waits; if the original cluster has a quorum, move this directory away "+
			"and rejoin it; otherwise recover %[1]s instead, or stop %[1]s to discard its data", name))
		return false
	}
	return w.hasListenedLongEnough()
}

// SecondCluster returns a description of the problem and its remedy if this node has formed a cluster alone, and a member of
// another cluster with the same name has called within the last 10 s. Otherwise the result is "". SecondCluster does not block.
func (n *Node) SecondCluster() string {
	name, called := n.unlistedCallers.latest()
	own := n.record().Membership
	if time.Since(called) > unlistedCallExpiry || !own.Member() || own.Generation > 0 || !n.roster.singleMember() {
		return ""
	}
	return fmt.Sprintf("node %s of another cluster with the same name expects a member at this address, but this node has formed "+
		"its own cluster; if it should be that member, keep clients away, consume the messages that it has accepted, stop it, "+
		"move its data directory away, and start it with a cluster.nodes that lists the members", name)
}
