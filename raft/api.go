package raft

import (
	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/raft/internal/membership"
	"github.com/posthouse/posthouse/storage"
)

// Entry is a committed command, as passed to StateMachine.Apply.
type Entry struct {
	Index uint64
	Term  uint64
	// Time is the group's elapsed time (its replicated clock, which never jumps) in milliseconds. It is never lower than in the
	// previous entry.
	Time int64
	// Timeline converts elapsed times to ages and wall-clock times. It is the same on all replicas at this entry.
	Timeline *clustertime.Timeline
	// Data is the command. The slice is valid until Apply returns, and must not be modified. The state can refer to a part of
	// Data with a storage.Pointer.
	Data []byte
}

// StateMachine is the replicated state of a group. Its methods are never called concurrently. State keys that begin
// with a zero byte are reserved for this package.
type StateMachine interface {
	// Apply executes a command. It is called on every replica, in log order, except for void commands, which every replica skips
	// (see ErrVoid). Apply must be deterministic, and may write only to b. The result is returned to the proposer. After a
	// restart, commands whose writes were not yet durable are applied again.
	Apply(b *storage.Batch, e Entry) any

	// Applied is called once the entry at index is visible to readers of the state. The entry is durable in a quorum's
	// logs. Applied is also called for entries that Apply does not see, such as void commands and configurations.
	Applied(index uint64)

	// Restore reloads in-memory state from storage. It is called before the first Apply, after a snapshot has replaced the state,
	// and after a damaged replica has discarded the state.
	Restore() error
}

// Leadership is a replica's view of its group's leader.
type Leadership struct {
	// Leader is true if this replica is the leader, and has applied everything that was committed before the current Epoch began.
	Leader bool
	// Term is the current Raft term.
	Term uint64
	// Epoch identifies the period in which commands may be proposed, and is 0 unless Leader is true. An epoch ends when
	// leadership is lost or any command of the epoch fails. The caller must then discard anything derived from unapplied
	// commands. Epochs increase, and are local to this process.
	Epoch uint64
	// LeaderNode is the name of the leader's node, or "" if the leader is unknown. LeaderNode can name this node before Leader is
	// true.
	LeaderNode string
}

// Member is a replica in the group's latest configuration (Raft's list of replicas).
type Member = membership.Member

// Report is the latest status that this node has received from a member.
type Report struct {
	Member
	Live      bool // the status arrived recently, from this replica at its configured address
	DiskFree  int64
	DiskTotal int64 // in bytes; 0 if unknown
	DiskLow   int64 // the DiskFree below which DiskLevel is storage.SpaceLow
	DiskLevel storage.SpaceLevel
	Applied   uint64
	LastIndex uint64 // last index in the member's log
	Damaged   bool   // the replica has lost data and does not serve

	FeatureLevel uint32 // the highest feature level that the member supports

	Transfer   Transfer
	Comparison ComparisonStatus

	// In the Report of this node's own replica, the next four fields are set only if the Report comes from Group.Survey.
	CaughtUp bool   // Group.CaughtUp is true, the replica lags by at most a few seconds, and Crashing is false
	Crashing bool   // the member keeps crashing; see Config.CrashingUntil
	Problem  string // the damage, or why the replica has stopped; otherwise ""
	Size     int64  // disk space of the replica in bytes, or 0 if unknown

	// Links describes the connections from the member's node to the other members, by name. It is nil if the member runs an
	// earlier release.
	Links map[string]Link
}

// Link describes one direction of the connection between two members.
type Link = membership.Link

// Transfer is the progress of the snapshot that a replica is receiving, in bytes. The zero value means that no transfer is in
// progress.
type Transfer = membership.Transfer

// ComparisonStatus is a replica's progress and result in the latest comparison of the group's replicas.
type ComparisonStatus = membership.ComparisonStatus

// canTakeOver reports whether leadership may be transferred to the member.
func (r Report) canTakeOver() bool { return !r.Self && r.Voter && r.Live && !r.Damaged }

// Status describes this node's replica of a group, for operators and metrics.
type Status struct {
	Leadership
	// State is "leader", "follower", "candidate", "waiting" (for the cluster to form), "damaged" (not voting until it is copied
	// again), "dormant" (only other members store the group), "removed", "failed" or "closed".
	State         string
	Replica       string
	LastIndex     uint64
	CommitIndex   uint64
	Applied       uint64
	FirstIndex    uint64
	LogBytes      int64
	SnapshotIndex uint64
	Proposals     int // queued or in flight
	ProposalBytes int
	Suspended     bool  // the watchdog has disconnected this replica, for example because its disk stalls
	Installed     int64 // snapshots installed from a leader since the group was opened

	Damaged bool   // the replica has lost data and does not serve; State shows whether the replica still votes
	Problem string // describes the damage, or why the replica has stopped; otherwise ""
}
