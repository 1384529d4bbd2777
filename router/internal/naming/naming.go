// Package naming says what the name of an address means: how clients may spell it, which names are reserved, and which
// router owns a temporary address. It has no state, so all routers agree on a name without asking each other.
// It also names the user of a connection.
//
// A client's spelling goes through [ParseAddress] or [ParseSource] exactly once. Other functions take the canonical name.
package naming

import (
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
)

const maxAddress = 1024

// EventsPrefix begins the addresses that only nodes publish to. Clients may subscribe to them, also durably.
const EventsPrefix = "$events."

// CheckAddress returns an error if a is empty, too long, reserved or an invalid pattern or list.
func CheckAddress(a string) *amqp.Error {
	switch {
	case model.IsList(a):
		return checkList(a)
	case a == "":
		return amqp.Errorf(amqp.ErrCondInvalidField, "the terminus has no address")
	case strings.HasPrefix(a, "$") && !strings.HasPrefix(a, EventsPrefix):
		return amqp.Errorf(amqp.ErrCondNotFound, "address %q is reserved: client addresses cannot begin with $", a)
	case model.IsUnbound(a):
		// Receiving from this address needs no permission, so it must have neither links nor messages.
		return amqp.Errorf(amqp.ErrCondNotAllowed, "address %.200q is reserved for queues without bindings; use another routing key", a)
	case len(a) > maxAddress:
		return amqp.Errorf(amqp.ErrCondInvalidField, "the address has %d bytes; the limit is %d", len(a), maxAddress)
	case !model.IsPattern(a):
		return nil
	case strings.HasPrefix(a, TemporaryPrefix):
		return amqp.Errorf(amqp.ErrCondNotAllowed, "pattern %q: wildcards never match temporary addresses; use the exact address", a)
	}
	if _, err := model.ParsePattern(a); err != nil {
		return amqp.Errorf(amqp.ErrCondInvalidField, "invalid pattern %v", err)
	}
	return nil
}

// CheckPublishable returns an error if clients may not publish to a.
func CheckPublishable(a string) *amqp.Error {
	if strings.HasPrefix(a, EventsPrefix) {
		return amqp.Errorf(amqp.ErrCondNotAllowed, "cannot publish to %q: only nodes publish events", a)
	}
	if model.IsPattern(a) {
		return amqp.Errorf(amqp.ErrCondNotAllowed, "cannot publish to the pattern %.200q: * and # are for subscribers; name one address", a)
	}
	return nil
}
