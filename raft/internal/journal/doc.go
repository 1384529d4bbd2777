// Package journal durably stores a node's membership state: the promises that the node made during cluster formation, the Roster,
// and the node's observations of its peers. Every change replaces the whole record atomically, and is synced before Update
// returns. Peers cannot restore the record, so a damaged journal is an error, and is never treated as empty.
//
// # Terms
//
//   - directory: a node's data directory, named "name/directory ID". An emptied directory gets a new ID.
//   - promise: a commitment that a node with an empty directory makes during formation. The node will form a cluster only with
//     one particular list of directories.
//   - formation: the step in which the nodes of a new cluster agree on its member list. The word also means the resulting
//     lifetime of the cluster, which lasts until the next recovery or restore.
//   - Roster: the cluster's versioned member list (membership.Roster).
//   - configuration: Raft's list of one group's replicas.
//   - observation: the highest term and commit index that a peer's replica has reported. Observations reveal a peer whose
//     directory was reverted to an older copy.
package journal
