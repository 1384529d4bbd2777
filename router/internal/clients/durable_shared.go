package clients

import (
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Shared subscriptions. The store holds every shared subscription, durable or not. The links of a shared subscription compete
// like the receivers of a queue.

// capabilitySharedSubs offers shared subscriptions on a connection or a link (AMQP JMS mapping).
const capabilitySharedSubs amqp.Symbol = "SHARED-SUBS"

// isShared reports whether a link, which must have a source, asks for a shared subscription. The store validates the value of
// wire.PropShared.
func isShared(a *amqp.Attach) bool {
	text, _ := wire.PropertyText(a.Properties[wire.PropShared])
	return slices.Contains(a.Source.Capabilities, capabilityShared) || a.Properties[wire.PropShared] == true || text == "true"
}

// sharingCapabilities returns the requested source capabilities that the router honors for a shared subscription. The result is
// nil for a queue, whose receivers compete anyway.
func sharingCapabilities(requested []amqp.Symbol) []amqp.Symbol {
	if !slices.Contains(requested, capabilityShared) || slices.Contains(requested, capabilityQueue) {
		return nil
	}
	return intersect(requested, capabilityShared, capabilityGlobal)
}

// setSharing sets r.Shared, r.Global and r.Volatile (the subscription ends with its last link) from a link's attach.
// capabilityGlobal means that the subscription's name is not tied to a client ID. It is normally a capability of the source, but
// a link without a source (a lookup by name) sends it as a desired capability.
func setSharing(r *store.SubscribeRequest, a *amqp.Attach) {
	if a.Source == nil {
		r.Global = slices.Contains(a.DesiredCapabilities, capabilityGlobal)
	} else if r.Shared = isShared(a); r.Shared {
		r.Global, r.Volatile = slices.Contains(a.Source.Capabilities, capabilityGlobal), !isDurable(a)
	} else {
		// A reader is the subscription through which a non-durable receiver replays messages (withStart). It ends with the link.
		r.Volatile = isReader(a)
	}
}
