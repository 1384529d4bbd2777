package auth

import (
	"fmt"
	"slices"
)

// Members names the cluster's current and former members. A Members that a Guard holds is immutable.
type Members struct {
	Version uint64   `json:"version"` // increases with every change of the cluster's member list
	Names   []string `json:"names"`
	Removed []string `json:"removed,omitempty"`

	// Formation identifies the cluster that the list belongs to. A cluster gets a new ID at its first start, and at each recovery
	// or restore (see raft.Formation). Source is the member that read the list from its own replicas. Routers forward both fields
	// unchanged.
	Formation string `json:"formation,omitempty"`
	Source    string `json:"source,omitempty"`
}

// hasRemovedSourceOf reports whether other.Source, the member that produced the other list, was removed from m's cluster and now
// belongs to a different cluster.
//
// For example, c is removed from the cluster {a, b, c}, and is then recovered as a cluster of its own. The recovery gives c's
// list the higher version, so versions cannot identify the real cluster's list. If both lists have the same Formation, the result
// is false, because c may simply have been added again.
func (m *Members) hasRemovedSourceOf(other *Members) bool {
	return m.Formation != other.Formation && slices.Contains(m.Removed, other.Source)
}

// Members returns the newest member list that this node knows. The Version is 0 if the node knows no list.
func (g *Guard) Members() *Members { return g.members.Load() }

// SetMembers installs the member list that comes from this node's own replicas. If the names have changed, it calls the functions
// registered with Watch. The Guard ignores LearnMembers from then on.
func (g *Guard) SetMembers(m Members) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.ownsMembers = true
	g.storeMembersLocked(&m)
}

// LearnMembers is like SetMembers, but for a node without replicas, which gets m from a trusted router or from disk.
//
// Normally the higher version wins, so that a partitioned member's stale list cannot bring a removed member back. But if a
// removed member has formed its own cluster, the real cluster's list wins regardless of version; see MustDiscardCache.
//
// If routers do not prove their names with certificates, all routers are trusted, so LearnMembers keeps only m.Formation.
func (g *Guard) LearnMembers(m Members) {
	g.mu.Lock()
	defer g.mu.Unlock()
	switch held := g.Members(); {
	case g.ownsMembers:
	case g.TrustsAll():
		g.formation.Store(&m.Formation)
	case m.Version > held.Version && !held.hasRemovedSourceOf(&m):
		g.storeMembersLocked(&m)
	case m.hasRemovedSourceOf(held) && !held.hasRemovedSourceOf(&m):
		g.mustDiscardCache.Store(true)
		g.storeMembersLocked(&m)
	}
}

// Formation returns the ID that distinguishes this node's cluster from all other clusters, including restored copies of the same
// cluster. The result is empty until the node has learned the ID.
func (g *Guard) Formation() string { return *g.formation.Load() }

// MustDiscardCache reports whether this node has followed the wrong cluster, one formed by a removed member, until LearnMembers
// switched to the real cluster. The node must then discard its cached users, addresses and Raft terms, because they would look
// newer than the real cluster's data.
func (g *Guard) MustDiscardCache() bool { return g.mustDiscardCache.Load() }

func (g *Guard) storeMembersLocked(m *Members) {
	g.formation.Store(&m.Formation)
	old := g.members.Swap(m)
	if !slices.Equal(old.Names, m.Names) || !slices.Equal(old.Removed, m.Removed) || old.Formation != m.Formation ||
		(old.Version == 0 && m.Version > 0) {
		g.notifyLocked()
	}
}

// TrustsAll reports whether every router is trusted, and so needs no Grant (the permissions of a router that is not a cluster
// member). That is the case if routers do not prove their names with certificates.
func (g *Guard) TrustsAll() bool { return g.cfg.Members == nil }

// Trusts reports whether a router is exempt from grants. The result changes with the member list.
func (g *Guard) Trusts(router string) bool {
	switch {
	case g.TrustsAll():
		return true
	case g.Removed(router):
		return false // even if Config.Members still lists the router
	}
	matches := func(pattern string) bool { return matchName(pattern, router) }
	return slices.Contains(g.Members().Names, router) || slices.ContainsFunc(g.cfg.Members, matches)
}

// Removed reports whether router is the name of a former member, other than this node. Such a router may do nothing, even if a
// grant matches its name.
func (g *Guard) Removed(router string) bool {
	return router != g.cfg.Node && slices.Contains(g.Members().Removed, router)
}

// CheckRemoved returns an error if Removed is true for the router.
func (g *Guard) CheckRemoved(router string) error {
	if !g.Removed(router) {
		return nil
	}
	return fmt.Errorf("node %s was removed from the cluster; add it again with `posthouse cluster add`, or give it another name", router)
}
