package raftstore

import "errors"

// ErrInconsistent means that a replica's data on disk contradicts itself, so the replica must not start. It is public as
// raft.ErrInconsistent.
var ErrInconsistent = errors.New("inconsistent data on disk")
