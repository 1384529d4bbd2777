package wire

import (
	"bytes"
	"maps"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
)

// reservedPrefix starts the keys of the annotations that the server adds, such as gaps and dead-letter details.
// Subscribers and operators rely on them, so the router removes such keys from everything that a client sends.
const reservedPrefix = "x-opt-posthouse-"

// Message annotations that tell a subscriber where a message comes from.
const (
	// AnnotationAddress is the address that the message was published to, a string. Only wildcard subscribers get it.
	AnnotationAddress amqp.Symbol = "x-opt-posthouse-address"
	// AnnotationSequence is a stored message's position in its shard, a ulong.
	AnnotationSequence amqp.Symbol = "x-opt-posthouse-sequence"
	// AnnotationTime is when a message was stored, a timestamp.
	AnnotationTime amqp.Symbol = "x-opt-posthouse-time"
)

// RemoveReserved returns the changes that remove all reserved message annotations, or nil if the message has none.
func RemoveReserved(s *amqp.Sections) (changes []amqp.Change) {
	for entries := s.Map(amqp.SectionMessageAnnotations); entries.Next(); {
		if key, ok := entries.Key().Text(); ok && bytes.HasPrefix(key, []byte(reservedPrefix)) {
			changes = append(changes, amqp.Remove(amqp.Symbol(key)))
		}
	}
	return changes
}

// CheckOpaque returns an error if a message in another format would decode as an AMQP message with a reserved
// annotation. The router cannot edit such a message, and most clients decode it regardless of its format.
func CheckOpaque(payload []byte) *amqp.Error {
	var s amqp.Sections
	if complete, err := s.ScanHead(payload); err != nil || !complete && s.Scan(payload) != nil {
		return nil
	}
	if changes := RemoveReserved(&s); changes != nil {
		return amqp.Errorf(amqp.ErrCondNotAllowed, "message annotation %.80q is reserved for the server; remove it", changes[0].Key)
	}
	return nil
}

// WithoutReserved returns a subscriber's outcome without the reserved annotations that it would add to the message (3.4.5).
func WithoutReserved(state amqp.DeliveryState) amqp.DeliveryState {
	m, ok := state.(amqp.Modified)
	if !ok || len(m.MessageAnnotations) == 0 {
		return state
	}
	m.MessageAnnotations = maps.Clone(m.MessageAnnotations)
	maps.DeleteFunc(m.MessageAnnotations, func(key amqp.Symbol, _ any) bool { return strings.HasPrefix(string(key), reservedPrefix) })
	return m
}

// IsOutcome reports whether state is one of the four outcomes that a subscriber may use (3.4).
func IsOutcome(state amqp.DeliveryState) bool {
	_, declared := state.(amqp.Declared)
	return amqp.IsOutcome(state) && !declared
}
