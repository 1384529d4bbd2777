package membership

import (
	"slices"
	"time"

	"github.com/posthouse/posthouse/storage"
)

// NodeStatus is the message in which a node describes itself, as JSON. Nodes poll each other on control streams, and both the
// request and the response are a NodeStatus. A received NodeStatus is shared, and must not be modified.
//
// A formation is one lifetime of the cluster, begun by the first start, a recovery or a restore. The Roster is the cluster's
// member list. doc.go defines the other terms.
type NodeStatus struct {
	Self        string // the node's name and the ID of its data directory, as "name/ID"
	Incarnation Incarnation
	Names       []string // the configured nodes
	Membership  Membership
	Clock       int64 // Unix milliseconds
	Free        int64 // free bytes on the volume
	Total       int64 // size of the volume in bytes
	LowSpace    int64 // the free bytes below which the node throttles publishers
	Level       storage.SpaceLevel
	SyncTime    time.Duration `json:",omitempty"` // how long a sync takes; see raft/slow_disks.go
	Zone        string        `json:",omitempty"` // the node's failure domain, or ""
	Replicas    int           `json:",omitempty"` // the configured number of replicas per shard; 0 for all members
	Shards      uint32        `json:",omitempty"` // the configured number of shards, or 0 if unknown
	Features    uint32        // the highest feature level that the node supports
	Groups      []GroupStatus
	Stalls      []Stall `json:",omitempty"` // work that this node has sent and that makes no progress
	Refused     string  `json:",omitempty"` // in a response: why the requester is refused
	Excluded    bool    `json:",omitempty"` // the data directory must never serve again; see Node.Excluded
	Serving     bool    `json:",omitempty"` // at least one of the node's groups has a leader
	Crashing    bool    `json:",omitempty"` // the node has crashed repeatedly; see raft.Config.CrashingUntil
	Disowns     bool    `json:",omitempty"` // in a response: the responder rejects the requester's formation; see lineage.go
	// In a request: the sender is not running (see raft.Assess and raft.OccupiedPeers), so the request must have no effect.
	Probe bool `json:",omitempty"`

	// Links describes the node's connection to each other member, by name. Earlier releases do not send this field.
	Links map[string]Link `json:",omitempty"`

	// In a response: the addresses of the responder's Raft port and router, as listed in its own Config.Peers.
	Address, Router string `json:",omitempty"`

	RosterVersion uint64
	Roster        *Roster  `json:",omitempty"` // in a response, if the requester has an older version or another formation
	GroupIDs      []uint32 `json:",omitempty"` // replaces Groups in a response to a non-member, which gets no details
}

// Link describes one direction of the connection between two members: from the reporting node to a peer.
type Link struct {
	// Contact is how long the peer has responded on its Raft port without interruption, or 0 if the peer is not live.
	Contact time.Duration `json:",omitempty"`
	// RaftLost and RouterLost report that the peer's port has been unreachable for StallTimeout, or ever since the
	// reporting node started.
	RaftLost, RouterLost bool `json:",omitempty"`
}

// GroupStatus describes one replica in a status.
type GroupStatus struct {
	ID      uint32
	Replica string
	Dormant bool `json:",omitempty"` // Only other members store the group. Of the fields below, only Opened is then set.
	Term    uint64
	Leader  bool
	Last    uint64
	Commit  uint64
	Applied uint64
	Elapsed ElapsedReport
	// Config is the index of the latest configuration that the replica has applied. Members holds the server IDs in that
	// configuration, and Nonvoters holds the subset that does not vote.
	Config    uint64
	Members   []string
	Nonvoters []string `json:",omitempty"`
	// Voters holds the voters of the replica's latest configuration, committed or not. It is empty unless Raft is running.
	Voters   []string `json:",omitempty"`
	CaughtUp bool     `json:",omitempty"` // the replica is intact, and has reached the leader's commit index as a voter
	Lagging  bool     `json:",omitempty"` // the replica lacks entries that were committed a few seconds ago; 0.1.0 never sets it
	Damaged  bool     `json:",omitempty"` // the replica has lost data, and does not serve
	Problem  string   `json:",omitempty"` // describes the damage, or why the replica has stopped
	// Size is the disk space of the replica in bytes, or 0 if it is unknown. It may be a few seconds old.
	Size     int64    `json:",omitempty"`
	Transfer Transfer `json:",omitzero"`
	// SourceTerm is the term in which the replica, as leader, last offered a follower a snapshot whose transfer it can still
	// resume, or 0. A new leader that sees it tries to give the leadership back instead of restarting the transfer; see
	// raft/snapshot_source.go.
	SourceTerm uint64 `json:",omitempty"`
	// MemberAt is the index of the latest committed configuration known to include this replica, or 0. If a later configuration
	// lacks the replica, the leader can tell that the replica was removed, rather than not yet added.
	MemberAt uint64
	// Opened is the durable state that the replica had when opened, or nil if the replica was too damaged to vote. Peers compare
	// it with the replica's earlier reports to detect a rolled-back directory (rollback.go).
	Opened *DurableState `json:",omitempty"`
	// Handover is the latest case, as far as this replica knows, in which a leader made no progress and gave up the leadership.
	Handover Handover `json:",omitzero"`
	// Comparison is the replica's part in the latest comparison of the group's replicas.
	Comparison ComparisonStatus `json:",omitzero"`
}

// KeepsUp reports whether the replica has caught up, and does not lag now.
func (s *GroupStatus) KeepsUp() bool { return s.CaughtUp && !s.Lagging }

// ComparisonStatus is a replica's part in a round of comparison. In a round, every replica hashes its state at the same log
// entry, and the leader commits a verdict that lists the replicas that differ. See raft/compare.go.
type ComparisonStatus struct {
	Round   int64  // the latest round that the replica has applied, or 0
	Request uint64 `json:",omitempty"` // identifies the operator's request (Roster.Compare) that the round serves
	Hashing bool   `json:",omitempty"`
	Read    int64  `json:",omitempty"` // bytes hashed so far
	Hash    string `json:",omitempty"` // empty during hashing, and if hashing was interrupted

	Judged   bool  `json:",omitempty"` // the round has a verdict, which includes a hash from this replica
	Finished int64 `json:",omitempty"` // the time of the latest verdict of any round, in Unix milliseconds
	Differs  bool  `json:",omitempty"` // that verdict found this replica to differ
}

// Group returns the status of the replica of a group, or nil if the node has not reported one.
func (s *NodeStatus) Group(id uint32) *GroupStatus {
	for i := range s.Groups {
		if s.Groups[i].ID == id {
			return &s.Groups[i]
		}
	}
	return nil
}

// IdleSince reports whether the node has been idle since an earlier status, or false if that status is nil. A node is idle if it
// is a member, reports no stalls, and has the same disk space level, Roster version and replica progress as before. An idle node
// may still have a damaged replica or a full disk.
func (s *NodeStatus) IdleSince(before *NodeStatus) bool {
	return before != nil && s.Membership.Member() && len(s.Stalls) == 0 && s.Level == before.Level &&
		s.RosterVersion == before.RosterVersion && slices.EqualFunc(s.Groups, before.Groups, func(a, b GroupStatus) bool {
		return a.Term == b.Term && a.Leader == b.Leader && a.Last == b.Last && a.Applied == b.Applied
	})
}

func (s *NodeStatus) groupIDs() []uint32 {
	ids := slices.Clone(s.GroupIDs)
	for _, gs := range s.Groups {
		ids = append(ids, gs.ID)
	}
	return ids
}

// Transfer is the progress of the snapshot that a replica is receiving, in bytes, or zero if there is no transfer. Size is an
// estimate, and at least Received.
type Transfer struct{ Received, Size int64 }

// ElapsedReport is a replica's estimate of the group's elapsed time (the Raft group's monotonic clock), in milliseconds. The
// estimate is based on the last applied command, which Term and N identify.
type ElapsedReport struct {
	Term, N uint64
	Time    int64
}

// SameFormation removes the nodes that do not belong to the formation of nodes[0]. It modifies the slice.
func SameFormation(nodes []*NodeStatus) []*NodeStatus {
	formation := nodes[0].Membership.Formation
	return slices.DeleteFunc(nodes, func(s *NodeStatus) bool { return s.Membership.Formation != formation })
}

// GroupLeader returns the statuses of the node and the replica that lead a group. Both are nil if no replica in nodes leads in
// the highest reported term.
func GroupLeader(group uint32, nodes []*NodeStatus) (node *NodeStatus, replica *GroupStatus) {
	// Find the highest term among the running voters first, in order to ignore a deposed leader that still claims to lead in an
	// older term.
	var term uint64
	for _, s := range nodes {
		if gs := s.Group(group); gs != nil && slices.Contains(gs.Voters, gs.Replica) {
			term = max(term, gs.Term)
		}
	}
	for _, s := range nodes {
		if gs := s.Group(group); gs != nil && gs.Leader && gs.Term == term {
			return s, gs
		}
	}
	return nil, nil
}

// leaderOrLongestLog returns the status of a group's leader. A group can be between leaders at any time, so the fallback is the
// running replica with the longest log. The result is nil if no replica is running.
func leaderOrLongestLog(group uint32, nodes []*NodeStatus) (best *GroupStatus) {
	if _, leader := GroupLeader(group, nodes); leader != nil {
		return leader
	}
	for _, s := range nodes {
		gs := s.Group(group)
		isRunning := gs != nil && len(gs.Voters) > 0
		if isRunning && (best == nil || gs.Last > best.Last) {
			best = gs
		}
	}
	return best
}

// runningVoters returns the server IDs in of.Voters whose replicas are running. A replica is running if its node has a status in
// nodes, still has the replica with that exact server ID, and has Raft open.
func runningVoters(of *GroupStatus, nodes []*NodeStatus) (running []string) {
	for _, s := range nodes {
		if gs := s.Group(of.ID); gs != nil && len(gs.Voters) > 0 && slices.Contains(of.Voters, gs.Replica) {
			running = append(running, gs.Replica)
		}
	}
	return running
}

// statusOf returns the status of the named node, or nil.
func statusOf(name string, nodes []*NodeStatus) *NodeStatus {
	for _, s := range nodes {
		if NodeOf(s.Self) == name {
			return s
		}
	}
	return nil
}
