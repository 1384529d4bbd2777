package wire

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
)

// The protocol that forwarding rules use between two clusters; see ../bridge/DESIGN.md. A bridge reads from the source cluster
// with a forwarding receiver, and publishes to the target cluster with a forwarding sender.
const (
	// CapabilityForward is offered in the open frame by a router that supports the links below, and by a bridge.
	CapabilityForward amqp.Symbol = "posthouse:forward"
	// PropForward marks a forwarding receiver, whose deliveries must have AnnotationStamp. The value is a non-zero ulong that
	// identifies the installation of the site, and so changes when the site is reinstalled.
	PropForward amqp.Symbol = "posthouse:forward"
	// PropForwardBacklog, a ulong in the attach response to a forwarding receiver, is the ID of the receiver's subscription.
	PropForwardBacklog amqp.Symbol = "posthouse:forward-backlog"
	// PropForwardCreated is true in that attach response if the attach has created the subscription.
	PropForwardCreated amqp.Symbol = "posthouse:forward-created"
	// PropForwardNotice, in that attach response and in flow frames, holds a notice: an encoded model.Stamp without a message.
	PropForwardNotice amqp.Symbol = "posthouse:forward-notice"

	// PropForwardSource marks a forwarding sender: an anonymous sender whose messages have the delivery annotations
	// AnnotationStamp and AnnotationAddress. The value is a string that names the cluster that the messages come from.
	PropForwardSource amqp.Symbol = "posthouse:forward-source"
	// PropForwardPattern is the pattern that covers the addresses of a forwarding sender.
	PropForwardPattern amqp.Symbol = "posthouse:forward-pattern"
	// PropForwardReverseBacklogs is a forwarding sender's model.Origin.ReverseBacklogs, as one string with a name on each line.
	PropForwardReverseBacklogs amqp.Symbol = "posthouse:forward-returns"

	// AnnotationStamp is the delivery annotation with an encoded model.Stamp.
	AnnotationStamp amqp.Symbol = "x-opt-posthouse-stamp"
	// AnnotationBacklog replaces AnnotationAddress in a notice. The value is a string that names the subscription.
	AnnotationBacklog amqp.Symbol = "x-opt-posthouse-backlog"
	// AnnotationVia is the message annotation that lists the clusters that a forwarded message has left. A forwarding sender may
	// set no other reserved message annotation.
	AnnotationVia amqp.Symbol = "x-opt-posthouse-via"
	// AnnotationSite is the message annotation that holds the login of the forwarding sender, a string. The receiving router sets
	// it.
	AnnotationSite amqp.Symbol = "x-opt-posthouse-site"
)

// ReadStamp returns the stamp of a scanned message, or an error if the message has no valid stamp.
func ReadStamp(s *amqp.Sections) (model.Stamp, error) {
	value, _ := s.DeliveryAnnotation(AnnotationStamp)
	encoded, _ := value.Binary()
	return model.ParseStamp(encoded)
}

// StateDiscarded is the outcome that a forwarding rule gets for a message that reached no subscriber, in the cases where an
// ordinary client would get accepted.
var StateDiscarded amqp.DeliveryState = amqp.Rejected{Error: &amqp.Error{Condition: conditionDiscarded}}

const conditionDiscarded amqp.Symbol = "posthouse:discarded"

// IsDiscarded reports whether state is StateDiscarded.
func IsDiscarded(state amqp.DeliveryState) bool {
	r, ok := state.(amqp.Rejected)
	return ok && r.Error != nil && r.Error.Condition == conditionDiscarded
}
