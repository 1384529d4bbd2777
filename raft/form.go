package raft

import (
	"errors"
	"fmt"
	"slices"

	"github.com/posthouse/posthouse/raft/internal/journal"
	"github.com/posthouse/posthouse/raft/internal/membership"
)

// form advances cluster formation, the process by which a node with an empty data directory becomes a member, as far as the live
// peers allow. The node first promises to form a cluster with exactly the configured nodes, and becomes a founder once all of
// them have made the same promise. If the cluster already exists, the node joins it instead. membership.Membership.Advance has
// the rules.
//
// form does nothing until the first group is open, so that a process that fails before opening a group does not form a cluster.
func (n *Node) form() error {
	n.roster.writeMu.Lock()
	defer n.roster.writeMu.Unlock()
	// Each iteration takes one step and syncs the result to disk. A single node needs no peer, and takes all steps in one call.
	for {
		m := n.record().Membership
		if m.Member() || len(n.groupIDs()) == 0 {
			return nil
		}
		peers := n.livePeers()
		next, err := m.Advance(n.cfg.Store.Identity().Cluster, n.self, n.names, peers)
		if err == nil {
			// Check at every step, because a node can restart with a different number of shards between two steps.
			err = m.CheckShards(n.cfg.Shards, peers)
		}
		if err == nil && m.State == membership.StateEmpty && next.State == membership.StatePromised {
			// A promise cannot be withdrawn, so check for a wrong configuration first. If the node has no configured peers, the
			// operator may have forgotten to list the members of an existing cluster. So a node that has a listener waits to see
			// whether such a member polls it.
			var ok bool
			if ok, err = n.unlistedCallers.mayFormCluster(); !ok {
				next = m
			}
			err = errors.Join(err, n.checkFounders())
		}
		if err != nil {
			// Only the operator can fix this error. The node keeps running, and retries after the next poll.
			n.setProblem(err.Error())
			return nil
		}
		n.setProblem("")
		if next.State == m.State {
			return nil
		}
		roster, ok := n.firstRoster(next)
		if !ok {
			return nil
		}
		if err := n.requireFeatureLevel(roster); err != nil {
			return err
		}
		if err := n.updateRecord(func(r *journal.Record) { r.Membership, r.Roster = next, roster }); err != nil {
			return err
		}
		n.logger.Info("cluster formation has advanced", "state", string(next.State), "formation", next.Formation, "initial", next.Initial)
		n.peers.PollAll() // the next step depends on the peers' states
		if next.Member() {
			n.roster.publish()
			close(n.formed)
			return nil
		}
	}
}

// checkFounders returns an error if a peer's Config.Replicas differs from this node's.
func (n *Node) checkFounders() error {
	for _, s := range n.peers.Statuses() {
		if s.Replicas != n.cfg.Replicas {
			return fmt.Errorf("cluster.replicas is %d on this node, but %d on %s; set it identically on all nodes",
				n.cfg.Replicas, s.Replicas, membership.NodeOf(s.Self))
		}
	}
	return nil
}

// firstRoster returns the Roster (member list) with which this node enters the formation state m, or false if the node must wait.
// A founder starts with the configured nodes. Any other node joins only if the newest Roster among the peers lists the node.
func (n *Node) firstRoster(m membership.Membership) (Roster, bool) {
	if !m.Member() {
		return Roster{}, true
	}
	// Find the newest Roster among the peers of the same cluster (Membership.Formation), and the highest feature level that all
	// nodes support.
	var newest Roster
	level := n.cfg.Store.FeatureLevel()
	for _, p := range n.peers.Members() {
		if s := p.Last; s != nil {
			level = min(level, s.Features)
			if s.Membership.Formation == m.Formation && s.Roster != nil && s.Roster.Version > newest.Version {
				newest = *s.Roster
			}
		}
	}
	if restored := n.record().Roster; m.State == membership.StateFormed && m.Generation > 0 {
		// This directory was restored from a backup. The restore marked all the old members as removed. The configured nodes
		// replace them, and may reuse their names. A recovered directory never gets here, because it is already a member.
		restored.Nodes = membership.SeedRoster(n.Name(), n.cfg.Peers).Nodes
		reused := func(name string) bool { return membership.Staying(restored, name) }
		restored.Removed = slices.DeleteFunc(slices.Clone(restored.Removed), reused)
		restored.Replicas = n.cfg.Replicas
		return membership.PlaceAtOnce(restored, n.zoneReports()), true
	}
	if m.State == membership.StateFormed {
		r := membership.SeedRoster(n.Name(), n.cfg.Peers)
		r.Version = 1
		r.Replicas = n.cfg.Replicas
		r.FeatureLevel = level
		if newest.Version > 0 {
			// Another founder has finished formation first, and has already chosen the feature level.
			r.FeatureLevel = newest.FeatureLevel
		}
		return r, true
	}
	listed := membership.Staying(newest, n.Name())
	n.mu.Lock()
	logged := n.unlisted
	n.unlisted = !listed
	n.mu.Unlock()
	if !listed && !logged {
		n.logger.Info("the cluster exists; this node waits to be added to it")
	}
	return newest, listed
}

// setProblem records why this node cannot join the cluster, and logs the problem if it has changed. "" clears the problem.
func (n *Node) setProblem(problem string) {
	n.mu.Lock()
	// Once this directory is known to have been rolled back to an older copy, keep that message, because the problem is
	// permanent.
	changed := n.problem != problem && !n.rolledBack
	if changed {
		n.problem = problem
	}
	n.mu.Unlock()
	if changed && problem != "" {
		n.logger.Error("this node cannot join the cluster", "reason", problem)
	}
}
