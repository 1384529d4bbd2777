package model

import (
	"fmt"
	"iter"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
)

// A subscription can have several addresses or patterns. These elements form a list, which is a single string that is used
// wherever the subscription's address would be: "orders.paid,orders.refund.#". The elements are sorted and distinct, so equal
// lists are equal strings.
//
// A list is a kind of pattern. IsPattern returns true for a list, so code that needs a single address refuses lists. Match,
// Subscribes and Overlap look at each element. Only code that indexes by address, for example in a PatternMap, needs to call
// Elements.
//
// A queue's name is never a list, but may contain commas. In the queue's address each comma is replaced by escapedComma, so that
// no index or permission check can mistake the address for a list.

const (
	listSeparator = ","
	escapedComma  = "$2C"
)

// QueueAddress converts a queue's canonical name to the queue's address, by escaping commas. Calling QueueAddress on the result
// changes nothing.
func QueueAddress(name string) string { return strings.ReplaceAll(name, listSeparator, escapedComma) }

// QueueName is the inverse of QueueAddress. Calling QueueName on the result changes nothing.
func QueueName(address string) string {
	return strings.ReplaceAll(address, escapedComma, listSeparator)
}

// CanonicalQueue is like amqp.CanonicalAddress, but also escapes commas. Use it for an operator's input that may be the name of a
// queue.
func CanonicalQueue(text string) string { return QueueAddress(amqp.CanonicalAddress(text)) }

// Bounds on a list.
const (
	maxListElements = 64
	maxListBytes    = 4096
)

// IsList reports whether an address is a list of several addresses or patterns.
func IsList(address string) bool { return strings.Contains(address, listSeparator) }

// Elements iterates over the addresses and patterns of a list. An address that is not a list yields a single element, the address
// itself.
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
	// Unlike the Elements iterator, this loop never allocates. That matters because the permission check for every relayed
	// message calls AnyElement.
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

// Includes reports whether address equals the whole list, or one of the list's elements. Wildcards are compared as plain text.
func Includes(list, address string) bool {
	return list == address || AnyElement(list, func(element string) bool { return element == address })
}

// JoinList sorts canonical addresses or patterns, removes duplicates, and joins the rest into a list. If a single element
// remains, the result is that element.
func JoinList(elements []string) string {
	sorted := slices.Sorted(slices.Values(elements))
	return strings.Join(slices.Compact(sorted), listSeparator)
}

// CanonicalList is like amqp.CanonicalAddress for the address of a subscription, which may be a list. Spaces around the elements
// of a list are ignored. The result is not validated; see CheckList.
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

// CheckListSize returns an error if list has too many elements or bytes. The list need not be canonical.
func CheckListSize(list string) error {
	if n := CountElements(list); n > maxListElements || len(list) > maxListBytes {
		return fmt.Errorf("the address list has %d elements and %d bytes, but at most %d and %d are allowed; "+
			"cover several addresses with a pattern, such as orders.#", n, len(list), maxListElements, maxListBytes)
	}
	return nil
}

// CheckList returns an error if address is a list that is invalid or not canonical. The caller must still check each element in
// the same way as a single address.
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

// CheckNotList returns an error if address is a list. The error explains how to write a queue name that contains a comma.
func CheckNotList(address string) error {
	if !IsList(address) {
		return nil
	}
	return fmt.Errorf("%.200q is a list of addresses, which only a subscription can have; "+
		"use each address separately, or write %.200q if it names one queue", address, QueueAddress(address))
}
