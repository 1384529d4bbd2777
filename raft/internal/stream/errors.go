package stream

import "errors"

// Reasons why a replica stops sending or receiving. Package raft exports them under the same names, and documents them.
var (
	ErrNotLeader = errors.New("not the leader")
	ErrClosed    = errors.New("raft is closed")
)
