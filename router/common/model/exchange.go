package model

import (
	"fmt"
	"slices"
	"strings"
)

// RabbitMQ's exchanges are mapped onto topics. A message to the exchange "logs" with the routing key "kern.info" is published to
// the address exchanges/logs/kern.info, whatever the exchange's type. Each binding adds an address or a pattern to the bound
// queue's address list (see list.go). The exchange's type therefore matters only when a queue is bound, and messages to an
// exchange are routed like any other message.

// ExchangePrefix begins the addresses of all exchanges. All addresses of one queue must be in one namespace, so the common prefix
// is what allows a queue to be bound to several exchanges.
const ExchangePrefix = "exchanges/"

// ExchangeType says how a binding's key selects messages.
type ExchangeType string

const (
	DirectExchange ExchangeType = "direct" // the routing key must equal the binding key
	FanoutExchange ExchangeType = "fanout" // the binding key is ignored
	TopicExchange  ExchangeType = "topic"  // the binding key is a pattern
)

// exchangeEscaper escapes the characters that are ordinary in RabbitMQ's exchange names and routing keys, but special in
// addresses.
var exchangeEscaper = strings.NewReplacer("$", "$24", listSeparator, escapedComma, "/", "$2F", "*", "$2A", "#", "$23")

// exchangeUnescaper reverses exchangeEscaper.
var exchangeUnescaper = strings.NewReplacer("$24", "$", escapedComma, listSeparator, "$2F", "/", "$2A", "*", "$23", "#")

// ExchangeAddress returns the address for messages that are sent to exchange with the given routing key. The key may be empty.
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

// ExchangePattern returns the pattern that matches every address of an exchange.
func ExchangePattern(exchange string) string { return ExchangeAddress(exchange, "") + "/#" }

// Binding selects messages of an exchange for a queue.
type Binding struct {
	Exchange string
	Type     ExchangeType
	Key      string
}

// Elements returns the addresses and patterns that the binding adds to the queue's address list. It fails if the key of a topic
// binding has '#' before the last word.
func (b Binding) Elements() ([]string, error) {
	exact := ExchangeAddress(b.Exchange, b.Key)
	switch {
	case b.Type == FanoutExchange:
		// The pattern selects all messages of the exchange. The exact address only records that this key is bound, because a
		// queue can be bound with several keys, and RemoveFrom must keep the pattern until the last key is unbound.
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

// unboundKey is the suffix of a placeholder element. An address list cannot be empty, so the placeholder remains when a queue's
// last binding is removed. No routing key can produce this suffix, because exchangeEscaper escapes '$'.
const unboundKey = "/$unbound"

// IsUnbound reports whether element is the placeholder in the address list of a queue that has no bindings left.
func IsUnbound(element string) bool {
	return strings.HasSuffix(element, unboundKey) && strings.HasPrefix(element, ExchangePrefix) && !IsPattern(element)
}

// AddTo returns a queue's address list with the binding added. For the queue's first binding, pass an empty list.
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

// RemoveFrom returns a queue's address list with the binding removed.
func (b Binding) RemoveFrom(list string) string {
	own, err := b.Elements()
	if err != nil {
		return list // an invalid binding cannot have been added
	}
	list = withoutElements(list, b.Exchange, func(element string) bool { return element == own[0] })
	all := ExchangePattern(b.Exchange)
	isKey := func(element string) bool { return element != all && Match(all, element) }
	if b.Type == FanoutExchange && !AnyElement(list, isKey) {
		return WithoutExchange(list, b.Exchange)
	}
	return list
}

// WithoutExchange returns a queue's address list with all bindings to exchange removed.
func WithoutExchange(list, exchange string) string {
	all := ExchangePattern(exchange)
	return withoutElements(list, exchange, func(element string) bool { return Match(all, element) })
}

// withoutElements removes from list the elements for which isRemoved returns true. If no element remains, the result is the
// exchange's placeholder; see unboundKey.
func withoutElements(list, exchange string, isRemoved func(element string) bool) string {
	// If list is "", Elements yields one empty element. That element is kept, so the result is "" and not the placeholder.
	elements := slices.DeleteFunc(slices.Collect(Elements(list)), isRemoved)
	if len(elements) == 0 {
		return ExchangeAddress(exchange, "") + unboundKey
	}
	return JoinList(elements)
}
