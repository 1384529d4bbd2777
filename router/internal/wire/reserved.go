package wire

import (
	"bytes"

	"github.com/posthouse/posthouse/router/amqp"
)

// Message annotations that tell a subscriber where a message comes from.
const (
	// AnnotationAddress is the address that the message was published to, a string. Only wildcard subscribers and the consumers
	// of an exchange's stored messages get this annotation.
	AnnotationAddress amqp.Symbol = "x-opt-posthouse-address"
	// AnnotationSequence is a stored message's position in its shard, a ulong.
	AnnotationSequence amqp.Symbol = "x-opt-posthouse-sequence"
	// AnnotationTime is when a message was stored, a timestamp.
	AnnotationTime amqp.Symbol = "x-opt-posthouse-time"
)

// RemoveReserved returns the changes that remove all reserved message annotations (those whose key begins with
// amqp.ReservedPrefix), or nil if the message has none. Subscribers and operators trust those annotations, so the router removes
// them from everything that a client sends, to prevent forgery.
func RemoveReserved(s *amqp.Sections) []amqp.Change {
	if !s.Has(amqp.SectionMessageAnnotations) {
		return nil // most messages have none, and even an empty MapReader is costly to copy
	}
	return removeReserved(s.Map(amqp.SectionMessageAnnotations))
}

func removeReserved(entries amqp.MapReader) (changes []amqp.Change) {
	for entries.Next() {
		if key, ok := entries.Key().Text(); ok && bytes.HasPrefix(key, []byte(amqp.ReservedPrefix)) {
			changes = append(changes, amqp.Remove(amqp.Symbol(key)))
		}
	}
	return changes
}

// CheckOpaque returns an error if a message in a format other than FormatAMQP has a reserved annotation. The message must be
// refused, because the router may not edit it to remove the annotation. Most clients decode a message regardless of its format,
// and would see the forged annotation.
func CheckOpaque(s *amqp.Sections) *amqp.Error {
	for _, x := range []amqp.Section{amqp.SectionDeliveryAnnotations, amqp.SectionMessageAnnotations} {
		if changes := removeReserved(s.Map(x)); changes != nil {
			return amqp.Errorf(amqp.ErrCondNotAllowed, "annotation %.80q is reserved for the server; remove it", changes[0].Key)
		}
	}
	return nil
}

// IsOutcome reports whether state is one of the four outcomes that a subscriber may use (3.4).
func IsOutcome(state amqp.DeliveryState) bool {
	_, declared := state.(amqp.Declared)
	return amqp.IsOutcome(state) && !declared
}
