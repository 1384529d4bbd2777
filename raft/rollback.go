package raft

import (
	"maps"

	"github.com/posthouse/posthouse/raft/internal/journal"
	"github.com/posthouse/posthouse/raft/internal/membership"
	"github.com/posthouse/posthouse/raft/internal/peerset"
)

// This file detects that a peer was rolled back: it runs on an older copy of its data directory, for example after a virtual
// machine was reverted. This node remembers two things about each peer's data directory:
//   - The latest incarnation: a number and a nonce that identify one start of the peer. Every start raises the number.
//   - The observations: the terms and commit indexes that the directory has reported.
//
// A peer that returns with older values was rolled back. internal/membership/rollback.go has the details.

// verifyIncarnation returns membership.ErrRolledBack if a peer's directory was rolled back, and persists the incarnation if it is
// valid.
//
// A new incarnation is verified by comparing reported, the peer's current status, with the earlier observations. reported is nil
// if the connection carries only one Raft group's traffic. If there are observations to compare, the result is then
// membership.ErrUnverified.
func (n *Node) verifyIncarnation(directory string, o membership.Incarnation, reported *membership.NodeStatus) error {
	seen, ok := n.record().Seen[directory]
	switch {
	case ok && seen == o:
		return nil
	case ok && o.Number <= seen.Number:
		// Every start raises the number, but another start has already used this number or a higher one.
		return membership.ErrRolledBack
	}
	// The incarnation is new. That is a normal restart, unless one of the peer's replicas is behind the observations.
	if err := n.observationsOf(directory).Check(reported, n.cfg.Shards); err != nil {
		// If the check lacked a status, poll the peer to get one. If a status failed the check, do not poll: the response would
		// fail too and trigger another poll, in a loop.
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

// persistObservations writes the observations of an unreachable peer to disk. Otherwise this node would forget them in a restart,
// and could not detect that the peer was rolled back meanwhile.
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
