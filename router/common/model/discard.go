package model

import "github.com/posthouse/posthouse/router/amqp"

// The AMQP outcome rejected cannot carry annotations. To discard a message with annotations, RabbitMQ's clients therefore send
// the outcome modified with undeliverable-here. RabbitMQ then dead-letters or drops the message, whereas AMQP (3.4.5) keeps the
// message for other links. To behave like RabbitMQ, the client's router replaces that outcome with a rejection, whose error
// carries the annotations to the dead letter.

const condDiscarded amqp.Symbol = "posthouse:discarded"

// Discard returns an outcome that rejects a message and adds annotations to the resulting dead letter.
func Discard(annotations map[amqp.Symbol]any) amqp.Rejected {
	return amqp.Rejected{Error: &amqp.Error{Condition: condDiscarded, Description: "the consumer discarded the message", Info: annotations}}
}

// DiscardAnnotations returns the annotations in an error created by Discard, or nil for any other error. Annotations whose names
// are reserved for Posthouse are removed, because any client can forge such an error.
func DiscardAnnotations(err *amqp.Error) map[amqp.Symbol]any {
	if err.Condition != condDiscarded {
		return nil
	}
	permitted, _ := amqp.WithoutReserved(amqp.Modified{MessageAnnotations: err.Info}).(amqp.Modified)
	return permitted.MessageAnnotations
}
