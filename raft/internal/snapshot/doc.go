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
//
// # Terms
//
//   - live state: the storage.State that the replica applies entries to.
//   - record: the storage.SnapshotRecord, which gives the index up to which the flushed state includes the log. Taking a local
//     snapshot only flushes the state and writes the record.
//   - export: a copy of the state at one index, which is read in checksummed pieces called chunks (storage.Export).
//   - offer: the Sender's first message on a stream, which identifies the export and estimates its size.
//   - staged: written to the follower's disk beside the live state, but not yet installed in its place.
//   - transfer: the Sender's state for one follower, in the phases copying (step 2), installing (steps 3 and 4) and replaying
//     (step 5). A transfer can span several attempts ([Request]).
//   - pin: the entries that the leader does not truncate, because the follower will need them after the snapshot.
//   - room: how many bytes the pin may take, given the leader's free disk space (pinRoom).
package snapshot
