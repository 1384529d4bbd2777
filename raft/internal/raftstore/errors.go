package raftstore

import "errors"

// ErrInconsistent is public as raft.ErrInconsistent, and documented there.
var ErrInconsistent = errors.New("inconsistent data on disk")
