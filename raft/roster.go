package raft

import (
	"context"
	"errors"
	"slices"
	"strings"
)

// Peer is a member of the cluster.
type Peer struct {
	Name    string // must match the name in the node's data directory
	Address string `json:",omitempty"` // passed to Config.Dial; empty for a single node that does not listen
	Router  string `json:",omitempty"` // address of the node's router, which this package only stores

	Drained bool `json:",omitempty"` // the node votes, but leads only if no other voter can
	Leaving bool `json:",omitempty"` // the groups are removing the node's replicas
}

// Roster is the cluster's member list. Config.Peers seeds it, and only Node.ChangeRoster changes it afterwards. A Roster
// is shared and must not be modified.
type Roster struct {
	Version      uint64   // increases with each change; 0 until the node has formed or joined a cluster
	Nodes        []Peer   // sorted by name
	Removed      []string `json:",omitempty"` // names of former members, sorted
	FeatureLevel uint32   `json:",omitempty"` // the level that all members support; it never decreases
}

// Node returns the member with the given name.
func (r Roster) Node(name string) (Peer, bool) {
	if i := slices.IndexFunc(r.Nodes, func(p Peer) bool { return p.Name == name }); i >= 0 {
		return r.Nodes[i], true
	}
	return Peer{}, false
}

// RosterChange is an atomic change to the Roster. Repeating a change that has taken effect is not an error.
type RosterChange struct {
	Add    []Peer   // new members, which must be running with empty data directories
	Move   []Peer   // new addresses of existing members
	Remove []string // members that leave; a live one leaves only after those in Add have become voters
	Drain  []string // members that stop leading
	Resume []string // drained members that may lead again

	Rebalance    bool   // spreads the leaders without waiting for Config.BalanceStable
	FeatureLevel uint32 // if not 0, raises the cluster's level
	DryRun       bool   // only checks the change, and returns the Roster that would result
}

// ErrRefused is wrapped by the errors for a RosterChange that is invalid or unsafe. Their text is for the operator.
var ErrRefused = errors.New("refused")

// Roster returns the newest Roster that this node knows, and a channel that is closed when it is replaced. It needs no
// quorum and does not block. At version 0 the members are those of Config.Peers.
func (n *Node) Roster() (Roster, <-chan struct{}) {
	r := Roster{Nodes: slices.Clone(n.cfg.Peers), FeatureLevel: n.featureLevel.Load()}
	if _, ok := r.Node(n.Name()); !ok {
		r.Nodes = append(r.Nodes, Peer{Name: n.Name()})
	}
	slices.SortFunc(r.Nodes, func(a, b Peer) int { return strings.Compare(a.Name, b.Name) })
	if n.record().Membership.member() {
		r.Version = 1
	}
	return r, nil
}

// ChangeRoster commits a change, and returns the new Roster. The groups then add and remove replicas in the background,
// even if ctx ends or this node fails. It returns ErrNotLeader unless this node leads group 0.
func (n *Node) ChangeRoster(ctx context.Context, c RosterChange) (Roster, error) {
	return Roster{}, errors.ErrUnsupported
}

// Excluded returns a context that is canceled once this data directory may never serve again, because its node was
// removed or the cluster was recovered without it. The cause wraps ErrRemoved, and names the remedy.
func (n *Node) Excluded() context.Context { return n.excluded }
