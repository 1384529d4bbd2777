package store

import (
	"context"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
)

// QueueAdmin manages queues and exchanges for AMQP clients. The caller checks the user's permissions on the address, and audits changes.
// The methods retry across leader changes until ctx is done, and are safe for concurrent use. Those that change an exclusive
// queue fail with amqp:resource-locked unless the request has its claim.
type QueueAdmin interface {
	// Declare creates a missing queue; choosing its limits requires q.AutoCreate. It never changes an existing queue, and
	// fails with amqp:precondition-failed if the queue contradicts limits.
	Declare(ctx context.Context, q QueueRequest, limits model.Limits) (QueueInfo, *amqp.Error)
	// Get describes a queue, or fails with amqp:not-found.
	Get(ctx context.Context, q QueueRequest) (QueueInfo, *amqp.Error)
	// Purge drops the messages that are not in flight, and keeps them for redelivery within the queue's limits.
	// The user must be allowed to receive from the queue's bindings. Only an operator may purge a paused queue.
	Purge(ctx context.Context, q QueueRequest) (messages uint64, err *amqp.Error)
	// Delete removes a queue and its messages. Only an operator may delete a queue that is paused, that an operator
	// has configured, or that another user has created.
	Delete(ctx context.Context, q QueueRequest) (messages uint64, err *amqp.Error)
	// Release removes a queue if it has the request's claim, and returns how many messages it had.
	Release(ctx context.Context, q QueueRequest) (MessageCount, *amqp.Error)

	// Exchange returns the type of an exchange, or fails with amqp:not-found. If create is not empty, it first creates a missing
	// exchange with that type, and charges it to user.
	Exchange(ctx context.Context, name, user string, create model.ExchangeType) (model.ExchangeType, *amqp.Error)
	// DeleteExchange removes an exchange and its bindings, if it exists. Only its creator or an operator may do that.
	// It calls unbound for each queue that has lost bindings, with the queue's name and the size of its backlog.
	DeleteExchange(ctx context.Context, name, user string, unbound func(queue string, backlog MessageCount)) *amqp.Error
	// Bind adds a binding to a queue, and returns once every later message that it selects will be stored. The first binding
	// needs a queue without messages and consumers. The user must be allowed to delete that queue, unless it is an operator's
	// and has never had a message.
	Bind(ctx context.Context, q QueueRequest, b model.Binding) (BindingChange, *amqp.Error)
	// Unbind removes a binding, if the queue has it. The messages that it has selected stay.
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

// QueueInfo describes a queue. Its counts are 0 for a user who may not receive from the queue and its bindings.
type QueueInfo struct {
	Limits    model.Limits // those in force; 0 means no bound
	Waiting   uint64       // messages that are not in flight
	Consumers uint32
	Exclusive bool
	Created   bool // by this call of Declare
}
