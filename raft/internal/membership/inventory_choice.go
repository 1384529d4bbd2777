package membership

import (
	"fmt"
	"slices"
)

// When a cluster has lost its quorum, an operator recovers it from the data directories of stopped nodes, each described by an
// Inventory. Several directories may have a copy of the same Raft group. This file chooses the newest copy, and determines how
// certain it is that the copy has every committed entry.

// Inventories describes the directories that a recovery can choose from. The first element is the directory being recovered.
type Inventories []Inventory

// Choice is the copy (a stopped node's replica) of a group that a recovery should use, and what is known about that copy.
type Choice struct {
	Copy       // if no copy is usable, the copy of the directory being recovered
	Source int // the index of the copy's directory in Inventories

	// Complete means that the copy is at least as new as some replica that had caught up with its leader.
	Complete bool
	// Confirmed means that the copy has every committed entry: a majority of the copy's voters have nothing newer, so the copy
	// could win an election.
	Confirmed bool
	// Stale means that the copy may be outdated, because the group has since moved to other nodes: the replicas that make the
	// copy Complete are all on nodes that no longer store the group.
	Stale bool

	Holders   []string // the members that stored the group, sorted
	Unchecked []string // the members without an inventory that may have a better copy; empty if Confirmed
	Commit    Commit   // the highest commit index in any inventory
}

// Check returns an error unless all directories belong to the same cluster and formation as the first directory. A formation is
// one lifetime of the cluster; each recovery or restore starts a new one. Log indexes, and the IDs stored in the groups'
// replicated states, are comparable only within one formation.
func (s Inventories) Check() error {
	own := s[0]
	for _, v := range s[1:] {
		if v.Cluster != own.Cluster {
			return fmt.Errorf("the export of node %q belongs to cluster %q, not %q; leave it out", v.Node(), v.Cluster, own.Cluster)
		}
		if v.Formation != own.Formation {
			return fmt.Errorf("the export of node %q has the formation %q, but this data directory has %q: they belong to different "+
				"clusters with the same name, or a recovery or a restore lies between them; leave it out", v.Node(), v.Formation, own.Formation)
		}
	}
	return nil
}

// Roster returns the newest Roster (the list of members, and of the groups that each stores) in any of the inventories.
func (s Inventories) Roster() Roster {
	newest := s[0].Roster
	for _, v := range s[1:] {
		if v.Roster.Version > newest.Version {
			newest = v.Roster
		}
	}
	return newest
}

// Outdated returns the nodes that are known to have run again after their latest inventory was taken.
func (s Inventories) Outdated() (nodes []string) {
	for _, v := range s[1:] {
		supersedes := func(other Inventory) bool { return other.Directory == v.Directory && other.NextRun > v.NextRun }
		if s.ranAgain(v) && !slices.ContainsFunc(s, supersedes) {
			nodes = append(nodes, v.Node())
		}
	}
	return nodes
}

func (s Inventories) ranAgain(v Inventory) bool {
	return slices.ContainsFunc(s, func(other Inventory) bool {
		run, ok := other.Seen[v.Directory]
		return ok && run >= v.NextRun
	})
}

// Choose returns the newest usable copy of a group. The directory being recovered wins a tie, because its copy need not be
// imported.
func (s Inventories) Choose(group uint32) Choice {
	c := Choice{Copy: s[0].CurrentCopy(group)}
	roster := s.Roster()
	placed := holders(roster, group)
	completeOnHolder := false
	for i, v := range s {
		held := v.CurrentCopy(group)
		better := !c.Usable() || held.Newer(c.Copy)
		if held.Usable() && better {
			c.Copy = held
			c.Source = i
		}
		if v.Commits[group].Index > c.Commit.Index {
			c.Commit = v.Commits[group]
		}
	}
	for _, v := range s {
		// An interrupted recovery may have overwritten the original copy. Compare with the original too, because it still shows
		// how far the log had advanced.
		for _, other := range []Copy{v.Copies[group], v.CurrentCopy(group)} {
			if c.covers(other) && other.complete() {
				c.Complete = true
				completeOnHolder = completeOnHolder || slices.Contains(placed, NodeOf(other.Replica))
			}
		}
	}
	c.Confirmed = s.confirm(group, c)
	// A confirmed copy is never stale, even on a node that the Roster does not assign to the group. That case arises just after a
	// formation or a recovery, when the group's voters have not yet moved to their assigned nodes.
	c.Stale = Placed(roster, group) && c.Complete && !completeOnHolder && !c.Confirmed
	c.Holders = placed
	for _, name := range Names(roster) {
		hasInventory := slices.ContainsFunc(s, func(v Inventory) bool { return v.Node() == name })
		if !hasInventory && c.mayBeBetterOn(name) {
			c.Unchecked = append(c.Unchecked, name)
		}
	}
	return c
}

// mayBeBetterOn reports whether the named member may have a better copy than c.
func (c Choice) mayBeBetterOn(name string) bool {
	switch {
	case c.Confirmed:
		return false
	case !c.Complete || c.Stale:
		// Any member could have a better copy, even one that the group has moved away from.
		return true
	}
	votes := slices.ContainsFunc(c.Voters, func(id string) bool { return NodeOf(id) == name })
	return votes || slices.Contains(c.Holders, name)
}

// covers reports whether the chosen copy has every committed entry that other has.
func (c Choice) covers(other Copy) bool { return c.Usable() && other.Usable() && !other.Newer(c.Copy) }

// confirm reports whether a majority of the chosen copy's voters would vote for that copy in an election.
func (s Inventories) confirm(group uint32, c Choice) bool {
	votes := map[string]bool{}
	for _, v := range s {
		// Do not count a node that has run again since its inventory was taken, because it may have acknowledged newer entries.
		if voter := v.Copies[group]; c.covers(voter) && slices.Contains(c.Voters, voter.Replica) && !s.ranAgain(v) {
			votes[voter.Replica] = true
		}
	}
	return len(votes) > len(c.Voters)/2
}

// holders returns the members that may have a current replica of the group, sorted.
func holders(r Roster, group uint32) (names []string) {
	for _, p := range r.Nodes {
		holds := !Placed(r, group) || r.Hosts(group, p.Name)
		for _, m := range r.Moving {
			// The source of a started move counts too, because its replica votes until the move has finished.
			holds = holds || (m.Group == group && m.From == p.Name)
		}
		if holds {
			names = append(names, p.Name)
		}
	}
	return names
}
