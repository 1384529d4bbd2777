package model

import "github.com/posthouse/posthouse/router/amqp"

// RabbitMQ's clients discard a message with annotations by sending the outcome modified with undeliverable-here, because rejected
// has no annotations. RabbitMQ then dead-letters or drops the message, whereas AMQP (3.4.5) keeps it for other links. So the
// client's router replaces that outcome by a rejection, whose error carries the annotations to the dead letter.

const condDiscarded amqp.Symbol = "posthouse:discarded"

// Discard returns the outcome that rejects a message, and adds annotations to its dead letter.
func Discard(annotations map[amqp.Symbol]any) amqp.Rejected {
	return amqp.Rejected{Error: &amqp.Error{Condition: condDiscarded, Description: "the consumer discarded the message", Info: annotations}}
}

// DiscardAnnotations returns the annotations in the error of a Discard, or nil for any other error. It leaves out reserved
// annotations, because any client can send such an error.
func DiscardAnnotations(err *amqp.Error) map[amqp.Symbol]any {
	if err.Condition != condDiscarded {
		return nil
	}
	permitted, _ := amqp.WithoutReserved(amqp.Modified{MessageAnnotations: err.Info}).(amqp.Modified)
	return permitted.MessageAnnotations
}
