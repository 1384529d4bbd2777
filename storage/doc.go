// Package storage holds a node's durable data: the Raft log of each group in segment files, the replicated states of all groups
// in one Pebble database, and terms, votes and the node's identity in small files. A State can point to bytes in the group's Log
// instead of copying them; see Pointer.
//
// The package owns the data directory, and is the only package that imports Pebble. Entries, keys and values are opaque bytes.
// Writes wait when the disk is full. A failed or corrupt disk terminates the process through Config.Fatal.
//
// errors.go lists the errors that callers can handle. Any other error from a Log or a State is final: Config.Fatal has been
// called, and all later calls return the same error.
package storage
