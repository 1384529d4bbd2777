package meta

import (
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// checkAddress validates the address of a queue, or the address, pattern or list of a subscription.
func checkAddress(address string, isQueue bool) *rpc.Error {
	if err := model.CheckNotList(address); err != nil && isQueue {
		return rpc.Errorf(amqp.ErrCondNotAllowed, "a queue has one address: %v", err)
	}
	if err := model.CheckList(address); err != nil {
		return rpc.Errorf(amqp.ErrCondInvalidField, "%v", err)
	}
	for element := range model.Elements(address) {
		if err := checkElement(element, isQueue); err != nil {
			return err
		}
	}
	return nil
}

// checkElement validates one address or pattern.
func checkElement(address string, isQueue bool) *rpc.Error {
	switch {
	case address == "":
		return rpc.Errorf(amqp.ErrCondInvalidField, "the source has no address")
	case strings.HasPrefix(address, "$") && !strings.HasPrefix(address, rpc.EventsPrefix):
		return rpc.Errorf(amqp.ErrCondNotAllowed,
			"cannot subscribe durably to %q: addresses that begin with $ belong to the routers", address)
	case len(address) > maxNameBytes:
		return rpc.Errorf(amqp.ErrCondInvalidField, "the address has %d bytes; at most %d are allowed", len(address), maxNameBytes)
	case !model.IsPattern(address):
		return nil
	}
	if _, err := model.ParsePattern(address); err != nil {
		return rpc.Errorf(amqp.ErrCondInvalidField, "invalid pattern: %v", err)
	}
	if isQueue || strings.HasPrefix(address, model.TemporaryPrefix) {
		return rpc.Errorf(amqp.ErrCondNotAllowed, "%q: queues and temporary addresses cannot have wildcards; name one address", address)
	}
	return nil
}

// checkStorable refuses an address whose messages are never stored, and a pattern or list that no single shard can store.
func checkStorable(policy *model.Policy, address string) *rpc.Error {
	if err := policy.CheckStoredPattern(address); err != nil {
		if model.IsList(address) {
			return rpc.Errorf(amqp.ErrCondNotAllowed, "cannot subscribe to the list: %v", err)
		}
		return rpc.Errorf(amqp.ErrCondNotAllowed, "cannot subscribe durably: %v, or subscribe without durability", err)
	}
	for element := range model.Elements(address) {
		if d := policy.For(element).Distribution; d.Anycast() {
			return rpc.Errorf(amqp.ErrCondNotAllowed,
				"cannot subscribe durably to %q: each of its messages goes to one consumer (distribution: %s in its policy)", element, d)
		}
	}
	return nil
}
