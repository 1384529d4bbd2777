package raft

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/raft/internal/identity"
	"github.com/posthouse/posthouse/raft/internal/journal"
	"github.com/posthouse/posthouse/raft/internal/membership"
	"github.com/posthouse/posthouse/raft/internal/raftstore"
	"github.com/posthouse/posthouse/raft/internal/snapshot"
	"github.com/posthouse/posthouse/storage"
)

// ErrNoData is returned by Assess and Recover for a data directory that has no replica to recover from.
var ErrNoData = errors.New("the data directory holds no data of a cluster")

// Assessment describes a data directory and the other members, before a recovery.
type Assessment struct {
	Interrupted bool   // an earlier recovery has not finished
	Excluded    string // why the directory may not serve, or ""; see Node.Excluded
	Replicas    []ReplicaAssessment
	Members     []MemberAssessment // the other members
	// Objection says why the cluster must not be recovered from this directory now, and what to do instead. It is ""
	// if the members that respond give no such reason.
	Objection string
}

// ReplicaAssessment describes one group in the data directory.
type ReplicaAssessment struct {
	Group     uint32
	LastIndex uint64    // 0 if the replica is empty
	LastWrite time.Time // when the leader wrote the entry at LastIndex; zero if unknown
	// Committed is the highest index that another member is known to have committed, and CommittedBy that member.
	// Entries beyond it may exist too.
	Committed   uint64
	CommittedBy string
	Voter       bool  // false if the replica was still being copied from another node
	Damage      error // what the replica has lost, or nil

	replica string
	voters  []string
}

// MemberAssessment describes the response of another member.
type MemberAssessment struct {
	Name    string
	Err     error    // why there is no response, or nil
	Foreign bool     // the member belongs to another formation
	Removed bool     // it reports that this directory's node was removed, and nothing about its data
	HasData bool     // it has entries of this formation
	Newer   []uint32 // the groups in which it has more entries than this directory
}

// Assess reads a data directory that no Node is using, and requests the status of the other members, on which that has
// no effect. It uses Store, Peers, Dial, RPCTimeout and Fatal of cfg. It omits the groups that the directory and the members
// have no trace of.
func Assess(ctx context.Context, cfg Config) (Assessment, error) {
	n, err := newNode(cfg.withDefaults())
	if err != nil {
		return Assessment{}, err
	}
	defer n.cancel()
	rec := n.record()
	if !rec.Membership.Member() || !hasData(cfg.Store) {
		return Assessment{}, ErrNoData
	}
	a := Assessment{Interrupted: rec.Recovering, Excluded: rec.Excluded}
	var responses []*membership.NodeStatus
	a.Members, responses = probeMembers(ctx, n)
	ids := slices.DeleteFunc(cfg.Store.Groups(), func(id uint32) bool { return id >= journal.FirstReservedGroup })
	for _, s := range responses {
		for _, gs := range s.Groups {
			ids = append(ids, gs.ID)
		}
	}
	slices.Sort(ids)
	for _, id := range slices.Compact(ids) {
		r, err := assessReplica(n, id)
		if err != nil {
			return Assessment{}, fmt.Errorf("group %d: %w", id, err)
		}
		a.Replicas = append(a.Replicas, r)
	}
	a.compare(n.Name(), rec, responses)
	return a, context.Cause(ctx)
}

// probeMembers returns all other members, and the responses of those that are reachable. It includes the nodes that only
// Config.Peers lists, because they may have been added while this node was down.
func probeMembers(ctx context.Context, n *Node) (members []MemberAssessment, responses []*membership.NodeStatus) {
	roster := membership.WithAddresses(n.record().Roster, n.cfg.Peers)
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
			if err == nil && identity.NodeOf(responses[i].Self) != p.Name {
				responses[i], err = nil, fmt.Errorf("found node %s at its address", identity.NodeOf(responses[i].Self))
			}
			members[i] = MemberAssessment{Name: p.Name, Err: err}
		})
	}
	wg.Wait()
	return members, slices.DeleteFunc(responses, func(s *membership.NodeStatus) bool { return s == nil })
}

func assessReplica(n *Node, id uint32) (ReplicaAssessment, error) {
	log := n.cfg.Store.Log(id)
	r := ReplicaAssessment{Group: id, replica: identity.ServerID(n.self, log.Generation())}
	state, err := n.cfg.Store.State(id)
	if err != nil {
		return r, err
	}
	r.LastIndex = max(log.Last(), state.Applied())
	r.Damage = replicaDamage(id, log, state)
	for directory, observed := range n.record().Observed {
		if commit := observed[id].Commit; commit > r.Committed {
			r.Committed, r.CommittedBy = commit, identity.NodeOf(directory)
		}
	}
	if r.LastWrite, err = lastWrite(log, state); err != nil {
		return r, err
	}
	c, _, err := latestConfiguration(log, state)
	for _, s := range c.Servers {
		if s.Suffrage == hraft.Voter {
			r.voters = append(r.voters, string(s.ID))
		}
	}
	// An interrupted recovery may have emptied the log before it recorded the configuration.
	r.Voter = slices.Contains(r.voters, r.replica) || n.record().Recovering
	return r, err
}

// lastWrite returns the wall-clock time of the last entry or, if the log has none, of the last applied command.
func lastWrite(log *storage.Log, state *storage.State) (time.Time, error) {
	if e, err := log.Entry(log.Last()); err == nil && !e.AppendedAt.IsZero() {
		return e.AppendedAt, nil
	}
	v, err := state.Get(positionKey)
	if errors.Is(err, storage.ErrNotFound) {
		return time.Time{}, nil
	} else if err != nil {
		return time.Time{}, err
	}
	pos, err := parsePosition(v)
	if err != nil {
		return time.Time{}, err
	}
	var timeline *clustertime.Timeline
	err = (&fsm{state: state}).loadJSON(timelineKey, func(b []byte) error { return json.Unmarshal(b, &timeline) })
	return time.UnixMilli(timeline.Wall(pos.clock)), err
}

// latestConfiguration returns the last configuration in the log, or else that of the snapshot record, if any,
// and its index.
func latestConfiguration(log *storage.Log, state *storage.State) (c hraft.Configuration, at uint64, err error) {
	record, err := snapshot.ReadRecord(state)
	first := max(log.First(), 1)
	if record != nil {
		c, at = record.Configuration, record.ConfigurationIndex
		first = max(first, record.Index+1)
	}
	for index := log.Last(); index >= first && err == nil; index-- {
		var e storage.Entry
		if e, err = log.Entry(index); err == nil && e.Type == uint8(hraft.LogConfiguration) {
			c, err = raftstore.DecodeConfiguration(e.Data)
			return c, index, err
		}
	}
	return c, at, err
}

// compare adds what the members' responses show.
func (a *Assessment) compare(self string, rec journal.Record, responses []*membership.NodeStatus) {
	own := rec.Membership
	listed, _ := rec.Roster.Node(self)
	var same []*membership.NodeStatus
	var withData, leaders, removedBy, original []string
	for _, s := range responses {
		name := identity.NodeOf(s.Self)
		m := &a.Members[slices.IndexFunc(a.Members, func(m MemberAssessment) bool { return m.Name == name })]
		switch theirs := s.Membership; {
		case !theirs.Member() || s.Excluded:
			// The node has joined no cluster, or its directory may never serve again. Its data does not count.
			continue
		case theirs.Formation != own.Formation:
			m.Foreign = true
			switch {
			case own.Succeeds(theirs):
				// This directory was recovered from the member's formation, which matters only if that still has a
				// leader.
				if s.Serving {
					original = append(original, name)
				}
			case theirs.Generation == 0:
				a.Objection = fmt.Sprintf("node %s belongs to another cluster, which has formed from empty data directories; to keep the "+
					"data in this directory, stop all other members, move their data directories away, and repeat this command; "+
					"to keep that cluster instead, move this data directory away and start the node with an empty one", name)
			default:
				a.Objection = fmt.Sprintf("node %s belongs to a cluster that was already recovered, restored or started again; to join "+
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
	// The most specific objection wins. This directory counts towards a quorum only if it could start as it is.
	usable := !a.Interrupted && a.Excluded == ""
	switch {
	case len(removedBy) > 0:
		a.Objection = fmt.Sprintf("node %s was removed from the cluster, and current members are running (%s); this directory is "+
			"out of date; if the cluster has lost its quorum, recover a current member", self, strings.Join(removedBy, ", "))
	case len(original) > 0:
		a.Objection = fmt.Sprintf("this directory was already recovered, but the original cluster has a quorum and is serving (%s); "+
			"move this data directory away and start the node with an empty one", strings.Join(original, ", "))
	case a.Objection != "" || len(withData) == 0:
		// Keep the objection about another formation. Or no responding member has data that a recovery could lose.
	case !slices.ContainsFunc(a.Replicas, func(r ReplicaAssessment) bool { return !r.hasQuorum(usable, same) }):
		// Every group has a quorum.
		a.Objection = fmt.Sprintf("the cluster needs no recovery, which could lose messages: a quorum of its members has data "+
			"(reachable: %s); start this node instead, with an empty data directory if this one is refused", strings.Join(withData, ", "))
	case len(leaders) > 0:
		// Some groups have lost their quorum, but others have a leader.
		a.Objection = fmt.Sprintf("a part of the cluster still accepts messages, which a recovery would lose; stop %s first, "+
			"and then compare the nodes with --dry-run", strings.Join(withData, ", "))
	}
}

// hasQuorum reports whether the intact replicas of the members that have responded are a quorum, together with this one
// if usable is set. The replica with the longest log defines the voters.
func (r ReplicaAssessment) hasQuorum(usable bool, responses []*membership.NodeStatus) bool {
	var intact, voters []string
	var last uint64
	if usable && r.Damage == nil {
		intact, voters, last = []string{r.replica}, r.voters, r.LastIndex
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
