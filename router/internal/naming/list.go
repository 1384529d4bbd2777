package naming

import (
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/router/store"
)

// spellsList reports whether a client's address is a list. In orders::a,b the comma is part of the subscription's name.
func spellsList(spelling string) bool {
	if !model.IsList(spelling) {
		return false
	}
	path, _ := amqp.CutURL(spelling) // an IPv6 host may contain ::
	addresses, _, _ := strings.Cut(path, "::")
	return model.IsList(addresses)
}

// parseList is ParseAddress for a list. Each element can have any spelling, and a final ::NAME applies to the whole list.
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
			// ActiveMQ writes the prefix once, as in topic://a,b.>, and some spellings are refused only after it.
			a, err = ParseAddress("topic://" + a.Name)
		}
		if err != nil {
			return ClientAddress{}, err
		}
		if a.Name == "" {
			return ClientAddress{}, errSpelling(spelling, "has an empty element; remove the extra comma")
		}
		if a.Type == store.QueueType {
			return ClientAddress{}, ErrQueueList(spelling)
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

// ErrQueueList refuses a list as the name of a queue. ActiveMQ calls that a composite destination.
func ErrQueueList(list string) *amqp.Error {
	return amqp.Errorf(amqp.ErrCondNotAllowed, "%.200q cannot be a queue, because a comma separates addresses; use one link for each "+
		"queue, or publish to one topic and give each consumer a durable subscription", list)
}
