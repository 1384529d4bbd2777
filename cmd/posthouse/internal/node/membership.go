package node

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/waypoint/auth"
)

// membership applies the cluster's member list, raft.Roster, to the rest of a member: the routers that it trusts and
// connects to, its socket pools, and whether it serves clients. Nodes without replicas use learnedMembers instead.
type membership struct {
	cfg     *config.Config
	log     *slog.Logger
	sockets *socketPools

	roster atomic.Pointer[raft.Roster] // the last one applied; at first, the members in cfg
}

func newMembership(cfg *config.Config, sockets *socketPools, log *slog.Logger) *membership {
	m := &membership{cfg: cfg, sockets: sockets, log: log}
	m.roster.Store(&raft.Roster{Nodes: Peers(cfg)})
	return m
}

// follow applies the current Roster. It returns a function that applies the later ones until ctx is done or the node is
// excluded from the cluster, and in that case returns the reason.
func (m *membership) follow(source *raft.Node, guard *auth.Guard, r *router.Router) (run func(context.Context) error) {
	roster, changed := source.Roster()
	m.apply(roster, guard, r)
	return func(ctx context.Context) error {
		for {
			select {
			case <-ctx.Done():
				return nil
			case <-source.Excluded().Done():
				return context.Cause(source.Excluded())
			case <-changed:
				roster, changed = source.Roster()
				m.apply(roster, guard, r)
			}
		}
	}
}

func (m *membership) apply(roster raft.Roster, guard *auth.Guard, r *router.Router) {
	if slices.Contains(roster.Removed, m.cfg.Node) {
		// The node is about to stop. An edge that learned of the removal here would refuse this uplink even after the name
		// was added again, and may have no other.
		return
	}
	before := m.mismatch()
	m.roster.Store(&roster)
	m.sockets.reserve(m.cfg, len(roster.Nodes))

	trusted := auth.Members{Version: roster.Version, Removed: roster.Removed}
	var peers []router.Peer
	for _, p := range roster.Nodes {
		trusted.Names = append(trusted.Names, p.Name)
		if p.Name != m.cfg.Node {
			peers = append(peers, router.Peer{Name: p.Name, Address: p.Router})
		}
	}
	guard.SetMembers(trusted)
	r.SetPeers(peers)
	self, _ := roster.Node(m.cfg.Node)
	r.SetDrained(self.Drained || self.Leaving)

	if text := m.mismatch(); text != before && text != "" {
		m.log.Warn("cluster.nodes differs from the cluster's member list, which takes precedence", "difference", text)
	}
}

// raftNames returns the names whose certificates may open a connection to the Raft port. Besides the members, those are
// the nodes in cluster.nodes, which may have a newer Roster, and the former members, which Raft only notifies of their
// removal.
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

// mismatch describes how cluster.nodes differs from the Roster, with the remedies. It returns "" if they agree.
func (m *membership) mismatch() string {
	roster, configured := m.roster.Load(), raft.Roster{Nodes: Peers(m.cfg)}
	if roster.Version == 0 {
		return ""
	}
	addresses := func(p raft.Peer) string {
		return fmt.Sprintf("raft=%s,router=%s", cmp.Or(p.Address, "none"), cmp.Or(p.Router, "none"))
	}
	var parts []string
	for _, p := range roster.Nodes {
		switch c, listed := configured.Node(p.Name); {
		case addresses(c) == addresses(p): // also for a single node without cluster.nodes
		case !listed:
			parts = append(parts, fmt.Sprintf("member %s is missing from cluster.nodes: add name=%[1]s,%s there, "+
				"or run `posthouse cluster remove %[1]s`", p.Name, addresses(p)))
		case p.Name == m.cfg.Node:
			parts = append(parts, fmt.Sprintf("this node listens at %s, but the other members connect to %s: correct cluster.nodes "+
				"and restart, or move the node with `posthouse cluster replace %s %[3]s=HOST`", addresses(c), addresses(p), p.Name))
		default:
			parts = append(parts, fmt.Sprintf("member %s is at %s, not at %s: correct cluster.nodes, "+
				"or run `posthouse cluster replace %[1]s %[1]s=HOST`", p.Name, addresses(p), addresses(c)))
		}
	}
	for _, c := range configured.Nodes {
		if _, member := roster.Node(c.Name); !member {
			parts = append(parts, fmt.Sprintf("%s is not a member: delete it from cluster.nodes, "+
				"or run `posthouse cluster add %[1]s=HOST`", c.Name))
		}
	}
	return strings.Join(parts, "; ")
}
