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
package raftstore
