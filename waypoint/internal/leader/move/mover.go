// Package move publishes messages from a backlog to another address: dead letters, and messages that an operator requeues.
//
// A move runs outside the loop, which is the goroutine that owns the state of the shard's leader. The move itself does not change
// the backlog: the leader chooses each message, and drops the message after the move. Repeating a move stores no duplicate,
// because the message's deduplication key depends only on replicated state.
//
// # Terms
//
// The Terms of package leader define loop, seq, feed, rebind, head and settled.
//
//   - move: the publishing of one message at its destination. It is not the glossary's move of a replica.
//   - origin: the address and subscription that a dead letter came from, as recorded in the dead-letter annotation.
//   - requeue: an operator's move of a dead letter back to its origin, or to another address.
//   - step: the messages of one job, or of one request to requeue (Step). It is not a step of the loop.
//   - job: several moves of one subscription that run together (Job).
package move

import (
	"context"
	"errors"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Mover publishes messages to other addresses on a Leader's behalf.
type Mover interface {
	// DeadLetterAddress returns the dead-letter address that the policy sets for an address and a cause of dropping, or "" if
	// such messages are discarded. The result may be a template such as "failed.${user}", which model.DeadLetterQueue expands
	// into the address of a queue. DeadLetterAddress must not block.
	DeadLetterAddress(address string, cause model.Cause) string
	// IsDeadLetterAddress reports whether the policy sends dead letters to address. It must not block.
	IsDeadLetterAddress(address string) bool
	// CheckDeadLetter checks whether the subscription cur may move a message that was published to address. The parameter to is
	// the dead-letter address, as returned by DeadLetterAddress. The result is ErrDenied if the move is forbidden. Any other
	// error means that the check cannot be made yet. CheckDeadLetter must not block.
	CheckDeadLetter(cur *shard.Cursor, address, to string, cause model.Cause) error
	// Move publishes messages in order and returns one error for each, which is nil if the message was stored. It may
	// block until ctx is done.
	Move(ctx context.Context, messages []Message) []error
}

// ErrDenied means that a dead letter would give a user a message that the user may not receive (G13).
var ErrDenied = errors.New("the user may not receive from the message's address")

// Destination returns the dead-letter queue for a message that was published to address, and that the subscription cur drops for
// the given cause. It returns "" if there is no such queue. If Mover.CheckDeadLetter fails, Destination returns "" and that
// error.
func Destination(mover Mover, cur *shard.Cursor, address string, cause model.Cause) (string, error) {
	owner, source := cur.RuleKey(address)
	to := mover.DeadLetterAddress(source, cause)
	if to == "" {
		return "", nil
	}
	if err := mover.CheckDeadLetter(cur, address, to, cause); err != nil {
		return "", err
	}
	return model.DeadLetterQueue(to, owner, source), nil
}

// Message is a message for Mover.Move to publish.
type Message struct {
	Address   string
	User      string // the user who is charged, with the prefix rpc.MovedFor
	Payload   []byte
	Tail      store.Tail     // the remainder of a large message, or nil
	Key       model.DedupKey // deduplicates repeated moves of the same message
	TargetSub uint64         // if not 0, only this subscription stores the message

	// DeadLetterOf is the subscription that has dead-lettered the message, and that must not get the message again. It is 0 for a
	// requeued message.
	DeadLetterOf uint64
}
