// Package raft replicates commands. A Node runs many Raft groups over one listener. Each Group orders the commands of one
// StateMachine, stores the commands on a quorum of disks and applies them on every replica.
//
// Consensus comes from hashicorp/raft, whose types are not part of the API. The package adds cluster formation and membership,
// command sequencing, replicated time, backpressure, log truncation by size, resumable snapshot transfer, leader balancing, and a
// watchdog for stalled disks and leaders.
//
// Commands are opaque bytes, and package storage owns the disk. DESIGN.md explains the invariants and the internal packages.
package raft
