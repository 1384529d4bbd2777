package forward

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// source is where a delivery came from, and how its sender is answered.
//
// The distributor owns it until it makes the first copy. From then on origin is guarded by Delivery.mu, because it is
// replaced when nothing is left to report (departed.go). Only the goroutine that reports the outcome may clear ref, and the
// other fields no longer change.
type source struct {
	origin       origin
	ref          endpoint.DeliveryRef // invalid if settled
	posting      *Posting             // its transaction, until the publisher has the presumptive outcome; may be nil
	settled      bool                 // the sender waits for no outcome
	settleSecond bool                 // the link uses receiver settle mode second
}

// publisher returns the client or edge whose message has been given a route, or nil if there is none or it was dropped.
func (s *source) publisher() *Publisher {
	switch from := s.origin.(type) {
	case *route:
		return from.p
	case committedOrigin:
		return from.route.p
	}
	return nil
}

// dropRef must be called only by the goroutine that has sent the publisher its outcome.
func (s *source) dropRef() { s.ref = endpoint.DeliveryRef{} }

// origin is the sender of a delivery, and receives its result through exactly one of these methods.
type origin interface {
	// settle reports the outcome. err is set with rejected.
	settle(d *Delivery, v outcomeKind, err *amqp.Error, b *endpoint.Batch)
	// outcomeUnknown reports that the store cannot tell whether it has stored the message.
	outcomeUnknown(settled bool)
	// aborted reports that the sender has aborted the message while it was arriving.
	aborted(d *Delivery, b *endpoint.Batch)
}

// noOrigin is the origin of a message whose outcome is not reported anywhere.
type noOrigin struct{}

func (noOrigin) settle(*Delivery, outcomeKind, *amqp.Error, *endpoint.Batch) {}

func (noOrigin) outcomeUnknown(bool) {}

func (noOrigin) aborted(*Delivery, *endpoint.Batch) {}
