package node

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"strings"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/common/auth"
)

// leavingInterval is how often a leaving member (one whose removal is in progress) checks whether another member can take over
// its clients.
const leavingInterval = 100 * time.Millisecond

// membership applies the cluster's member list, raft.Roster, to the other components of a member. The Roster determines which
// routers the node trusts and connects to, how many connections it allows from other members, and whether the node serves
// clients. Edges and other routers outside the cluster use learnedMembers instead.
type membership struct {
	cfg     *config.Config
	log     *slog.Logger
	sockets *socketPools

	roster     atomic.Pointer[raft.Roster] // the last Roster applied; initially the members in cfg
	difference atomic.Pointer[string]      // how cluster.nodes differs from the committed Roster; "" if they agree
}

func newMembership(cfg *config.Config, sockets *socketPools, log *slog.Logger) *membership {
	m := &membership{cfg: cfg, sockets: sockets, log: log}
	m.roster.Store(&raft.Roster{Nodes: Peers(cfg)})
	m.difference.Store(new(""))
	return m
}

// follow applies the current Roster, and returns a function that applies each later Roster. That function returns nil when ctx is
// done. If the node is excluded from the cluster, for example by its removal, the function returns the reason as an error.
func (m *membership) follow(source *raft.Node, guard *auth.Guard, r *router.Router) (run func(context.Context) error) {
	update := func() <-chan struct{} {
		roster, changed := source.Roster()
		m.apply(roster, source.Formation().ID, guard, r)
		m.applyDrain(source, r)
		m.reportMismatch(source.CommittedRoster())
		return changed
	}
	changed := update()
	return func(ctx context.Context) error {
		for {
			var recheck <-chan time.Time
			if self, _ := m.roster.Load().Node(m.cfg.Node); self.Leaving {
				recheck = time.After(leavingInterval)
			}
			select {
			case <-recheck:
				m.applyDrain(source, r)
			case <-ctx.Done():
				return nil
			case <-source.Excluded().Done():
				return context.Cause(source.Excluded())
			case <-changed:
				changed = update()
			}
		}
	}
}

func (m *membership) apply(roster raft.Roster, formation string, guard *auth.Guard, r *router.Router) {
	m.roster.Store(&roster)
	m.sockets.reserve(m.cfg, len(roster.Nodes))

	trusted := auth.Members{Version: roster.Version, Removed: roster.Removed, Formation: formation, Source: m.cfg.Node}
	var peers []router.Peer
	for _, p := range roster.Nodes {
		trusted.Names = append(trusted.Names, p.Name)
		if p.Name != m.cfg.Node {
			peers = append(peers, router.Peer{Name: p.Name, Address: p.Router})
		}
	}
	guard.SetMembers(trusted)
	r.SetPeers(peers)
}

// applyDrain decides whether the node serves clients. A leaving node keeps serving clients until another member can take over.
func (m *membership) applyDrain(source *raft.Node, r *router.Router) {
	self, _ := m.roster.Load().Node(m.cfg.Node)
	r.SetDrained(self.Drained || (self.Leaving && !source.Irreplaceable()))
}

// raftCertificates returns the names whose certificates pass the TLS handshake on the Raft port. Normally these are raftNames.
//
// A node that has not joined a cluster, or is the only member, accepts every node's certificate. A call from an unknown member
// can reveal that this node's data is empty or outdated (see raft/unlisted_caller.go), so Raft must learn who is calling.
// verifyRaftPeer still refuses the caller afterward.
func (m *membership) raftCertificates() []string {
	if roster := m.roster.Load(); roster.Version == 0 || len(roster.Nodes) == 1 {
		return anyNode()
	}
	return m.raftNames()
}

// raftNames returns the names whose certificates may open a connection to the Raft port:
//   - the members;
//   - the nodes in cluster.nodes, which may have a newer Roster than this node;
//   - the former members, which may connect only so that Raft can notify them of their removal.
func (m *membership) raftNames() []string {
	roster := m.roster.Load()
	names := append(m.cfg.Cluster.Names(), roster.Removed...)
	for _, p := range roster.Nodes {
		names = append(names, p.Name)
	}
	return names
}

// addresses returns the members' addresses, as host:port.
func (m *membership) addresses() (all []string) {
	for _, p := range m.roster.Load().Nodes {
		all = append(all, p.Address, p.Router)
	}
	return all
}

// mismatch describes how cluster.nodes differs from the committed Roster, or returns "" if they agree.
func (m *membership) mismatch() string { return *m.difference.Load() }

// reportMismatch logs a warning if cluster.nodes differs from the committed Roster, unless the previous call found the same
// difference.
func (m *membership) reportMismatch(committed raft.Roster) {
	text := describeMismatch(m.cfg, committed)
	if before := m.difference.Swap(&text); text != *before && text != "" {
		m.log.Warn("cluster.nodes differs from the cluster's member list", "difference", text)
	}
}

// describeMismatch describes how cluster.nodes differs from roster, with the remedies. It returns "" if the two agree.
func describeMismatch(cfg *config.Config, roster raft.Roster) string {
	if len(roster.Nodes) == 0 {
		// The cluster has not formed yet. Testing for Roster.Version == 0 would be wrong, because after a restore even an empty
		// Roster has a version.
		return ""
	}
	addresses := func(p raft.Peer) string {
		return fmt.Sprintf("raft=%s,router=%s", cmp.Or(p.Address, "none"), cmp.Or(p.Router, "none"))
	}
	configured := raft.Roster{Nodes: Peers(cfg)}
	var parts []string
	for _, p := range roster.Nodes {
		switch c, listed := configured.Node(p.Name); {
		case addresses(c) == addresses(p), p.Address == "" && len(roster.Nodes) == 1:
			// Either the addresses agree, or the only member has none yet. Such a member gets its addresses when the cluster
			// grows.
		case !listed && p.Name == cfg.Node:
			parts = append(parts, fmt.Sprintf("this node does not listen for other members, because cluster.nodes is empty: "+
				"add name=%s,%s there and restart", p.Name, addresses(p)))
		case !listed:
			parts = append(parts, fmt.Sprintf("member %s is missing from cluster.nodes: add name=%[1]s,%s there, "+
				"or run `posthouse cluster remove %[1]s`", p.Name, addresses(p)))
		case p.Name == cfg.Node:
			parts = append(parts, fmt.Sprintf("this node listens at %s, but the member list has %s: correct cluster.nodes "+
				"and restart, or move the node with `posthouse cluster replace %s=HOST`", addresses(c), addresses(p), p.Name))
		default:
			parts = append(parts, fmt.Sprintf("the member list has %s at %s, not at %s: correct cluster.nodes, "+
				"or run `posthouse cluster replace %[1]s=HOST`", p.Name, addresses(p), addresses(c)))
		}
	}
	for _, c := range configured.Nodes {
		if _, member := roster.Node(c.Name); !member {
			parts = append(parts, fmt.Sprintf("%s is not a member: delete it from cluster.nodes, "+
				"or run `posthouse cluster add %[1]s=HOST`", c.Name))
		}
	}
	if len(parts) > 0 {
		parts = append(parts, "this is required before the node's data directory is ever emptied, or it may form a separate cluster")
	}
	return strings.Join(parts, "; ")
}
