package rpc

import "github.com/posthouse/posthouse/router/amqp"

// ErrClaimed returns the error for a request to use an exclusive queue that belongs to another connection.
//
// The text must keep both phrases of RabbitMQ's own refusal. RabbitMQ's Java client looks for these phrases when reconnecting
// before the node has noticed the end of the old connection. Without the phrases, the client abandons the queue instead of
// retrying the declaration.
func ErrClaimed(name string) *Error {
	return Errorf(amqp.ErrCondResourceLocked, "cannot obtain exclusive access to locked queue %q: it belongs to another connection, "+
		"or the exclusive property value does not match that of the original declaration; "+
		"use another name, or wait until that connection has ended", name)
}
