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

// A member whose directory was emptied, and whose Config.Peers still lists only itself, looks like the first node of a
// new cluster. The only sign of the real cluster is that its members keep polling the address. Such a caller is a
// stranger: a member of a cluster with this node's cluster name, whom this node does not list.
//
// An empty node that would form a cluster alone first listens for strangers, and does not form one after any has called.
//
// A stranger can also show that this directory is out of date, because it lacks the addition of that member. A single
// member that is called by its own formation is an old copy, and stops its replicas. A recovered node listens first too,
// and stays pending while a member of a predecessor calls.
//
// A stranger cannot be verified to be a member, so it gets no data, and this node never follows it.

// ErrUnlisted is wrapped by an error from Config.VerifyName if the peer owns its name, but may not connect to this node.
var ErrUnlisted = errors.New("not in this node's member list")

// ErrNotAdded is wrapped by an error from a connection of Config.Dial if the peer belongs to a cluster, and has refused this
// node before the handshake because it is not a member.
var ErrNotAdded = peerset.ErrNotAdded

// unlistedCallExpiry is how long a node that has formed a cluster reports a stranger after its last call.
const unlistedCallExpiry = 10 * time.Second

// unlistedCallers records the latest call of a stranger.
type unlistedCallers struct {
	node   *Node
	opened time.Time

	mu       sync.Mutex
	name     string
	lastCall time.Time
}

// handleCall handles a call from a possible stranger. If the call reveals a problem with this node, notice returns the
// explanation for the caller, and otherwise "". It then also records the call or, if this directory is an old copy,
// stops all replicas.
func (w *unlistedCallers) handleCall(from, formation string) string {
	n := w.node
	name := membership.NodeOf(from)
	rec := n.record()
	own := rec.Membership
	removed := slices.Contains(rec.Roster.Removed, name)
	switch {
	case formation == "" || !membership.ValidName(name) || name == n.Name() || n.peers.Member(name) != nil:
		// The caller is not a stranger: it belongs to no cluster, has no usable name of its own, or is a listed member.
		return ""
	case formation == own.Formation:
		// The caller belongs to this node's own formation, but the Roster does not list it.
		if removed || len(rec.Roster.Nodes) > 1 {
			// A former member may still call. And a node with other members may just have missed an addition, which it
			// will learn from them.
			return ""
		}
		// A single member commits every addition itself, so only an old copy of its directory can lack one.
		n.stopRolledBack()
		return "its data directory is a copy from before the cluster grew; move that away, and start it with a " +
			"cluster.nodes that lists the members"
	case own.Pending && !removed && slices.Contains(own.Predecessors, formation):
		// The original cluster added the caller after this directory's last Roster, so the recovery used outdated data.
		// The recorded call keeps this node pending; see mayConfirm.
		w.record(name)
		return errPending.Error()
	case own.Generation > 0 || own.State == membership.StateRestored:
		// An operator recovered or restored this cluster on purpose, and members of the earlier one may still call.
		return ""
	case own.Member() && !n.roster.singleMember():
		// Other members agreed to this cluster, so this node did not form it alone by mistake.
		return ""
	}
	// This node has either not formed a cluster yet, which mayFormCluster now keeps it from doing alone, or has formed one
	// alone before the stranger's first call.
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

// record stores a call, and reports whether it is the first one within unlistedCallExpiry.
func (w *unlistedCallers) record(name string) (first bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	first = time.Since(w.lastCall) > unlistedCallExpiry
	if name == w.name || time.Since(w.lastCall) > unlistedCallExpiry/2 { // several callers must not flood the log in turn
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
		// A node with configured peers needs their agreement anyway, and no stranger can call a node without a
		// listener.
		return true, nil
	}
	// The call never expires here: the existing cluster still has its data when its members fall silent.
	if name, _ := w.latest(); name != "" {
		return false, fmt.Errorf("cluster.nodes lists only this node, but node %s of an existing cluster with the same name has "+
			"contacted it; list that cluster's members in cluster.nodes and restart, or set another cluster.id for a new cluster", name)
	}
	return w.hasListenedLongEnough(), nil
}

// hasListenedLongEnough reports whether this node has listened for long enough that any running member would have called. A
// member's last attempt may have to time out, and it then pauses for up to a second.
func (w *unlistedCallers) hasListenedLongEnough() bool {
	cfg := &w.node.cfg
	return cfg.Listener == nil || time.Since(w.opened) >= cfg.RPCTimeout+time.Second/time.Duration(max(cfg.TimeScale, 1))
}

// mayConfirm reports whether strangers allow this node, which is recovered, to end its pending state.
func (w *unlistedCallers) mayConfirm() bool {
	if name, called := w.latest(); time.Since(called) <= unlistedCallExpiry {
		w.node.setProblem(fmt.Sprintf("this node was recovered from an outdated data directory: node %s of the original cluster "+
			"is running, and was added later; this node waits; if the original cluster has a quorum, move this directory away "+
			"and rejoin it; otherwise recover %[1]s instead, or stop %[1]s to discard its data", name))
		return false
	}
	return w.hasListenedLongEnough()
}

// SecondCluster returns a description, with the remedy, if this node has formed a cluster alone, and a member of another
// cluster with the same name has just contacted it. Otherwise it returns "". It does not block.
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
