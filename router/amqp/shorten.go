package amqp

import (
	"maps"
	"strings"
)

// The functions in this file shorten error details, such as a stack trace in a consumer's outcome. They keep the start of the
// text, which says what has failed.

// ShortenText returns text unchanged if it has at most limit bytes. Otherwise the result is the first limit bytes without any
// invalid UTF-8, such as a character that was cut in half. A shortened result is a copy, so that text can be garbage collected.
func ShortenText(text string, limit int) string {
	if len(text) <= limit {
		return text
	}
	return strings.Clone(strings.ToValidUTF8(text[:limit], ""))
}

// ShortStateBytes is the limit to pass to ShortenState when memory is short. The limit leaves room for the first lines of an
// error.
const ShortStateBytes = 512

// ShortenState returns s if s takes at most limit bytes of memory, as [StateFootprint] estimates. Otherwise it returns the same
// outcome with fewer details, keeping up to limit/2 bytes from the start of the error text. s is not modified.
func ShortenState(s DeliveryState, limit int) DeliveryState {
	if StateFootprint(s) <= int64(limit) {
		return s
	}
	switch s := s.(type) {
	case Rejected:
		condition := Symbol(ShortenText(string(s.Error.Condition), limit/4))
		return Rejected{Error: &Error{Condition: condition, Description: ShortenText(s.Error.Description, limit/2)}}
	case Modified:
		return s.shorten(limit)
	case TransactionalState:
		s.Outcome = ShortenState(s.Outcome, limit)
		return s
	case Described:
		return nil // a state of an unknown type has no effect, so drop it entirely
	}
	return s
}

// shorten truncates the AnnotationDeliveryError. If the outcome still exceeds limit, shorten keeps only the annotations that the
// server itself reads.
func (s Modified) shorten(limit int) Modified {
	all := maps.Clone(s.MessageAnnotations)
	essential := map[Symbol]any{}
	if text, ok := all[AnnotationDeliveryError].(string); ok {
		all[AnnotationDeliveryError] = ShortenText(text, limit/2)
		essential[AnnotationDeliveryError] = all[AnnotationDeliveryError]
	}
	s.MessageAnnotations = all
	if StateFootprint(s) <= int64(limit) {
		return s
	}
	for _, key := range []Symbol{AnnotationDeliveryTime, AnnotationDeliveryDelay} {
		if value := all[key]; value != nil && footprint(value) <= maxScalarFootprint {
			essential[key] = value
		}
	}
	s.MessageAnnotations = essential
	if len(essential) == 0 {
		s.MessageAnnotations = nil
	}
	return s
}

// maxScalarFootprint is the footprint of a timestamp, which is the largest type that a delay annotation may have.
const maxScalarFootprint = 24
