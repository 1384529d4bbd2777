package membership

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
)

// Formation lets nodes with empty data directories start in any order and create exactly one cluster, without an operator's
// command. The participants are data directories, each with its own ID, so that a node that has lost its data is not mistaken for
// its former self. Each directory moves through these states:
//
//	empty           -> promised  all configured peers are live, have the same peer list, and have never been in a
//	                             cluster; this node promises to form only with the list of directories that it now sees
//	promised        -> formed    all peers have promised the same list, or a peer has formed with that list
//	empty, promised -> joined    a peer belongs to a formed cluster that does not include this directory
//	restored        -> formed    all configured peers are live, have the same peer list, and are empty or promised
//
// A node syncs each step before reporting it, and never withdraws a promise. Two different lists that share a directory therefore
// cannot both form. The directories in the list are the founders, and each founder writes the list as its first Raft
// configuration. A node that joins later starts with empty replicas, and waits for the leaders to add them.
//
// An emptied directory gets a new ID, so it joins as a new replica and can never vote under the old ID. For example, if nodes a
// and b are emptied while c is down, a and b wait for c. Forming without c would create a second cluster without the data.

// State is a directory's state in the formation protocol above.
type State string

// The states. Their values are stored in the journal, and sent in statuses.
const (
	StateEmpty    State = ""
	StatePromised State = "promised"
	StateFormed   State = "formed"
	StateJoined   State = "joined"
	StateRestored State = "restored" // filled from a backup; see raft.Recover
)

// Membership is a node's state in the formation protocol, and identifies the formation that the node belongs to. A formation is
// one life of a cluster: it begins with the first start, a recovery or a restore, and lasts until the next recovery or restore.
// Directories are named "name/directory ID".
type Membership struct {
	State     State    `json:",omitempty"`
	Initial   []string `json:",omitempty"` // the promised or founding directories, sorted
	Formation string   `json:",omitempty"` // unique ID of the formed cluster

	Generation   uint64   `json:",omitempty"` // 0 if formed from empty directories; otherwise the formation's first term
	Predecessors []string `json:",omitempty"` // IDs of the formations that this one was recovered from, oldest first
	NoPeerJoined bool     `json:",omitempty"` // this directory was recovered, and has not met another member since
	// This directory was recovered, and starts no replica until it has checked that the old cluster is gone; see lineage.go.
	Pending bool `json:",omitempty"`
	// Survivors[i] is the directory of the formation Predecessors[i] on which the recovery ran that created the next formation.
	Survivors []Survivor `json:",omitempty"`
}

// Member reports whether the directory has formed or joined a cluster.
func (m Membership) Member() bool { return m.State == StateFormed || m.State == StateJoined }

// Joined returns the membership of a directory that joins m's formation.
func (m Membership) Joined() Membership {
	m.State = StateJoined
	m.NoPeerJoined = false
	return m
}

// Founder reports whether directory self took part in forming the cluster.
func (m Membership) Founder(self string) bool {
	return m.State == StateFormed && slices.Contains(m.Initial, self)
}

// PeerView is the part of a live peer's status that formation uses.
type PeerView struct {
	Self       string   // name/directory id
	Names      []string // the peer's configured nodes, sorted
	Shards     uint32   // the peer's number of shards, or 0 if unknown
	Membership Membership
}

var (
	errPeerListMismatch = errors.New("nodes have different peer lists")
	errTooManyFounders  = errors.New("too many nodes for one cluster")
	errHalfFormed       = errors.New("a data directory was replaced while the cluster was forming; " +
		"empty all data directories and start again")
	errOldDirectory = errors.New("this data directory is an older copy; move it away and start with an empty one")
	errTwoClusters  = errors.New("peers belong to different clusters with the same name")
)

// Advance returns the next formation state given the live peers, or m if no step is possible. An error describes a condition that
// the operator must fix. self is the local directory, names holds the sorted names of the configured nodes including the local
// node, and peers is keyed by node name.
func (m Membership) Advance(cluster, self string, names []string, peers map[string]PeerView) (Membership, error) {
	if m.Member() {
		return m, nil
	}
	// Joining an existing cluster takes precedence over forming a new cluster. A restored directory must not join, because it has
	// data of its own.
	if m.State == StateRestored {
		if err := checkEmpty(peers); err != nil {
			return m, err
		}
	} else if next, found, err := m.join(self, peers); found || err != nil {
		return next, err
	}
	initial := []string{self}
	for _, name := range names {
		if name == NodeOf(self) {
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
	if len(initial) > maxMembers {
		// The limit applies only to founders. A joining node may list more nodes, because it may be replacing a member.
		return m, fmt.Errorf("%w: %d are listed in cluster.nodes; list at most %d", errTooManyFounders, len(initial), maxMembers)
	}
	slices.Sort(initial)
	if m.State == StateRestored {
		// The restore has made this directory the only founder, so no promises are needed. The peers join afterwards.
		m.State = StateFormed
		return m, nil
	}
	if m.State == StateEmpty {
		return Membership{State: StatePromised, Initial: initial}, nil
	}
	if !slices.Equal(m.Initial, initial) {
		// A directory has been replaced since this node made its promise. This node cannot promise the new list, because another
		// node may have formed with the old list.
		return m, fmt.Errorf("%w: promised %s, but found %s", errHalfFormed, strings.Join(m.Initial, ","), strings.Join(initial, ","))
	}
	for _, p := range peers {
		if p.Membership.State != StatePromised || !slices.Equal(p.Membership.Initial, m.Initial) {
			return m, nil
		}
	}
	return Membership{State: StateFormed, Initial: m.Initial, Formation: FormationID(cluster, m.Initial)}, nil
}

// CheckShards returns an error if the live peers' number of shards differs from shards, the local number. After an error, a
// directory that is not a member yet must not call Advance. A number of 0 means unknown, and matches any number.
func (m Membership) CheckShards(shards uint32, peers map[string]PeerView) error {
	var memberErr, founderErr error
	for _, name := range slices.Sorted(maps.Keys(peers)) {
		p := peers[name]
		agrees := p.Shards == shards || p.Shards == 0 || shards == 0
		switch {
		case agrees && p.Membership.Member():
			// One agreeing member is enough, so that a misconfigured peer cannot prevent this node from joining.
			return nil
		case p.Membership.Member():
			memberErr = fmt.Errorf("cluster.shards is %d, but the cluster has %d according to node %s; "+
				"set cluster.shards to %[2]d and restart this node", shards, p.Shards, name)
		case !agrees && m.State == StateRestored:
			// A peer with another number of shards would never join. If this node formed anyway, it could accept messages as the
			// only voter.
			return fmt.Errorf("cluster.shards is %d on %s, but the backup has %d; set it to %[3]d there, and restart that node",
				p.Shards, name, shards)
		case !agrees && founderErr == nil:
			// Neither node is in a cluster yet, so either number may be wrong. The error therefore blames neither node.
			founderErr = fmt.Errorf("cluster.shards is %d on this node, but %d on %s; set it identically on all nodes",
				shards, p.Shards, name)
		}
	}
	return cmp.Or(memberErr, founderErr)
}

// checkEmpty returns an error if a peer of a restored directory has data of its own.
func checkEmpty(peers map[string]PeerView) error {
	for _, name := range slices.Sorted(maps.Keys(peers)) {
		switch m := peers[name].Membership; {
		case m.State == StateRestored:
			return fmt.Errorf("a backup was restored on both this node and %s; keep it on one node, and start all others with "+
				"empty data directories", name)
		case m.Member():
			return fmt.Errorf("this node was restored from a backup, but %s already belongs to a cluster; to use the backup, "+
				"stop all other nodes, move their data directories away and start them again; to join that cluster instead, "+
				"empty this node's data directory", name)
		}
	}
	return nil
}

// join returns the membership for joining a formed cluster, if a peer belongs to one.
func (m Membership) join(self string, peers map[string]PeerView) (next Membership, found bool, err error) {
	for _, p := range peers {
		f := p.Membership
		if !f.Member() {
			continue
		}
		if found && f.Formation != next.Formation {
			return m, true, errTwoClusters
		}
		found = true
		next = f.Joined()
		if slices.Contains(f.Initial, self) {
			// The cluster lists this directory as a founder, and every founder synced its promise before the cluster formed. If
			// the promise is missing, the directory must have been reverted to an older copy.
			if m.State != StatePromised || !slices.Equal(m.Initial, f.Initial) {
				return m, true, errOldDirectory
			}
			next.State = StateFormed
		}
	}
	return next, found, nil
}

// FormationID derives a formation's ID from the cluster's name and the sorted directories of the founders.
func FormationID(cluster string, initial []string) string {
	h := sha256.Sum256([]byte(cluster + "\x00" + strings.Join(initial, "\x00")))
	return hex.EncodeToString(h[:16])
}
