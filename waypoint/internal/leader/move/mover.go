// Package move publishes the messages of a backlog to another address: dead letters, and those that an operator requeues.
//
// It runs off the loop, and changes nothing in the backlog. Repeating a move is harmless, because the message's deduplication
// key depends only on replicated state. The leader decides what is moved, and drops it afterwards.
package move

import (
	"context"

	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/router/store"
)

// Mover publishes messages to other addresses on a Leader's behalf.
type Mover interface {
	// DeadLetterAddress returns where a subscription on address sends the messages that it drops for cause, or "" if it
	// discards them. model.DeadLetterQueue turns the result into the address of a queue. It must not block.
	DeadLetterAddress(address string, cause model.Cause) string
	// Move publishes messages in order and returns one error for each, which is nil if the message was stored. It may
	// block until ctx is done.
	Move(ctx context.Context, messages []Message) []error
}

// Message is a message for Mover.Move to publish.
type Message struct {
	Address   string
	User      string // see rpc.MovedFor
	Payload   []byte
	Tail      store.Tail     // the remainder of a large message, or nil
	Key       model.DedupKey // deduplicates repeated moves of the same message
	TargetSub uint64         // if not 0, only this subscription stores the message

	DeadLetterOf uint64 // the subscription that a dead letter leaves; 0 for a requeued message
}
