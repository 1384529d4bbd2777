package raft

import (
	"errors"

	"github.com/posthouse/posthouse/raft/internal/raftstore"
	"github.com/posthouse/posthouse/raft/internal/stream"
)

// Errors of this package, to be matched with errors.Is. ErrNotLeader, ErrOverloaded and ErrVoid mean that a command was not
// applied and never will be. After any other error, the command may still be applied.
var (
	// ErrNotLeader means that this replica does not lead, or that the given epoch (the period in which a leader accepts
	// proposals) has ended.
	ErrNotLeader = stream.ErrNotLeader

	// ErrOverloaded means that the proposal queue is full. The epoch continues.
	ErrOverloaded = errors.New("too many pending proposals")

	// ErrVoid means that the preceding command failed or the term changed, so no replica applies this command. The
	// epoch has ended.
	ErrVoid = errors.New("command is void")

	// ErrUnknown means that the command may or may not be in the log. The state at the start of the next epoch shows whether the
	// command was applied.
	ErrUnknown = errors.New("outcome of the command is unknown")

	// ErrClosed means that the group or node was closed. For a command that was in flight, the error also matches
	// ErrUnknown.
	ErrClosed = stream.ErrClosed

	// ErrNoAddress means that the data directory belongs to a cluster of several nodes, but Config has no Listener.
	ErrNoAddress = errors.New("this node has no address")
	// ErrRemoved means that this replica was removed from the group or replaced. Its directory is no longer needed.
	ErrRemoved = errors.New("this replica was removed")

	// ErrNotMember means that the named node is not a voter of the group.
	ErrNotMember = errors.New("no such member")

	// ErrTimeout means that the context ended before the operation completed. The operation may still take effect.
	ErrTimeout = errors.New("timed out")

	// ErrRecoveryInterrupted means that Recover has started on the data directory and not finished.
	ErrRecoveryInterrupted = errors.New("the recovery of this data directory was interrupted; repeat `posthouse cluster recover`")

	// ErrInconsistent means that the log, the state and the node's membership record on disk disagree, so the replica must not
	// start.
	ErrInconsistent = raftstore.ErrInconsistent
)
