package raft

import (
	"errors"
	"maps"

	"github.com/posthouse/posthouse/raft/internal/identity"
)

// A data directory can be rolled back, for example by reverting a virtual machine. Its replicas then forget entries
// that they acknowledged and votes that they cast, so committed entries may survive on only one disk. Peers tell a
// rollback from a restart in two ways:
//
//   - Each open of a directory increments its incarnation number, and peers persist the highest that they have seen. A
//     copy taken while the node was stopped comes back with a number that was already used.
//   - Each replica reports its durable term and last index at the time it was opened. A copy taken while the node was
//     running comes back with the next number, like a restart, but with a lower term or a shorter log than its peers
//     have observed.
//
// A rollback goes unnoticed if it loses only commits that the replica had not yet learned of, or if the peers have lost
// their observations. A node persists its observations of a peer when it loses contact with it.

// durableState is the state of a replica on disk.
type durableState struct {
	Term uint64
	Last uint64 // the last index of the log or of the snapshot
}

// observation is the highest term and commit index that a replica has reported. Neither may ever decrease.
type observation struct {
	Replica string
	Term    uint64
	Commit  uint64
}

// observations holds the observations of one directory, by group.
type observations map[uint32]observation

var (
	errRolledBack = errors.New("this data directory is an older copy, and has lost entries that it acknowledged: " +
		"move it away and start with an empty directory")
	errUnverified = errors.New("the restarted node has not reported all of its groups yet")
)

// verifyIncarnation persists a directory's incarnation, or returns errRolledBack. reported is the directory's status,
// or nil on a group's stream. A new incarnation of an observed directory must first be verified by its status; until
// then the result is errUnverified.
func (n *Node) verifyIncarnation(directory string, o identity.Incarnation, reported *status) error {
	seen, ok := n.record().Seen[directory]
	switch {
	case ok && seen == o:
		return nil
	case ok && o.Number <= seen.Number:
		// Another run has already used this number or a higher one.
		return errRolledBack
	}
	// The incarnation is new. That is a restart, unless the replicas have less than this node has observed.
	if err := n.observationsOf(directory).check(reported); err != nil {
		n.peers.pollNow(identity.NodeOf(directory))
		return err
	}
	valid := true // false if a later incarnation was recorded concurrently
	err := n.updateRecord(func(r *nodeRecord) {
		if seen, ok := r.Seen[directory]; ok && o.Number <= seen.Number {
			valid = seen == o
			return
		}
		r.Seen[directory] = o
	})
	if err == nil && !valid {
		return errRolledBack
	}
	return err
}

// check compares the status of a new incarnation with the observations of its directory.
func (k observations) check(reported *status) error {
	if reported == nil && len(k) > 0 {
		return errUnverified
	}
	for group, known := range k {
		g := reported.group(group)
		switch {
		case g == nil:
			return errUnverified
		case g.Replica != known.Replica || g.Opened == nil: // a new replica, or a damaged one
		case g.Opened.Term < known.Term || g.Opened.Last < known.Commit:
			// The log is compared with the commit index, because a leader may rightly truncate any later entries.
			return errRolledBack
		}
	}
	return nil
}

func (n *Node) observationsOf(directory string) observations {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.observed[directory]
}

// observe records the terms and commit indexes in the status of a verified incarnation.
func (n *Node) observe(s *status) {
	n.mu.Lock()
	defer n.mu.Unlock()
	k := cloneMap(n.observed[s.Self])
	for _, g := range s.Groups {
		current := observation{Replica: g.Replica, Term: g.Term, Commit: g.Commit}
		if previous := k[g.ID]; previous.Replica == current.Replica {
			current.Term, current.Commit = max(current.Term, previous.Term), max(current.Commit, previous.Commit)
		}
		k[g.ID] = current
	}
	n.observed[s.Self] = k
}

// forgetObservations drops the observations of the directories of removed nodes.
func (n *Node) forgetObservations(removed func(directory string) bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	maps.DeleteFunc(n.observed, func(directory string, _ observations) bool { return removed(directory) })
}

// persistObservations syncs the observations of an unreachable peer, which may be rolled back while this node restarts.
func (n *Node) persistObservations(p *peer) {
	last := n.peers.get(p.name).last
	if last == nil {
		return
	}
	directory := last.Self
	n.mu.Lock()
	k := n.observed[directory]
	same := maps.Equal(k, n.rec.Observed[directory])
	n.mu.Unlock()
	if same || n.ctx.Err() != nil {
		return
	}
	if err := n.updateRecord(func(r *nodeRecord) { r.Observed[directory] = k }); err != nil {
		n.logger.Warn("cannot persist the last known state of a peer", "peer", p.name, "error", err)
	}
}
