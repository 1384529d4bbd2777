// Package rafterr defines the public errors of package raft that its parts also return or match. Package raft exports
// them under the same names, and documents them.
package rafterr

import "errors"

// Match these errors with errors.Is.
var (
	ErrNotLeader    = errors.New("not the leader")
	ErrClosed       = errors.New("raft is closed")
	ErrInconsistent = errors.New("inconsistent data on disk")
)
