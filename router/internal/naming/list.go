package naming

import (
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
)

// ParseSource is like ParseAddress, but for a source address. isSubscription is true if the link asks for a durable or shared
// subscription on a topic. Only such a subscription can have a comma-separated list of addresses.
//
// "a,b" is then a list even if a queue has that name. Otherwise, creating the queue would change the meaning of another user's
// subscription.
func ParseSource(spelling string, isSubscription bool) (ClientAddress, *amqp.Error) {
	whole, _ := parseSpelling(spelling) // the parsers below report any error
	mayBeList := (isSubscription || whole.Subscription != "") && whole.Type != store.QueueType
	if mayBeList && isListSyntax(spelling) {
		return parseList(spelling)
	}
	return ParseAddress(spelling)
}

// impliesList reports whether a comma-separated part of a name shows that the client meant a list, and not a single queue.
func impliesList(part string) bool {
	part = strings.TrimSpace(part)
	return model.IsPattern(part) || strings.HasPrefix(part, "queue://") || strings.HasPrefix(part, "topic://")
}

// isListSyntax reports whether a client's address is a list. In orders::a,b the comma is part of the subscription's name.
func isListSyntax(spelling string) bool {
	if !model.IsList(spelling) {
		return false
	}
	path, _ := amqp.CutURL(spelling) // an IPv6 host may contain ::
	addresses, _, _ := strings.Cut(path, "::")
	return model.IsList(addresses)
}

// parseList implements ParseSource for a list. Each element may be written in any form that ParseAddress accepts. A final ::NAME
// names the subscription for the whole list.
func parseList(spelling string) (ClientAddress, *amqp.Error) {
	if err := model.CheckListSize(spelling); err != nil {
		return ClientAddress{}, amqp.Errorf(amqp.ErrCondInvalidField, "%v", err)
	}
	var list ClientAddress
	var names []string
	for element := range model.Elements(spelling) {
		if list.Subscription != "" {
			return ClientAddress{}, errSpelling(spelling, "has a comma after ::; write ADDRESS,ADDRESS::NAME")
		}
		a, err := ParseAddress(strings.TrimSpace(element))
		inheritsPrefix := err == nil && a.Type == store.AnyType && list.Type == store.TopicType
		if inheritsPrefix {
			// ActiveMQ writes the prefix topic:// only once, as in topic://a,b, but the prefix applies to all elements. Parse the
			// element again with the prefix, because some names, such as b?x, are refused only after a prefix.
			a, err = ParseAddress("topic://" + a.Name)
		}
		if err != nil {
			return ClientAddress{}, err
		}
		if a.Name == "" {
			return ClientAddress{}, errSpelling(spelling, "has an empty element; remove the extra comma")
		}
		if a.Type == store.QueueType {
			return ClientAddress{}, errSpelling(spelling, "is a list, which cannot contain a queue; use one link for each queue")
		}
		if a.Type == store.TopicType {
			list.Type = a.Type
		}
		list.Subscription = a.Subscription
		names = append(names, a.Name)
	}
	list.Name = model.JoinList(names)
	return list, nil
}

// checkList is CheckAddress for a list.
func checkList(list string) *amqp.Error {
	if err := model.CheckList(list); err != nil {
		return amqp.Errorf(amqp.ErrCondInvalidField, "%v", err)
	}
	for element := range model.Elements(list) {
		if err := CheckAddress(element); err != nil {
			return err
		}
	}
	return nil
}

// ErrComma returns the error for an address that contains a comma, but is neither a queue's name nor a subscription's list.
func ErrComma(address string) *amqp.Error {
	return amqp.Errorf(amqp.ErrCondNotAllowed, "%.200q is not a queue, so a comma separates addresses, and such a list needs a durable or "+
		"shared subscription; use one link for each address, or create the queue", model.QueueName(address))
}
