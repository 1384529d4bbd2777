package membership

import (
	"cmp"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/raft/internal/placement"
)

// Package raft exports Roster and Peer, so every exported method of these types is visible to the users of package raft. Helpers
// that only package raft should call, such as Placed and Staying, are therefore plain functions instead of methods.

// Peer is a member of the cluster.
type Peer struct {
	Name    string // must match the name in the node's data directory
	Address string `json:",omitempty"` // passed to Config.Dial; empty for a single node that does not listen
	Router  string `json:",omitempty"` // address of the node's router, which package raft only stores

	Drained bool `json:",omitempty"` // the node votes, but leads only if no other voter can
	Leaving bool `json:",omitempty"` // the node is being removed, so each Raft group is removing its replica there

	// The leader of RosterGroup, the Raft group that commits the member list, sets these fields.
	Zone  string `json:",omitempty"` // the Config.Zone that the node last reported
	Since uint64 `json:",omitempty"` // the Roster version that added the node; 0 for a node that formed the cluster
	// Moved is set if the member's addresses were changed, or if the member reuses the name of a removed member. Config.Peers may
	// still list the old addresses under this name, so WithAddresses ignores that entry. Moved is unrelated to the moves of
	// replicas.
	Moved bool `json:",omitempty"`
}

// Roster is the cluster's member list. Config.Peers provides the initial list, and afterwards only Node.ChangeRoster changes the
// members. A Roster is shared and must not be modified.
type Roster struct {
	Version      uint64   // increases with each change; 0 until the node has formed or joined a cluster
	Nodes        []Peer   // sorted by name
	Removed      []string `json:",omitempty"` // names of former members, sorted
	FeatureLevel uint32   `json:",omitempty"` // the feature level in use, which all members support; never decreases

	// The IDs of the cluster's groups. A Leaving node is deleted from Nodes only after all these groups have removed its
	// replicas.
	Groups     []uint32 `json:",omitempty"`
	Rebalanced uint64   `json:",omitempty"` // the Version at which an operator last requested a rebalance
	// Compare is the Version at which an operator last requested a consistency check, which compares hashes of the replicas'
	// states.
	Compare uint64 `json:",omitempty"`

	// Replicas is the number of members that store each group other than RosterGroup, or 0 for all members.
	Replicas int `json:",omitempty"`
	// Placement holds the nodes that store each group other than RosterGroup, once the moves in Moving have finished. It is nil
	// while every member stores every group.
	Placement placement.Layout  `json:",omitempty"`
	Moving    []placement.Move  `json:",omitempty"` // the moves that have started, at most one for each group
	Planned   []placement.Move  `json:",omitempty"` // the moves that have not started, in order
	Leaders   map[uint32]string `json:",omitempty"` // the node that should lead each group after all moves; nil without Placement
}

// Hosts reports whether the node should have a replica of the group.
func (r Roster) Hosts(group uint32, name string) bool {
	if Placed(r, group) {
		return slices.Contains(r.Placement[group], name)
	}
	return Staying(r, name)
}

// IsMoveTarget reports whether a replica of the group is moving to the node. The group does not depend on that replica yet.
func (r Roster) IsMoveTarget(group uint32, name string) bool {
	return slices.ContainsFunc(r.Moving, func(m placement.Move) bool { return m.Group == group && m.To == name })
}

// Placed reports whether r.Placement assigns the group to specific nodes. Otherwise every member stores the group.
func Placed(r Roster, group uint32) bool { return r.Placement[group] != nil }

// Surplus reports whether the group should remove a replica on the named node. The result is false for a name that r does not
// know, because a newer Roster may have added that node.
func Surplus(r Roster, group uint32, name string) bool {
	known := Staying(r, name) || Departing(r, name)
	return known && !r.Hosts(group, name)
}

// Node returns the member with the given name.
func (r Roster) Node(name string) (Peer, bool) {
	if i := slices.IndexFunc(r.Nodes, func(p Peer) bool { return p.Name == name }); i >= 0 {
		return r.Nodes[i], true
	}
	return Peer{}, false
}

// Staying reports whether the node is a member that is not leaving.
func Staying(r Roster, name string) bool {
	p, ok := r.Node(name)
	return ok && !p.Leaving
}

// Departing reports whether the node is leaving or was removed. A name that is neither staying nor departing may have been added
// in a newer version of the Roster.
func Departing(r Roster, name string) bool {
	p, _ := r.Node(name)
	return p.Leaving || slices.Contains(r.Removed, name)
}

// ShouldLead reports whether the node is a suitable leader for the group. An unsuitable node leads only if no other voter can.
func ShouldLead(r Roster, group uint32, name string) bool {
	p, _ := r.Node(name)
	return !p.Drained && !Departing(r, name) && !Surplus(r, group, name)
}

// IsStillMember reports whether the node is a member in r, and has not been removed and added again since the Roster old.
func IsStillMember(r, old Roster, name string) bool {
	before, _ := old.Node(name)
	now, ok := r.Node(name)
	return ok && now.Since == before.Since
}

// Names returns the names of all members, including leaving members.
func Names(r Roster) (names []string) {
	for _, p := range r.Nodes {
		names = append(names, p.Name)
	}
	return names
}

// next returns a copy of r with the next version. The caller may modify the copy's slices, but must replace a map to change it.
func (r Roster) next() Roster {
	r.Version++
	r.Nodes = slices.Clone(r.Nodes)
	r.Removed = slices.Clone(r.Removed)
	r.Groups = slices.Clone(r.Groups)
	r.Moving = slices.Clone(r.Moving)
	r.Planned = slices.Clone(r.Planned)
	return r
}

// staying returns the members that are not leaving.
func (r Roster) staying() []Peer {
	return slices.DeleteFunc(slices.Clone(r.Nodes), func(p Peer) bool { return p.Leaving })
}

// ComparePeers orders peers by name, as in Roster.Nodes.
func ComparePeers(a, b Peer) int { return strings.Compare(a.Name, b.Name) }

// SeedRoster returns the Roster at version 0, which a node uses until it has formed or joined a cluster. It lists the configured
// peers and the node self.
func SeedRoster(self string, peers []Peer) Roster {
	r := Roster{Nodes: slices.Clone(peers)}
	if _, ok := r.Node(self); !ok {
		r.Nodes = append(r.Nodes, Peer{Name: self})
	}
	slices.SortFunc(r.Nodes, ComparePeers)
	return r
}

// WithAddresses returns r with the members' addresses replaced by the configured addresses, except for Moved members. The
// configuration takes precedence so that a whole cluster can move to new addresses. Such a move cannot be recorded in the Roster
// first, because a change of the Roster needs a quorum, and the members no longer reach each other at the old addresses.
func WithAddresses(r Roster, configured []Peer) Roster {
	r.Nodes = slices.Clone(r.Nodes)
	for i, p := range r.Nodes {
		if c, ok := (Roster{Nodes: configured}).Node(p.Name); ok && !p.Moved {
			r.Nodes[i].Address, r.Nodes[i].Router = c.Address, cmp.Or(c.Router, p.Router)
		}
	}
	return r
}

// Contacts returns the configured nodes that are neither members nor former members. A node polls them for their status, as it
// does the members, because they may have a newer Roster.
func Contacts(r Roster, configured []Peer) []Peer {
	return slices.DeleteFunc(slices.Clone(configured), func(p Peer) bool { return Staying(r, p.Name) || Departing(r, p.Name) })
}

// RosterGroup is the group whose log commits the Roster.
const RosterGroup = 0
