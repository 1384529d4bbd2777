// Package membership holds the rules that decide which nodes belong to a cluster, and when a leader hands over. The rules are
// functions of plain values, without goroutines, locks, clock or disk. Package raft collects the inputs, and then persists and
// acts on the results.
//
//	identity.go       the names of nodes, directories and replicas
//	status.go         NodeStatus: what a node reports about itself, which is the input of all rules
//	formation.go      how empty directories form a cluster exactly once, or join an existing cluster
//	roster.go         the Roster, which is the member list
//	roster_change.go  which changes to the Roster are valid and safe
//	plan.go           which members store each group, and the moves that a change needs
//	reconcile.go      the changes that the leader makes by itself: starting and finishing moves and removals
//	steps.go          how a leader makes its group's configuration match the Roster, without losing the quorum
//	lineage.go        which of two formations yields after a recovery or a restore
//	rollback.go       whether a restarted directory is an older copy
//	inventory*.go     the replicas in stopped directories, and which copy of each group a recovery uses
//	stall.go          whether a stalled leader should hand over, and to which follower
//	handover.go       how often a stalled group may hand over
//
// Names such as Config and Node in the comments refer to package raft.
//
// # Terms
//
// Members and replicas:
//
//   - directory: a node's data directory, named "name/directory ID". An emptied directory gets a new ID.
//   - server ID: the name of one replica, made of the directory and the log generation, which counts how often the group's log
//     was discarded there ([ServerID]).
//   - status: what a node reports about itself and its replicas when polled ([NodeStatus]). A node is live while its last
//     response is recent.
//   - Roster: the cluster's versioned member list, which [RosterGroup] commits. A node hosts a group if the Roster wants a
//     replica of the group on that node ([Roster.Hosts]).
//   - leaving: the member is being removed, but is still in the Roster. The other members are staying. A departing node is
//     either leaving or already removed.
//   - configuration: Raft's list of one group's replicas. A [Member] is a replica in that list, whereas a member in the
//     glossary's sense is a [Peer].
//   - surplus: a replica on a node that the Roster knows, but that does not host the group ([Surplus]).
//   - step: one action by which a leader brings the configuration closer to the Roster, such as a promotion ([Step]).
//   - plan: the moves that have not started ([Roster.Planned]). plan.go describes the life cycle of a move.
//   - repair: a move off a leaving node. A repair may overtake blocked moves.
//
// Formations:
//
//   - formation: one lifetime of the cluster, begun by the first start, a recovery or a restore ([Membership]). The glossary
//     uses the word only for the step that begins the first.
//   - promise: an empty directory's durable commitment to form a cluster with only one list of directories, the founders.
//   - joined: the directory has entered an existing formation, and is not a founder ([StateJoined]).
//   - predecessor: a formation that a later formation was recovered from. The survivor is the directory on which that recovery
//     ran ([Survivor]).
//   - generation of a formation: 0 if formed from empty directories, and otherwise the formation's first Raft term.
//   - supersede: to win against another formation ([Membership.Supersedes]). The loser's members yield: a directory with data
//     is excluded, which means that it never serves again, and a directory without data may join the winner.
//   - pending: a recovered node is still checking that no predecessor is serving, and supersedes no formation yet.
//   - inventory: a description of a stopped node's replicas, called copies, for a recovery to choose from ([Inventory]).
//
// Faults:
//
//   - rolled back: a directory was reverted to an older copy of itself ([ErrRolledBack]).
//   - observation: the highest term and commit index that a peer's replica has reported ([Observation]). A replica that restarts
//     below these values was rolled back.
//   - stall: work that one node has sent to a node, and that makes no progress ([Stall]).
//   - handover: a leader's voluntary transfer of the leadership. After a handover for a stall ([Handover]), the leadership does
//     not return to the stalled node for a time, which is called the penalty.
package membership
