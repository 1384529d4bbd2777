// Package raft replicates commands. A Node runs many Raft groups over one listener. Each Group orders the commands of one
// StateMachine, stores the commands on a quorum of disks and applies them on every replica.
//
// Consensus comes from hashicorp/raft, whose types are not part of the API. The package adds cluster formation and membership,
// command sequencing, replicated time, backpressure, log truncation by size, resumable snapshot transfer, leader balancing, and a
// watchdog for stalled disks and leaders.
//
// Commands are opaque bytes, and package storage owns the disk. DESIGN.md explains the invariants and the internal packages.
//
// # Terms
//
// Nodes and replicas:
//
//   - directory: a node's data directory, named "name/directory ID". An emptied directory gets a new ID.
//   - server ID: the name of one replica, made of the directory and the log generation, which counts how often the group's log
//     was discarded there. A server ID is never reused.
//   - Roster: the cluster's versioned member list, which also says which members store each group. Group 0 commits the Roster.
//   - configuration: Raft's list of one group's replicas, which the leader changes one step at a time to match the Roster. A
//     [Member] is a replica in that list, whereas a member in the glossary's sense is a [Peer].
//   - status: what a node reports about itself and its replicas (membership.NodeStatus). Nodes poll each other's status on
//     control streams, and a peer is live while its last response is recent.
//   - journal: the node's own durable record of its membership (journal.Record). The journal is not replicated.
//   - instance: one run of hashicorp/raft for a [Group]. A Group can close its instance and open another.
//   - dormant: a Group has no data and no instance, because only other members store the group ([Group.Dormant]).
//   - reseed: to discard a replica's log, and any state that depends on the log, and rejoin the group under a new server ID.
//   - witness: a replica that has lost only payloads (see storage.Pointer) and waits to be reseeded. A witness votes, but does
//     not serve.
//
// Commands:
//
//   - epoch: a period in which the leader accepts proposals ([Leadership.Epoch]). An epoch ends when the leadership is lost or
//     a command fails. The glossary's epoch and storage.Identity.Epoch are unrelated.
//   - elapsed time: the group's replicated clock in milliseconds, which never goes back or jumps. The timeline records the
//     jumps of the wall clock relative to elapsed time; see package clustertime.
//   - position: a command's term, and its number within that term. Both are stored with the command in its envelope. This is
//     not the position of a subscription.
//   - void: every replica skips the command, because it does not directly follow the command that it was built on ([ErrVoid]).
//   - snapshot record: the index up to which the flushed state includes the log. There are no snapshot files: a follower gets
//     an export, which is a copy of the state in chunks. Meanwhile the leader pins (does not truncate) the later entries.
//   - cut: exports of all groups as of one instant, for a backup ([Node.Cut]).
//
// Faults:
//
//   - handover: a leader's voluntary transfer of the leadership to a follower.
//   - stall: work that one node has sent to a node, and that makes no progress ([Stall]). Stalls can cause a handover.
//   - suspended: the watchdog has disconnected the replica, because a log write, an Apply or a handover takes too long.
//   - allowance: the time that is added to timeouts while a quorum's disks are slow ([Group.DiskAllowance]).
//
// Lifetimes of a cluster:
//
//   - formation: one lifetime of the cluster, begun by the first start, a recovery or a restore ([Formation]). The glossary
//     uses the word only for the step that begins the first. Founders form the cluster, and other nodes join later.
//   - predecessor: a formation that a later formation was recovered from. [Formation.Generation] orders recoveries, and is not
//     the log generation.
//   - unlisted caller: a member of a cluster with the same name that polls this node, although this node does not list it.
//   - pending: a recovered node is still checking that no predecessor is serving, and starts no replica yet.
//   - excluded: the directory may never serve again, because its node was removed or fenced ([Node.Excluded]).
//
// # Life cycle of a replica
//
//  1. The Group waits until the node has formed or joined a cluster, and is dormant while the Roster places the group elsewhere.
//  2. The Group opens an instance. A founder's first replica votes at once. The leader adds any other replica as a non-voter,
//     and promotes the replica once it has caught up.
//  3. If the replica is damaged, it is reseeded and returns to step 2. If the group moves away, the replica is discarded and
//     the Group becomes dormant. If the node is excluded, the replica stops permanently.
package raft
