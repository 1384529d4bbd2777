// Package snapshot records a group's snapshots, and copies the group's state from the leader to a follower.
//
// There are no snapshot files. The state database is the snapshot, and a record in the database gives the snapshot's index
// (Store). A transfer takes these steps:
//
//  1. The Sender pins the leader's log, which prevents truncation (pin.go), and offers an export of the state on a separate
//     stream (wire.go).
//  2. The Receiver requests the chunks one at a time, and stages the chunks on disk beside the live state.
//  3. The Sender lets Raft send InstallSnapshot, without a body.
//  4. The Receiver replaces the state and the record atomically.
//  5. The follower appends the pinned entries, and the Sender releases the pin.
//
// Invariants:
//
//   - The record is never ahead of the flushed state, and never moves backwards.
//   - The live state is unchanged until Raft has accepted the snapshot.
//   - A follower that is slower than the publishers costs the leader only spare disk space.
package snapshot
