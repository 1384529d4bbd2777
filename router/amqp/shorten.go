package amqp

import (
	"maps"
	"strings"
)

// A diagnostic that is too long loses its end, never its start. The start of a stack trace says what has failed.

// ShortenText returns at most the first limit bytes of text, as valid UTF-8. A shortened result does not keep text in memory.
func ShortenText(text string, limit int) string {
	if len(text) <= limit {
		return text
	}
	return strings.Clone(strings.ToValidUTF8(text[:limit], ""))
}

// ShortStateBytes is the limit for ShortenState when memory is short. It has room for the first lines of an error.
const ShortStateBytes = 512

// ShortenState returns s if its [StateFootprint] is within limit, which is in bytes. Otherwise it returns the
// same outcome with fewer details, and with up to half of limit for the start of its error text. It does not change s.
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
		return nil // an unknown state has no effect
	}
	return s
}

// shorten cuts the AnnotationDeliveryError. If that is not enough, it keeps only the annotations that the server itself reads.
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

// maxScalarFootprint is the footprint of a timestamp, which is the largest valid value of a delay.
const maxScalarFootprint = 24
