package raft

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/posthouse/posthouse/raft/internal/journal"
	"github.com/posthouse/posthouse/raft/internal/membership"
)

// ErrNoData is returned by Assess and Recover for a data directory that has no replica to recover from.
var ErrNoData = errors.New("the data directory holds no data of a cluster")

// Assessment describes a data directory and the other members, so that an operator can decide whether to recover the cluster from
// that directory. A recovery forms a new cluster from the surviving data when the old cluster has lost its quorum. The recovery
// can also use imports: copies of groups that were exported from the directories of other members.
type Assessment struct {
	Interrupted bool   // an earlier recovery has not finished
	Excluded    string // why the directory may never serve again (its node was removed or fenced), or ""
	Damaged     bool   // a replica in this directory is damaged, even if an import replaces it
	// Merged means that the recovery depends on several directories, because there are imports or because not every member stores
	// every group.
	Merged   bool
	Outdated []string // the nodes that have run again since their groups were exported
	Replicas []ReplicaAssessment
	Members  []MemberAssessment // the other members
	// RefusalReason says why the cluster must not be recovered from this directory at present, and what to do instead. It is ""
	// if the responses of the members show no such reason.
	RefusalReason string
}

// ReplicaAssessment describes the copy of one group that a recovery would use.
type ReplicaAssessment struct {
	Group     uint32
	Node      string    // the node that the copy comes from; "" if there is no copy
	Source    int       // 0 if the copy is in this directory; otherwise the number of the import, counting from 1
	LastIndex uint64    // 0 if there is no copy
	LastWrite time.Time // when the leader wrote the entry at LastIndex; zero if unknown
	// Committed is the highest index that another member is known to have committed, and CommittedBy names that member. This is a
	// lower bound, because the group may have committed later entries too.
	Committed   uint64
	CommittedBy string
	Voter       bool  // false if the replica was still being copied from another node
	Damage      error // what the replica has lost, or nil
	Stale       bool  // the copy may be outdated, because the group has since moved to other nodes
	Confirmed   bool  // the copy has every committed entry, because a majority of the voters have nothing newer

	Holders   []string // the members that stored the group
	Unchecked []string // the members that have supplied no import, and may have a better copy

	own membership.Copy // the copy in this directory
}

// MemberAssessment describes the response of another member.
type MemberAssessment struct {
	Name           string
	Err            error    // why there is no response, or nil
	Exported       bool     // an import comes from this member
	OtherFormation bool     // the member is in another formation (cluster lifetime; each recovery or restore starts one)
	Removed        bool     // the member reports that this directory's node was removed, and reports nothing about data
	HasData        bool     // the member has log entries of this formation
	Newer          []uint32 // the groups in which the member has more entries than this directory
}

// Assess reads a data directory that no Node is using, and requests the status of the other members. The requests have no effect
// on the members. Assess uses the fields Store, Peers, Dial, RPCTimeout and Fatal of cfg.
//
// imports has an Inventory (a description of the exported replicas) for each of RecoveryConfig.Imports. The result covers the
// given groups, and every other group that an inventory or a member mentions.
func Assess(ctx context.Context, cfg Config, groups []uint32, imports []Inventory) (Assessment, error) {
	n, err := newNode(cfg.withDefaults())
	if err != nil {
		return Assessment{}, err
	}
	defer n.cancel()
	rec := n.record()
	survivors, err := n.survivors(imports)
	if err != nil {
		return Assessment{}, err
	}
	roster := survivors.Roster()
	a := Assessment{Interrupted: rec.Recovering, Excluded: rec.Excluded, Outdated: survivors.Outdated(), Merged: len(imports) > 0}
	var responses []*membership.NodeStatus
	a.Members, responses = probeMembers(ctx, n, roster)
	for i, m := range a.Members {
		a.Members[i].Exported = slices.ContainsFunc(imports, func(v Inventory) bool { return v.Node() == m.Name })
	}
	ids := slices.Clone(groups)
	for _, v := range survivors {
		ids = slices.AppendSeq(ids, maps.Keys(v.Copies))
	}
	for _, s := range responses {
		for _, gs := range s.Groups {
			ids = append(ids, gs.ID)
		}
	}
	slices.Sort(ids)
	for _, id := range slices.Compact(ids) {
		r := assessReplica(survivors, id)
		a.Replicas = append(a.Replicas, r)
		a.Damaged = a.Damaged || r.own.Damage != ""
		a.Merged = a.Merged || len(r.Holders) < len(roster.Nodes)
	}
	a.compare(n.Name(), rec, responses)
	if a.Merged && a.RefusalReason == "" {
		a.RefusalReason = mergeRefusalReason(survivors, responses)
	}
	return a, context.Cause(ctx)
}

// mergeRefusalReason returns why the copies from several directories must not be merged now, or "". survivors describes this
// directory, followed by the imports.
func mergeRefusalReason(survivors membership.Inventories, responses []*membership.NodeStatus) string {
	own := survivors[0]
	listed, wasListed := own.Roster.Node(own.Node())
	if wasListed && (membership.Survivor{Directory: own.Directory, Since: listed.Since}).RemovedIn(survivors.Roster()) {
		// The members would refuse to join a cluster that was recovered from a removed node; see internal/membership/lineage.go.
		return fmt.Sprintf("node %s was removed from the cluster; export its shards, and recover a current member", own.Node())
	}
	// Refuse while any member with data is running. Even a member that leads no group now can later form a quorum with other
	// members, and then accept messages that no export contains.
	var running []string
	for _, s := range responses {
		hasEntries := slices.ContainsFunc(s.Groups, func(gs membership.GroupStatus) bool { return max(gs.Last, gs.Applied) > 0 })
		if hasEntries && s.Membership.Formation == own.Formation && !s.Excluded {
			running = append(running, membership.NodeOf(s.Self))
		}
	}
	if len(running) > 0 {
		return fmt.Sprintf("members are still running with data: %s; stop them all, and only then export their shards",
			strings.Join(running, ", "))
	}
	return ""
}

// probeMembers returns all other members, and the responses of the reachable members. The result includes nodes that only
// Config.Peers lists, because such nodes may have been added while this node was down.
func probeMembers(ctx context.Context, n *Node, roster Roster) (members []MemberAssessment, responses []*membership.NodeStatus) {
	roster = membership.WithAddresses(roster, n.cfg.Peers)
	peers := slices.Concat(roster.Nodes, membership.Contacts(roster, n.cfg.Peers))
	peers = slices.DeleteFunc(peers, func(p Peer) bool { return p.Name == n.Name() })
	members, responses = make([]MemberAssessment, len(peers)), make([]*membership.NodeStatus, len(peers))
	var wg sync.WaitGroup
	for i, p := range peers {
		wg.Go(func() {
			c, err := n.dialControl(ctx, p)
			if err == nil {
				defer c.Close()
				responses[i], err = n.exchange(c, &membership.NodeStatus{Self: n.self, Probe: true})
			}
			if err == nil && membership.NodeOf(responses[i].Self) != p.Name {
				responses[i], err = nil, fmt.Errorf("found node %s at its address", membership.NodeOf(responses[i].Self))
			}
			members[i] = MemberAssessment{Name: p.Name, Err: err}
		})
	}
	wg.Wait()
	return members, slices.DeleteFunc(responses, func(s *membership.NodeStatus) bool { return s == nil })
}

func assessReplica(survivors membership.Inventories, id uint32) ReplicaAssessment {
	c := survivors.Choose(id)
	r := ReplicaAssessment{
		Group: id, Node: membership.NodeOf(c.Replica), Source: c.Source, LastIndex: c.Index, LastWrite: c.LastWrite,
		Committed: c.Commit.Index, CommittedBy: c.Commit.Node, Voter: c.Complete, Confirmed: c.Confirmed, Stale: c.Stale,
		Holders: c.Holders, Unchecked: c.Unchecked, own: survivors[0].CurrentCopy(id),
	}
	if c.Damage != "" {
		r.Damage = errors.New(c.Damage)
	}
	return r
}

// compare checks the members' responses against rec, this directory's record of its membership. It completes a.Members and
// a.Replicas, and sets a.RefusalReason if a recovery is unsafe or unnecessary.
func (a *Assessment) compare(self string, rec journal.Record, responses []*membership.NodeStatus) {
	own := rec.Membership
	listed, _ := rec.Roster.Node(self)
	var same []*membership.NodeStatus
	var withData, leaders, removedBy, original []string
	for _, s := range responses {
		name := membership.NodeOf(s.Self)
		m := &a.Members[slices.IndexFunc(a.Members, func(m MemberAssessment) bool { return m.Name == name })]
		switch theirs := s.Membership; {
		case !theirs.Member() || s.Excluded:
			// Ignore the node's data, because the node has joined no cluster or its directory may never serve again.
			continue
		case theirs.Formation != own.Formation:
			m.OtherFormation = true
			switch {
			case own.Succeeds(theirs):
				// This directory has already been recovered, and the member still belongs to the formation from before that
				// recovery. That is a reason to refuse only if the old formation still has a leader.
				if s.Serving {
					original = append(original, name)
				}
			case theirs.Generation == 0:
				a.RefusalReason = fmt.Sprintf("node %s belongs to another cluster, which has formed from empty data directories; to keep the "+
					"data in this directory, stop all other members, move their data directories away, and repeat this command; "+
					"to keep that cluster instead, move this data directory away and start the node with an empty one", name)
			default:
				a.RefusalReason = fmt.Sprintf("node %s belongs to a cluster that was already recovered, restored or started again; to join "+
					"that one, move this data directory away and start the node with an empty one; to keep the data in this directory "+
					"instead, stop all other members, move their data directories away, and repeat this command", name)
			}
			continue
		case s.Roster != nil && (membership.Survivor{Directory: self, Since: listed.Since}).RemovedIn(*s.Roster):
			m.Removed = true
			removedBy = append(removedBy, name)
			continue
		}
		same = append(same, s)
		for _, gs := range s.Groups {
			r := &a.Replicas[slices.IndexFunc(a.Replicas, func(r ReplicaAssessment) bool { return r.Group == gs.ID })]
			m.HasData = m.HasData || max(gs.Last, gs.Applied) > 0
			if gs.Last > r.LastIndex && !gs.Damaged {
				m.Newer = append(m.Newer, gs.ID)
			}
			if gs.Commit > r.Committed {
				r.Committed = gs.Commit
				r.CommittedBy = name
			}
			if gs.Leader && !slices.Contains(leaders, name) {
				leaders = append(leaders, name)
			}
		}
		if m.HasData {
			withData = append(withData, name)
		}
	}
	// Set the most specific refusal reason. For the case that checks quorums, usable says whether this directory's replicas
	// count. They do only if a node could start from the directory without a recovery.
	usable := !a.Interrupted && a.Excluded == ""
	switch {
	case len(removedBy) > 0:
		a.RefusalReason = fmt.Sprintf("node %s was removed from the cluster, and current members are running (%s); this directory is "+
			"out of date; if the cluster has lost its quorum, recover a current member", self, strings.Join(removedBy, ", "))
	case len(original) > 0:
		a.RefusalReason = fmt.Sprintf("this directory was already recovered, but the original cluster has a quorum and is serving (%s); %s",
			strings.Join(original, ", "), abandonRemedy)
	case a.RefusalReason != "" || len(withData) == 0:
		// Either there already is a refusal reason, or no responding member has data that a recovery could lose.
	case !slices.ContainsFunc(a.Replicas, func(r ReplicaAssessment) bool { return !r.hasQuorum(usable, same) }):
		// Every group has a quorum.
		a.RefusalReason = fmt.Sprintf("the cluster needs no recovery, which could lose messages: a quorum of its members has data "+
			"(reachable: %s); start this node instead, with an empty data directory if this one is refused", strings.Join(withData, ", "))
	case len(leaders) > 0:
		// Some groups have lost their quorum, but others have a leader.
		a.RefusalReason = fmt.Sprintf("a part of the cluster still accepts messages, which a recovery would lose; stop %s first, "+
			"and then compare the nodes with --dry-run", strings.Join(withData, ", "))
	}
}

// hasQuorum reports whether the intact replicas of the responding members form a quorum of r's group. If usable is set, the
// replica in this directory counts too, provided that it is intact. The list of voters is taken from the replica with the longest
// log.
func (r ReplicaAssessment) hasQuorum(usable bool, responses []*membership.NodeStatus) bool {
	var intact, voters []string
	var last uint64
	if usable && r.own.Usable() {
		intact = []string{r.own.Replica}
		voters = r.own.Voters
		last = r.own.Index
	}
	for _, s := range responses {
		if gs := cmp.Or(s.Group(r.Group), &membership.GroupStatus{}); len(gs.Voters) > 0 && !gs.Damaged {
			intact = append(intact, gs.Replica)
			if gs.Last > last {
				voters, last = gs.Voters, gs.Last
			}
		}
	}
	return len(slices.DeleteFunc(intact, func(id string) bool { return !slices.Contains(voters, id) })) > len(voters)/2
}
