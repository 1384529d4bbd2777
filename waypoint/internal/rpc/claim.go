package rpc

import "github.com/posthouse/posthouse/router/amqp"

// ErrClaimed refuses the use of an exclusive queue by another connection.
func ErrClaimed(name string) *Error {
	return Errorf(amqp.ErrCondResourceLocked, "the queue %q is exclusive to another connection; use another name", name)
}
