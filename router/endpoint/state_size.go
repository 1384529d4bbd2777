package endpoint

import (
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
)

// One outcome can apply to thousands of deliveries, as the state of a range or as a link's default, and is copied or
// encoded for each. These limits on its footprint bound the product.
const (
	// maxOutcomeFootprint limits an outcome that the Handler gets.
	maxOutcomeFootprint = 32 << 10
	// maxEchoFootprint limits an outcome that is repeated to the peer, which is retained until the peer reads it.
	maxEchoFootprint = 512
)

// trimState returns s if its footprint is within limit. Otherwise it returns the same outcome without annotations or
// error info, and with shortened error texts.
func trimState(s amqp.DeliveryState, limit int) amqp.DeliveryState {
	if amqp.StateFootprint(s) <= int64(limit) {
		return s
	}
	shorten := func(text string) string {
		return strings.Clone(strings.ToValidUTF8(text[:min(len(text), limit/4)], ""))
	}
	switch s := s.(type) {
	case amqp.Modified:
		s.MessageAnnotations = nil
		return s
	case amqp.Rejected:
		condition := amqp.Symbol(shorten(string(s.Error.Condition)))
		return amqp.Rejected{Error: &amqp.Error{Condition: condition, Description: shorten(s.Error.Description)}}
	case amqp.TransactionalState:
		s.Outcome = trimState(s.Outcome, limit)
		return s
	case amqp.Described:
		return nil // an unknown state has no effect
	}
	return s
}
