package model

import (
	"fmt"
	"iter"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
)

// A subscription can take several addresses or patterns. They form a list, which is one string in place of its address:
// "orders.paid,orders.refund.#". The elements are sorted and distinct, so equal lists are equal strings.
//
// A list is a kind of pattern. IsPattern is true for it, so it is refused wherever one address is needed, and Match,
// Subscribes and Overlap look at each element. Only indexes by address, such as a PatternMap, need Elements.
//
// A queue's name is never a list, and may contain commas. Its address spells them as escapedComma, so that no index and no
// permission check can take it for a list.

const (
	listSeparator = ","
	escapedComma  = "$2C"
)

// QueueAddress returns the address of the queue with a canonical name. An address is returned unchanged.
func QueueAddress(name string) string { return strings.ReplaceAll(name, listSeparator, escapedComma) }

// QueueName returns the name of the queue at an address. A name is returned unchanged.
func QueueName(address string) string {
	return strings.ReplaceAll(address, escapedComma, listSeparator)
}

// CanonicalQueue is amqp.CanonicalAddress for text that an operator has supplied, and that may be the name of a queue.
func CanonicalQueue(text string) string { return QueueAddress(amqp.CanonicalAddress(text)) }

// Bounds on a list.
const (
	maxListElements = 64
	maxListBytes    = 4096
)

// IsList reports whether an address is a list of several addresses or patterns.
func IsList(address string) bool { return strings.Contains(address, listSeparator) }

// Elements iterates over the addresses and patterns of a list. Any other address is its own only element.
func Elements(address string) iter.Seq[string] { return strings.SplitSeq(address, listSeparator) }

// CountElements returns the number of Elements.
func CountElements(address string) int { return strings.Count(address, listSeparator) + 1 }

// firstElement returns the first of the Elements.
func firstElement(address string) string {
	first, _, _ := strings.Cut(address, listSeparator)
	return first
}

// AnyElement reports whether test is true for at least one of the Elements.
func AnyElement(address string, test func(element string) bool) bool {
	// Unlike the iterator, this loop never allocates. Permissions are checked with it for every relayed message.
	for more := true; more; {
		var element string
		element, address, more = strings.Cut(address, listSeparator)
		if test(element) {
			return true
		}
	}
	return false
}

// EveryElement reports whether test is true for all Elements.
func EveryElement(address string, test func(element string) bool) bool {
	return !AnyElement(address, func(element string) bool { return !test(element) })
}

// Includes reports whether address equals list, or one of its Elements. It does not expand wildcards.
func Includes(list, address string) bool {
	return list == address || AnyElement(list, func(element string) bool { return element == address })
}

// JoinList returns the list of some canonical addresses or patterns. If only one is distinct, it returns that one.
func JoinList(elements []string) string {
	sorted := slices.Sorted(slices.Values(elements))
	return strings.Join(slices.Compact(sorted), listSeparator)
}

// CanonicalList is amqp.CanonicalAddress for the address of a subscription, which may be a list. It ignores spaces around
// the elements of a list. It does not validate.
func CanonicalList(text string) string {
	if !IsList(text) {
		return amqp.CanonicalAddress(text)
	}
	var elements []string
	for element := range Elements(text) {
		elements = append(elements, amqp.CanonicalAddress(strings.TrimSpace(element)))
	}
	return JoinList(elements)
}

// CheckListSize returns an error if a list, in any spelling, exceeds the bounds.
func CheckListSize(list string) error {
	if n := CountElements(list); n > maxListElements || len(list) > maxListBytes {
		return fmt.Errorf("the address list has %d elements and %d bytes, but at most %d and %d are allowed; "+
			"cover several addresses with a pattern, such as orders.#", n, len(list), maxListElements, maxListBytes)
	}
	return nil
}

// CheckList returns an error if address is a list, but not a valid and canonical one. The caller must still check each
// element as it checks a single address.
func CheckList(address string) error {
	if !IsList(address) {
		return nil
	}
	if err := CheckListSize(address); err != nil {
		return err
	}
	elements := slices.Collect(Elements(address))
	for _, element := range elements {
		if element == "" {
			return fmt.Errorf("the address list %.200q has an empty element; remove the extra comma", address)
		}
		if strings.HasPrefix(element, TemporaryPrefix) {
			return fmt.Errorf("the temporary address %.200q cannot be in a list; receive from it on a link of its own", element)
		}
	}
	if canonical := JoinList(elements); canonical != address {
		return fmt.Errorf("the address list %.200q is not canonical; write %.200q", address, canonical)
	}
	return nil
}

// CheckNotList returns an error, which explains the comma, if address is a list.
func CheckNotList(address string) error {
	if !IsList(address) {
		return nil
	}
	return fmt.Errorf("%.200q is a list of addresses, which only a subscription can have; "+
		"use each address separately, or write %.200q if it names one queue", address, QueueAddress(address))
}
