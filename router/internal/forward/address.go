package forward

import (
	"cmp"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/router/store"
)

const maxAddress = 1024

// EventsPrefix begins the addresses that only nodes publish to. Clients may subscribe to them, also durably.
const EventsPrefix = "$events."

// CheckAddress returns an error if a is empty, too long, reserved or an invalid pattern.
func CheckAddress(a string) *amqp.Error {
	switch {
	case a == "":
		return amqp.Errorf(amqp.ErrCondInvalidField, "the terminus has no address")
	case strings.HasPrefix(a, "$") && !strings.HasPrefix(a, EventsPrefix):
		return amqp.Errorf(amqp.ErrCondNotFound, "address %q is reserved: client addresses cannot begin with $", a)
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

// parseTarget returns the meaning of a relayed message's address, or an error if a client cannot publish to it now.
func (f *Forwarder) parseTarget(to string) (ClientAddress, *amqp.Error) {
	a, err := ParseAddress(to)
	if err != nil {
		return a, err
	}
	if err := cmp.Or(a.CheckTarget(), CheckPublishable(a.Name), CheckAddress(a.Name)); err != nil {
		return a, err
	}
	if !f.Temporaries.Exists(a.Name) {
		return a, ErrTemporaryDeleted(a.Name)
	}
	return a, nil
}

// ErrTemporaryDeleted returns the error for a temporary address that no longer exists.
func ErrTemporaryDeleted(a string) *amqp.Error {
	return amqp.Errorf(amqp.ErrCondNotFound, "temporary address %q no longer exists", a)
}

// annotationJMSDest is the message annotation in which a JMS client gives the type of the message's destination.
const annotationJMSDest amqp.Symbol = "x-opt-jms-dest"

// messageType returns the address type that a relayed message expects, or linkType if the message does not say.
func messageType(s *amqp.Sections, linkType store.AddressType) store.AddressType {
	v, err := s.MessageAnnotation(annotationJMSDest)
	if v == nil || err != nil {
		return linkType
	}
	switch n, ok := v.Int64(); {
	case ok && n == 0:
		return store.QueueType
	case ok && n == 1:
		return store.TopicType
	}
	return linkType
}

// HasType reports whether address is a topic or a queue. Temporary, balanced and closest addresses are neither.
func (f *Forwarder) HasType(address string) bool {
	if address == "" {
		return true // an anonymous link's type is the default for its messages
	}
	if TemporaryOwner(address) != "" {
		return false
	}
	if f.uplink != nil {
		return !f.uplink.IsAnycast(address)
	}
	return !f.store.Distribution(address).Anycast()
}

// ErrNotTopic returns the error for a client that expects a topic at the address of a queue.
func ErrNotTopic(address string) *amqp.Error {
	return amqp.Errorf(amqp.ErrCondNotAllowed,
		"%q is a queue, but the client uses it as a topic; use it as a queue, or choose another address", address)
}
