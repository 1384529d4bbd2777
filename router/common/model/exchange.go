package model

import (
	"fmt"
	"slices"
	"strings"
)

// RabbitMQ's exchanges are spelled as topics. A message to the exchange logs with the routing key kern.info goes to the address
// exchanges/logs/kern.info, whatever the exchange's type. Each binding is an address or a pattern in its queue's list. So
// only binding needs the type, and a message is routed like any other.

// ExchangePrefix begins the addresses of all exchanges. They share a namespace, so one queue can be bound to several.
const ExchangePrefix = "exchanges/"

// ExchangeType says how a binding's key selects messages.
type ExchangeType string

const (
	DirectExchange ExchangeType = "direct" // the routing key must be equal
	FanoutExchange ExchangeType = "fanout" // the key does not matter
	TopicExchange  ExchangeType = "topic"  // the key is a pattern
)

// exchangeEscaper replaces the characters that are ordinary in names and keys at RabbitMQ, but not in addresses.
var exchangeEscaper = strings.NewReplacer("$", "$24", listSeparator, escapedComma, "/", "$2F", "*", "$2A", "#", "$23")

// exchangeUnescaper reverses exchangeEscaper.
var exchangeUnescaper = strings.NewReplacer("$24", "$", escapedComma, listSeparator, "$2F", "/", "$2A", "*", "$23", "#")

// ExchangeAddress returns the address of the messages to an exchange with a routing key, which may be empty.
func ExchangeAddress(exchange, key string) string {
	address := ExchangePrefix + exchangeEscaper.Replace(exchange)
	if key == "" {
		return address
	}
	return address + "/" + exchangeEscaper.Replace(key)
}

// ParseExchangeAddress reverses ExchangeAddress. It returns false if the address does not belong to an exchange.
func ParseExchangeAddress(address string) (exchange, key string, ok bool) {
	rest, ok := strings.CutPrefix(address, ExchangePrefix)
	if !ok {
		return "", "", false
	}
	exchange, key, _ = strings.Cut(rest, "/")
	return exchangeUnescaper.Replace(exchange), exchangeUnescaper.Replace(key), true
}

// ExchangePattern returns the pattern of all messages to an exchange.
func ExchangePattern(exchange string) string { return ExchangeAddress(exchange, "") + "/#" }

// Binding selects messages of an exchange for a queue.
type Binding struct {
	Exchange string
	Type     ExchangeType
	Key      string
}

// Elements returns the addresses and patterns that the binding adds to its queue's list.
func (b Binding) Elements() ([]string, error) {
	exact := ExchangeAddress(b.Exchange, b.Key)
	switch {
	case b.Type == FanoutExchange:
		// The exact address records the key, so that the pattern can stay until each key is unbound.
		return []string{exact, ExchangePattern(b.Exchange)}, nil
	case b.Type == DirectExchange || b.Key == "":
		return []string{exact}, nil
	}
	words := strings.Split(b.Key, ".")
	if slices.Contains(words[:len(words)-1], "#") {
		return nil, fmt.Errorf("the binding key %.200q has # before its last word; bind a key with * for each length, "+
			"as in *.error and *.*.error", b.Key)
	}
	for i, word := range words {
		if word != "*" && word != "#" {
			words[i] = exchangeEscaper.Replace(word)
		}
	}
	return []string{ExchangeAddress(b.Exchange, "") + "/" + strings.Join(words, ".")}, nil
}

// unboundKey ends the only element of a list without bindings, because a list cannot be empty. No routing key is escaped to it.
const unboundKey = "/$unbound"

// IsUnbound reports whether an element of a list only stands in for the bindings that its queue no longer has.
func IsUnbound(element string) bool {
	return strings.HasSuffix(element, unboundKey) && strings.HasPrefix(element, ExchangePrefix) && !IsPattern(element)
}

// AddTo returns a queue's list with the binding. The list is empty for the first binding.
func (b Binding) AddTo(list string) (string, error) {
	elements, err := b.Elements()
	if err != nil {
		return "", err
	}
	for element := range Elements(list) {
		if element != "" && !IsUnbound(element) {
			elements = append(elements, element)
		}
	}
	list = JoinList(elements)
	if CheckListSize(list) != nil {
		return "", errTooManyBindings
	}
	return list, nil
}

var errTooManyBindings = fmt.Errorf("a queue can have %d bindings, with %d bytes of addresses; "+
	"cover several keys with a pattern on a topic exchange, or use several queues", maxListElements, maxListBytes)

// RemoveFrom returns a queue's list without the binding.
func (b Binding) RemoveFrom(list string) string {
	own, err := b.Elements()
	if err != nil {
		return list // it cannot have been added
	}
	list = withoutElements(list, b.Exchange, func(element string) bool { return element == own[0] })
	all := ExchangePattern(b.Exchange)
	isKey := func(element string) bool { return element != all && Match(all, element) }
	if b.Type == FanoutExchange && !AnyElement(list, isKey) {
		return WithoutExchange(list, b.Exchange)
	}
	return list
}

// WithoutExchange returns a queue's list without its bindings to an exchange.
func WithoutExchange(list, exchange string) string {
	all := ExchangePattern(exchange)
	return withoutElements(list, exchange, func(element string) bool { return Match(all, element) })
}

// withoutElements removes some of an exchange's elements from a list.
func withoutElements(list, exchange string, isRemoved func(element string) bool) string {
	elements := slices.DeleteFunc(slices.Collect(Elements(list)), isRemoved) // an empty list keeps its one empty element
	if len(elements) == 0 {
		return ExchangeAddress(exchange, "") + unboundKey
	}
	return JoinList(elements)
}
