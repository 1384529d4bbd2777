package store

import (
	"maps"

	"github.com/posthouse/posthouse/router/amqp"
)

// annotationAbandoned marks the outcome that Abandoned returns. The mark is an annotation within the AMQP outcome, so that the
// mark survives when an edge router passes the outcome to its interior router.
const annotationAbandoned amqp.Symbol = amqp.ReservedPrefix + "abandoned"

// Abandoned returns the outcome for the delivery that a client was presumably processing when the client's link ended or was
// lost. The outcome is modified with delivery-failed, because the message may have crashed the client. UndeliverableHere and the
// annotations are copied from defaultOutcome, if that is a modified outcome.
//
// If the subscription has max-deliveries, the store normally counts this outcome as a failure only if the link has no other
// unsettled delivery, because any of several messages could have caused the crash. The router must therefore report this outcome
// before the outcomes of the link's other deliveries. Otherwise this delivery would appear to have been the only one.
func Abandoned(defaultOutcome amqp.DeliveryState) amqp.Modified {
	byDefault, _ := defaultOutcome.(amqp.Modified)
	annotations := map[amqp.Symbol]any{annotationAbandoned: true}
	maps.Copy(annotations, byDefault.MessageAnnotations)
	return amqp.Modified{DeliveryFailed: true, UndeliverableHere: byDefault.UndeliverableHere, MessageAnnotations: annotations}
}

// IsAbandoned reports whether an outcome comes from [Abandoned].
func IsAbandoned(outcome amqp.Modified) bool {
	return outcome.MessageAnnotations[annotationAbandoned] != nil
}
