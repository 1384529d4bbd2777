package wire

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
)

// The protocol of forwarding rules, between two clusters; see ../bridge/DESIGN.md.
const (
	// CapabilityForward is offered in the open frame by a router that supports the links below, and by a bridge.
	CapabilityForward amqp.Symbol = "posthouse:forward"
	// PropForward marks a receiver whose deliveries must have AnnotationStamp. It is a ulong other than 0, which
	// differs between the installations of a site.
	PropForward amqp.Symbol = "posthouse:forward"
	// PropForwardBacklog, a ulong in the response to such a receiver, is the ID of its subscription.
	PropForwardBacklog amqp.Symbol = "posthouse:forward-backlog"
	// PropForwardCreated is true in that response if the link has created the subscription.
	PropForwardCreated amqp.Symbol = "posthouse:forward-created"
	// PropForwardNotice, in that response and in flows, is an encoded model.Stamp that is a notice.
	PropForwardNotice amqp.Symbol = "posthouse:forward-notice"

	// PropForwardSource, a string, marks an anonymous sender whose messages have the delivery annotations AnnotationStamp
	// and AnnotationAddress. It names the cluster that they come from.
	PropForwardSource amqp.Symbol = "posthouse:forward-source"
	// PropForwardPattern is the pattern of such a sender's addresses.
	PropForwardPattern amqp.Symbol = "posthouse:forward-pattern"
	// PropForwardReverseBacklogs is its model.Origin.Returns, as one string with a name on each line.
	PropForwardReverseBacklogs amqp.Symbol = "posthouse:forward-returns"

	// AnnotationStamp is the delivery annotation with an encoded model.Stamp.
	AnnotationStamp amqp.Symbol = "x-opt-posthouse-stamp"
	// AnnotationBacklog replaces AnnotationAddress in a notice. It is a string that names the subscription.
	AnnotationBacklog amqp.Symbol = "x-opt-posthouse-backlog"
	// AnnotationVia is the message annotation that lists the clusters that a forwarded message has left. It is the only
	// reserved annotation that such a sender may set.
	AnnotationVia amqp.Symbol = "x-opt-posthouse-via"
	// AnnotationSite is the message annotation with the login of such a sender, a string. The receiving router sets it.
	AnnotationSite amqp.Symbol = "x-opt-posthouse-site"
)

// ReadStamp returns the stamp of a scanned message, or an error if it has no valid one.
func ReadStamp(s *amqp.Sections) (model.Stamp, error) {
	value, _ := s.DeliveryAnnotation(AnnotationStamp)
	encoded, _ := value.Binary()
	return model.ParseStamp(encoded)
}

// StateDiscarded is the outcome that a forwarding rule gets where a client would get accepted, although no subscriber
// has the message.
var StateDiscarded amqp.DeliveryState = amqp.Rejected{Error: &amqp.Error{Condition: conditionDiscarded}}

const conditionDiscarded amqp.Symbol = "posthouse:discarded"

// IsDiscarded reports whether state is StateDiscarded.
func IsDiscarded(state amqp.DeliveryState) bool {
	r, ok := state.(amqp.Rejected)
	return ok && r.Error != nil && r.Error.Condition == conditionDiscarded
}
