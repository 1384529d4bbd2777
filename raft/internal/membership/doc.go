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
package membership
