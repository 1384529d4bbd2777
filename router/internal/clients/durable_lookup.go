package clients

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
)

// lookup is the state of a link that a client has attached without a source, in order to find a durable subscription by the
// link's name. The attach does not show what the client wants. A JMS client wants to unsubscribe: it closes the link, and never
// gives credit. Any other client wants to receive, and gives credit.
//
// A lookup is owned by the connection's reader goroutine.
type lookup struct {
	client    *clientConn
	link      *durableLink
	hasCredit bool // the client has given credit at some time
}

// consumeIfAsked replaces the lookup with a link that receives from the subscription, once the client has given credit.
func (k *lookup) consumeIfAsked() {
	d := k.link
	k.hasCredit = k.hasCredit || d.link.Requested() > 0
	// Even with credit, wait until the store has accepted the lookup. Replacing the lookup earlier would bypass the store's check
	// that the subscription is unused.
	if !k.hasCredit || d.link.Pending() {
		return
	}
	sub := d.subscription()
	if sub == nil {
		return // the lookup has ended, or has already been replaced
	}
	d.end()
	d.server.metrics.durableLinks.Dec()
	sub.Detach(store.DetachInfo{Event: store.LinkDetach}, func(*amqp.Error) {})

	attach := *d.link.Remote()
	attach.Source = &amqp.Source{ExpiryPolicy: amqp.ExpireNever} // durable, and without an address
	if d.request.Global {
		attach.Source.Capabilities = []amqp.Symbol{capabilityShared, capabilityGlobal}
	}
	k.client.newDurable(d.link, &attach).subscribe()
}
