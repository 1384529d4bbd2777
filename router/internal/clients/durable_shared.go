package clients

import (
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Shared subscriptions. The store holds them, durable or not, and their links compete like the receivers of a queue.

// capabilitySharedSubs offers shared subscriptions on a connection or a link (AMQP JMS mapping).
const capabilitySharedSubs amqp.Symbol = "SHARED-SUBS"

// isShared reports whether a link with a source asks for a shared subscription. The store checks the property's value.
func isShared(a *amqp.Attach) bool {
	text, _ := wire.PropertyText(a.Properties[wire.PropShared])
	return slices.Contains(a.Source.Capabilities, capabilityShared) || a.Properties[wire.PropShared] == true || text == "true"
}

// sharingCapabilities returns those of a source's capabilities that the router honors for a shared subscription. The
// receivers of a queue compete anyway.
func sharingCapabilities(requested []amqp.Symbol) []amqp.Symbol {
	if !slices.Contains(requested, capabilityShared) || slices.Contains(requested, capabilityQueue) {
		return nil
	}
	return intersect(requested, capabilityShared, capabilityGlobal)
}

// setSharing fills in how a link shares its subscription. A lookup has no source, so it desires the capabilities instead.
func setSharing(r *store.SubscribeRequest, a *amqp.Attach) {
	if a.Source == nil {
		r.Global = slices.Contains(a.DesiredCapabilities, capabilityGlobal)
	} else if r.Shared = isShared(a); r.Shared {
		r.Global, r.Volatile = slices.Contains(a.Source.Capabilities, capabilityGlobal), !isDurable(a)
	} else {
		r.Volatile = isReader(a)
	}
}
