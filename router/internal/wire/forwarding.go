package wire

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
)

// The protocol that forwarding rules use to move messages between two Posthouse clusters; see ../bridge/DESIGN.md. The cluster
// that has the rules is called the site, and connects to the other cluster, the hub. Messages can flow in either direction.
//
// A bridge (the component that runs a rule) has two links: the forwarding receiver reads from a subscription in the source
// cluster, and the forwarding sender publishes to the target cluster. Each message carries a stamp (model.Stamp), the metadata
// with which the target cluster stores the message once and in order.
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
	// PropForwardNotice, in that attach response and in flow frames, holds a notice: an encoded stamp without a message, which
	// reports the state of the subscription, such as drops.
	PropForwardNotice amqp.Symbol = "posthouse:forward-notice"

	// PropForwardSource marks a forwarding sender: an anonymous sender whose messages have the delivery annotations
	// AnnotationStamp and AnnotationAddress. The value is a string that names the cluster that the messages come from.
	PropForwardSource amqp.Symbol = "posthouse:forward-source"
	// PropForwardPattern is the pattern that covers the addresses of a forwarding sender.
	PropForwardPattern amqp.Symbol = "posthouse:forward-pattern"
	// PropForwardReverseBacklogs, on a forwarding sender, names the subscriptions that forward in the opposite direction. They
	// skip the sender's messages, so that no message returns to its source. The value is one string with a name on each line.
	PropForwardReverseBacklogs amqp.Symbol = "posthouse:forward-returns"

	// AnnotationStamp is the delivery annotation with an encoded model.Stamp.
	AnnotationStamp amqp.Symbol = "x-opt-posthouse-stamp"
	// AnnotationBacklog is the annotation that a forwarding sender puts on a notice, instead of AnnotationAddress. The value is a
	// string that names the subscription.
	AnnotationBacklog amqp.Symbol = "x-opt-posthouse-backlog"
	// AnnotationVia is the message annotation that lists the clusters that a forwarded message has left. It is the only reserved
	// message annotation that a forwarding sender may set.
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

// StateDiscarded tells a forwarding rule that a message was accepted but had no receiver. An ordinary client would just get
// accepted.
var StateDiscarded amqp.DeliveryState = amqp.Rejected{Error: &amqp.Error{Condition: conditionDiscarded}}

const conditionDiscarded amqp.Symbol = "posthouse:discarded"

// IsDiscarded reports whether state is StateDiscarded.
func IsDiscarded(state amqp.DeliveryState) bool {
	r, ok := state.(amqp.Rejected)
	return ok && r.Error != nil && r.Error.Condition == conditionDiscarded
}
