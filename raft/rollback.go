package raft

import (
	"maps"

	"github.com/posthouse/posthouse/raft/internal/journal"
	"github.com/posthouse/posthouse/raft/internal/membership"
	"github.com/posthouse/posthouse/raft/internal/peerset"
)

// A node detects that a peer runs on an older copy of its data directory. internal/membership/rollback.go explains how.

// verifyIncarnation persists a directory's incarnation, or returns membership.ErrRolledBack. reported is the
// directory's status, or nil on a group's stream. A new incarnation of an observed directory must first be verified by
// its status; until then the result is membership.ErrUnverified.
func (n *Node) verifyIncarnation(directory string, o membership.Incarnation, reported *membership.NodeStatus) error {
	seen, ok := n.record().Seen[directory]
	switch {
	case ok && seen == o:
		return nil
	case ok && o.Number <= seen.Number:
		// Another run has already used this number or a higher one.
		return membership.ErrRolledBack
	}
	// The incarnation is new. That is a restart, unless the replicas have less than this node has observed.
	// The observations are the terms and commit indexes that the directory has reported to this node.
	if err := n.observationsOf(directory).Check(reported, n.cfg.Shards); err != nil {
		// A poll helps only if the status is missing. Otherwise it would return the same status, and cause the next poll.
		if reported == nil {
			n.peers.PollNow(membership.NodeOf(directory))
		}
		return err
	}
	valid := true // false if a later incarnation was recorded concurrently
	err := n.updateRecord(func(r *journal.Record) {
		if seen, ok := r.Seen[directory]; ok && o.Number <= seen.Number {
			valid = seen == o
			return
		}
		r.Seen[directory] = o
	})
	if err == nil && !valid {
		return membership.ErrRolledBack
	}
	return err
}

func (n *Node) observationsOf(directory string) membership.Observations {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.observed[directory]
}

// observe records the terms and commit indexes in the status of a verified incarnation.
func (n *Node) observe(s *membership.NodeStatus) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.observed[s.Self] = n.observed[s.Self].With(s)
}

// forgetObservations drops the observations of the directories of removed nodes.
func (n *Node) forgetObservations(removed func(directory string) bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	maps.DeleteFunc(n.observed, func(directory string, _ membership.Observations) bool { return removed(directory) })
}

// persistObservations syncs the observations of an unreachable peer, which may be rolled back while this node restarts.
func (n *Node) persistObservations(p *peerset.Peer) {
	last := n.peers.Get(p.Name).Last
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
	if err := n.updateRecord(func(r *journal.Record) { r.Observed[directory] = k }); err != nil {
		n.logger.Warn("cannot persist the last known state of a peer", "peer", p.Name, "error", err)
	}
}
