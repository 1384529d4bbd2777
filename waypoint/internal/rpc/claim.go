package rpc

import "github.com/posthouse/posthouse/router/amqp"

// ErrClaimed refuses the use of an exclusive queue by another connection.
//
// Both phrases of RabbitMQ's own refusal must stay in the text. RabbitMQ's Java client looks for them when it reconnects before
// the node has noticed the end of its old connection. Without them, the client gives up the queue instead of declaring it again.
func ErrClaimed(name string) *Error {
	return Errorf(amqp.ErrCondResourceLocked, "cannot obtain exclusive access to locked queue %q: it belongs to another connection, "+
		"or the exclusive property value does not match that of the original declaration; "+
		"use another name, or wait until that connection has ended", name)
}
