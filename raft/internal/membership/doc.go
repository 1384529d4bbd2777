// Package membership holds the rules that decide who belongs to a cluster, and when a leader hands over. They are functions
// of plain values, without goroutines, locks, clock or disk. Package raft collects the values, and syncs and acts on the results.
//
//	identity.go       the names of nodes, directories and replicas
//	status.go         NodeStatus: what a node says about itself, which is the input of all rules
//	formation.go      how empty directories form a cluster exactly once, or join one
//	roster.go         the member list
//	roster_change.go  which changes to it are valid and safe
//	plan.go           which members store each group, and the moves that a change needs
//	reconcile.go         the changes that the leader makes by itself: starting and finishing moves and removals
//	steps.go          how a leader moves its group towards it, without losing the quorum
//	lineage.go        which of two formations yields after a recovery or a restore
//	rollback.go       whether a restarted directory is an older copy
//	inventory*.go     the replicas in stopped directories, and which copy of each group a recovery uses
//	stall.go          whether a leader that does not serve should hand over, and to whom
//	handover.go       how often that may happen
//
// Names such as Config and Node in the comments are those of package raft.
package membership
