package raft

import (
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/raft/internal/identity"
)

// A cluster forms once, by itself, from empty directories that start in any order:
//
//	empty           -> promised  all configured peers are live, have the same peer list, and have never been in a
//	                             cluster; this node promises the list of directories that it sees
//	promised        -> formed    all peers have promised the same list, or one has formed with it
//	empty, promised -> joined    a peer belongs to a formed cluster that does not include this directory
//	restored        -> formed    all configured peers are live, have the same peer list, and are empty or promised
//
// Each step is synced before it is reported, and a promise is never withdrawn. So two different lists that share a
// directory cannot both form. Once formed, each founder writes the list as its first Raft configuration. A replica that
// joined starts empty and waits for the leaders to add it.
//
// An emptied directory is a new replica: it joins, and can never vote under the old ID. Two emptied nodes of three
// cannot form a cluster while the third is down, since that would be a second cluster without the data.

type formationState string

const (
	stateEmpty    formationState = ""
	statePromised formationState = "promised"
	stateFormed   formationState = "formed"
	stateJoined   formationState = "joined"
	stateRestored formationState = "restored" // filled from a backup; see recover.go
)

// membership is a node's formation state. Directories are named "name/directory ID".
type membership struct {
	State     formationState `json:",omitempty"`
	Initial   []string       `json:",omitempty"` // the promised or founding directories, sorted
	Formation string         `json:",omitempty"` // unique ID of the formed cluster

	Generation   uint64     `json:",omitempty"` // see Formation
	Predecessors []string   `json:",omitempty"` // see Formation
	NoPeerJoined bool       `json:",omitempty"` // this directory was recovered, and has not met another member since
	Pending      bool       `json:",omitempty"` // this directory was recovered, and no replica has started since
	Survivors    []survivor `json:",omitempty"` // for each predecessor, the directory that it was recovered from
}

func (m membership) member() bool { return m.State == stateFormed || m.State == stateJoined }

// joined returns the membership of a directory that joins m's formation.
func (m membership) joined() membership {
	m.State, m.NoPeerJoined = stateJoined, false
	return m
}

// founder reports whether directory self is one of those that formed the cluster.
func (m membership) founder(self string) bool {
	return m.State == stateFormed && slices.Contains(m.Initial, self)
}

// peerMembership is the part of a live peer's status that formation uses.
type peerMembership struct {
	Self       string   // name/directory id
	Names      []string // the peer's configured nodes, sorted
	Membership membership
}

var (
	errPeerListMismatch = errors.New("nodes have different peer lists")
	errHalfFormed       = errors.New("a data directory was replaced while the cluster was forming; " +
		"empty all data directories and start again")
	errOldDirectory = errors.New("this data directory is an older copy; move it away and start with an empty one")
	errTwoClusters  = errors.New("peers belong to different clusters with the same name")
)

// advance returns the next formation state given the live peers, or m if no step is possible. An error describes a
// condition that the operator must fix.
func (m membership) advance(cluster, self string, names []string, peers map[string]peerMembership) (membership, error) {
	if m.member() {
		return m, nil
	}
	// An existing cluster takes precedence over forming one. A restored directory must not join it, because it has data
	// of its own.
	if m.State == stateRestored {
		if err := checkEmpty(peers); err != nil {
			return m, err
		}
	} else if next, found, err := m.join(self, peers); found || err != nil {
		return next, err
	}
	initial := []string{self}
	for _, name := range names {
		if name == identity.NodeOf(self) {
			continue
		}
		p, ok := peers[name]
		if !ok {
			return m, nil // wait for all peers
		}
		if !slices.Equal(p.Names, names) {
			return m, fmt.Errorf("%w: %s has %s, this node has %s", errPeerListMismatch, name, strings.Join(p.Names, ","),
				strings.Join(names, ","))
		}
		initial = append(initial, p.Self)
	}
	slices.Sort(initial)
	if m.State == stateRestored {
		// The restore has made this directory the only founder, so it needs no promises. The peers join it.
		m.State = stateFormed
		return m, nil
	}
	if m.State == stateEmpty {
		return membership{State: statePromised, Initial: initial}, nil
	}
	if !slices.Equal(m.Initial, initial) {
		// This node cannot promise the new list, because the old one may have formed on another node.
		return m, fmt.Errorf("%w: promised %s, but found %s", errHalfFormed, strings.Join(m.Initial, ","), strings.Join(initial, ","))
	}
	for _, p := range peers {
		if p.Membership.State != statePromised || !slices.Equal(p.Membership.Initial, m.Initial) {
			return m, nil
		}
	}
	return membership{State: stateFormed, Initial: m.Initial, Formation: formationID(cluster, m.Initial)}, nil
}

// checkEmpty returns an error if a peer of a restored directory has data of its own.
func checkEmpty(peers map[string]peerMembership) error {
	for _, name := range slices.Sorted(maps.Keys(peers)) {
		switch m := peers[name].Membership; {
		case m.State == stateRestored:
			return fmt.Errorf("a backup was restored on both this node and %s; keep it on one node, and start all others with "+
				"empty data directories", name)
		case m.member():
			return fmt.Errorf("this node was restored from a backup, but %s already belongs to a cluster; to use the backup, "+
				"stop all other nodes, move their data directories away and start them again; to join that cluster instead, "+
				"empty this node's data directory", name)
		}
	}
	return nil
}

// join returns the membership for joining a formed cluster, if a peer belongs to one.
func (m membership) join(self string, peers map[string]peerMembership) (next membership, found bool, err error) {
	for _, p := range peers {
		f := p.Membership
		if !f.member() {
			continue
		}
		if found && f.Formation != next.Formation {
			return m, true, errTwoClusters
		}
		found = true
		next = f.joined()
		if slices.Contains(f.Initial, self) {
			// A founder synced its promise before the cluster formed. A directory that lacks it has been rolled back.
			if m.State != statePromised || !slices.Equal(m.Initial, f.Initial) {
				return m, true, errOldDirectory
			}
			next.State = stateFormed
		}
	}
	return next, found, nil
}

func formationID(cluster string, initial []string) string {
	h := sha256.Sum256([]byte(cluster + "\x00" + strings.Join(initial, "\x00")))
	return hex.EncodeToString(h[:16])
}
