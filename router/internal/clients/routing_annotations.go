package clients

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/internal/content"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// The message annotations in which RabbitMQ tells a consumer how a message was routed. Both are strings.
const (
	annotationExchange   amqp.Symbol = "x-exchange"
	annotationRoutingKey amqp.Symbol = "x-routing-key"
)

// addRouting adds RabbitMQ's annotations for the exchange and the routing key to an encoded message. The message is in two parts,
// as content.StoredHead returns it: head has the rewritten first sections, if any, and tail has the remaining bytes. queue is the
// address of the consumer's queue. A message whose annotations cannot be edited is returned unchanged.
//
// addRouting works on the encoded message, because that is all that an edge router has.
func addRouting(head, tail []byte, queue string) (newHead, newTail []byte) {
	var s amqp.Sections
	var err error
	if len(head) > 0 {
		err = s.Scan(head)
		newTail = tail
	} else {
		err = content.ScanHead(&s, tail)
		newTail = s.Tail()
	}
	if err != nil {
		return head, tail
	}

	address, _ := s.MessageAnnotation(wire.AnnotationAddress)
	addressText, _ := address.Text()
	exchange, key, isFromExchange := model.ParseExchangeAddress(string(addressText))
	if !isFromExchange {
		if earlierKey, _ := s.MessageAnnotation(annotationRoutingKey); earlierKey != nil {
			// A broker rule has probably imported the message from RabbitMQ, and the consumer needs the original routing key.
			return head, tail
		}
		key = model.QueueName(queue) // as with RabbitMQ's default exchange, whose name is empty
	}
	edit := amqp.Edit{MessageAnnotations: []amqp.Change{amqp.Set(annotationExchange, exchange), amqp.Set(annotationRoutingKey, key)}}
	if newHead, err = edit.AppendHead(nil, &s); err != nil {
		return head, tail
	}
	return newHead, newTail
}
