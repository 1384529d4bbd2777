package stream

import "errors"

// Reasons why a replica stops sending or receiving. Package raft exports and documents these errors under the same names.
var (
	ErrNotLeader = errors.New("not the leader")
	ErrClosed    = errors.New("raft is closed")
)
