package store

import (
	"context"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
)

// QueueAdmin manages queues and exchanges for AMQP clients. The caller checks the user's permissions on the address, and audits
// changes.
//
// The methods retry across leader changes until ctx is done, and are safe for concurrent use. An exclusive queue belongs to one
// connection, which is identified by a number called the claim. A method that changes an exclusive queue fails with
// amqp:resource-locked unless QueueRequest.Claim is the queue's claim.
type QueueAdmin interface {
	// Declare creates the queue if it is missing. The caller may choose the new queue's limits only if q.AutoCreate is set.
	// Declare never changes an existing queue, and fails with amqp:precondition-failed if that queue's limits contradict the
	// requested limits.
	Declare(ctx context.Context, q QueueRequest, limits model.Limits) (QueueInfo, *amqp.Error)
	// Get describes a queue, or fails with amqp:not-found.
	Get(ctx context.Context, q QueueRequest) (QueueInfo, *amqp.Error)
	// Purge drops the messages that are not in flight. The dropped messages stay recoverable within the queue's limits. The user
	// must be allowed to receive from the queue's bindings. Only an operator may purge a paused queue.
	Purge(ctx context.Context, q QueueRequest) (messages uint64, err *amqp.Error)
	// Delete removes a queue and its messages. Only an operator may delete a queue that is paused, that an operator
	// has configured, or that another user has created.
	Delete(ctx context.Context, q QueueRequest) (messages uint64, err *amqp.Error)
	// Release removes an exclusive queue if q.Claim is the queue's claim, and returns the number of messages that the queue had.
	Release(ctx context.Context, q QueueRequest) (MessageCount, *amqp.Error)

	// Exchange returns the type of an exchange. If the exchange is missing and the caller passes a type, Exchange creates it,
	// charged to user. Without a type, a missing exchange fails with amqp:not-found.
	Exchange(ctx context.Context, name, user string, create model.ExchangeType) (model.ExchangeType, *amqp.Error)
	// DeleteExchange removes an exchange, if present, and all bindings to the exchange. Only the exchange's creator or an
	// operator may do so. The callback gets the name and backlog size of each queue that loses bindings.
	DeleteExchange(ctx context.Context, name, user string, unbound func(queue string, backlog MessageCount)) *amqp.Error
	// Bind adds a binding to a queue. Once Bind returns, every new message that the binding selects will be stored.
	//
	// A queue's first binding has two further conditions. The queue must have no messages and no consumers. And the user must be
	// allowed to delete the queue, unless the queue belongs to an operator and has never had a message.
	Bind(ctx context.Context, q QueueRequest, b model.Binding) (BindingChange, *amqp.Error)
	// Unbind removes a binding from the queue, if present. Messages that the binding has already selected stay in the queue.
	Unbind(ctx context.Context, q QueueRequest, b model.Binding) (BindingChange, *amqp.Error)
}

// MessageCount is the size of a queue's backlog, for an audit record.
type MessageCount struct {
	Messages uint64
	Unknown  bool // the queue's shard has not answered, so the queue may have had more messages
}

// AuditValue returns the number of messages, or the string "unknown".
func (c MessageCount) AuditValue() any {
	if c.Unknown {
		return "unknown"
	}
	return c.Messages
}

// BindingChange is the result of QueueAdmin.Bind and QueueAdmin.Unbind.
type BindingChange struct {
	Changed  bool   // false if the queue already was as requested
	Messages uint64 // in the queue's backlog at the time of the change
}

// QueueInfo describes a queue. The counts are 0 for a user who may not receive from the queue and its bindings.
type QueueInfo struct {
	Limits    model.Limits // the effective limits; 0 means no bound
	Waiting   uint64       // messages that are not in flight
	Consumers uint32
	Exclusive bool
	Created   bool // this call of Declare created the queue
}
