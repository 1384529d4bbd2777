// Package storage holds a node's durable data: the Raft log of each group in segment files, the replicated states of all groups
// in one Pebble database, and terms, votes and the node's identity in small files. A State can point to bytes in the group's Log
// instead of copying them; see Pointer.
//
// The package owns the data directory, and is the only package that imports Pebble. Entries, keys and values are opaque bytes.
// Writes wait when the disk is full. A failed or corrupt disk terminates the process through Config.Fatal.
//
// errors.go lists the errors that callers can handle. Any other error from a Log or a State is final: Config.Fatal has been
// called, and all later calls return the same error.
//
// # Terms
//
// Logs and states:
//
//   - state: one group's keys and values, and the index of the last applied entry ([State]). A commit ([Batch.Commit]) is not
//     synced, and becomes durable only when Pebble flushes.
//   - segment: a file with consecutive entries of one log. The log's segment list says which segments and entries are valid.
//   - tail: the newest entries of a log.
//   - snapshot record: the index up to which the durable state includes the log, so that the log can be truncated there
//     ([SnapshotRecord]). A Pebble snapshot, which is a read view of the database, is unrelated.
//   - manifest: Pebble's list of the database's tables, not the YAML file of the glossary.
//   - watermark: a stored lower bound on what has been synced. Data that ends below its watermark was damaged, and not merely
//     torn by a crash. The tail watermark covers the entries that were synced since the watermark file was last written.
//   - reseed: to discard a replica's log, term and vote, and any state that points into the log, so that the replica can rejoin
//     its group under a new ID ([Log.Reseed]).
//   - generation: how often a group's log has been reseeded or discarded in this directory ([Log.Generation]).
//   - hard state: a group's generation, term and vote. The votes file holds the hard state of all groups.
//   - epoch: a count of the times that the directory was opened ([Identity.Epoch]). The epochs of the glossary and of package
//     raft are unrelated.
//
// Payloads:
//
//   - payload: a range of bytes in an applied entry, such as a message, which a [Pointer] identifies.
//   - reference: a key whose value starts with a Pointer ([Batch.SetReference]). A payload is live while it has a reference,
//     and dead afterwards.
//   - series: the references whose keys differ only in the last eight bytes, which are the reference's number.
//   - summary: a record of the key ranges of an entry's references, used to find the entry's live payloads. A supplement is a
//     further summary, for the references that a later entry has copied.
//   - window: a range of entries whose live payloads are processed in memory together. The glossary's window is unrelated.
//   - retired: all entries of the segment have been truncated from the log, and the file remains only for its payloads.
//   - collector: the background task that frees the disk space of dead payloads, in periodic rounds (collect.go).
//   - extent: a range of entries that the collector checks as a unit, usually one retired segment.
//   - move: to copy a segment's live payloads into the state database. This is not the glossary's move of a replica.
//
// Copies and disk space:
//
//   - export: a copy of a state and its live payloads at one applied index, which is read in checksummed chunks ([Export]).
//   - staged: written to disk beside the state by an [Import], which replaces the state once all chunks of the export are there.
//   - space level: how low the free disk space is: SpaceOK, SpaceWarn, SpaceLow or SpaceFull ([SpaceLevel]).
//   - reserve file: a file that only occupies space, and is deleted when the disk fills up so that writes can continue.
//   - guard: the wrapper around the file system that makes writes wait and retry on a full disk (guard.go).
//
// # Life cycle of a segment
//
//  1. The segment is added to the segment list, and entries are appended.
//  2. The segment is sealed when it is full, when the tail is truncated, or before the first append after a restart. Sealing adds
//     a table of the entries' offsets, and the file never changes again.
//  3. The segment is retired when [Log.TruncateBefore] has removed its last entry.
//  4. The collector deletes the segment when no payload is live. If the segment stays sparse, which normally means at most half
//     live, the collector moves the live payloads and then deletes the segment.
package storage
