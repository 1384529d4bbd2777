// Package naming interprets the names of addresses: how clients may spell an address, which names are reserved, and which router
// owns a temporary address. The package has no state, so all routers agree on a name without communicating. The package also
// determines the user name of a connection.
//
// A spelling is an address as the client wrote it, such as /queues/jobs. Each spelling must go through [ParseAddress] or
// [ParseSource] exactly once. The other functions take the resulting canonical name, such as jobs.
package naming

import (
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
)

const maxAddress = 1024

// EventsPrefix is the prefix of the addresses that only nodes publish to. Clients may subscribe to these addresses, durably or
// not.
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
		// This address is a placeholder in the address list of a bound queue that has no bindings left. Receiving from the
		// placeholder needs no permission, so clients must neither attach nor publish to it.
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
