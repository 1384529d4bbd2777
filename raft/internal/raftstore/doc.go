// Package raftstore adapts a storage.Log to the LogStore and StableStore of hashicorp/raft, and decodes the library's
// configurations safely.
//
//   - A failed write to the log ends the process, so nothing is acknowledged after the failure.
//   - A vote and its term are synced as one record.
//   - "Not found" errors have exactly the value or text that the library compares.
//
// An Operation times each write for the watchdog of package raft.
//
// The library's third store, for snapshots, is snapshot.Store.
//
// # Terms
//
//   - the library, Raft: hashicorp/raft.
//   - configuration: Raft's list of a group's replicas, which is stored as a log entry.
//   - deferred sync: a leader's write and sync that continue after StoreLogs returns, in parallel with replication ([Writes]).
//   - watchdog: the goroutine of package raft that disconnects a replica whose write is slow, and ends the process when the write
//     reaches the hang limit (raft.Config.HangLimit).
//   - exempt time: time that does not count towards the hang limit, such as a wait for disk space ([Operation.Exempt]).
package raftstore
