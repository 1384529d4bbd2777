package router

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/store"
)

// abandoned decides the outcomes of the deliveries that are unsettled when the client ends or loses its link.
type abandoned struct {
	list []abandonedDelivery // oldest first
	// returned is the position of the message that the client's latest outcome gave back; 0 if that outcome removed it.
	returned uint64
}

type abandonedDelivery struct {
	handle  store.Handle
	partial bool // the client cannot have received all of it
}

// observe notes an outcome that the client has sent.
func (a *abandoned) observe(h store.Handle, state amqp.DeliveryState) {
	switch state.(type) {
	case amqp.Released, amqp.Modified:
		a.returned = h.Seq
	case amqp.Accepted, amqp.Rejected:
		a.returned = 0
	}
}

func (a *abandoned) add(h store.Handle, partial bool) {
	a.list = append(a.list, abandonedDelivery{h, partial})
}

// settle reports the outcomes. The client was presumably processing the oldest delivery, which the store may blame,
// so that a message that crashes its consumer reaches max-deliveries. The others may only have been prefetched: they
// get the source's default outcome, which counts no failure. Subscription.Detach returns those that get no outcome here.
//
// If the client's last act was to give back an earlier message, it was processing that one, and the oldest delivery is
// merely prefetched too. Qpid JMS does so when a session closes with an unacknowledged message. Counting a failure then
// would drop the message behind a poison message together with it.
func (a *abandoned) settle(sub store.Subscription, defaultOutcome amqp.DeliveryState) {
	removes := false
	switch defaultOutcome.(type) {
	case amqp.Accepted, amqp.Rejected:
		removes = true
	}
	for i, d := range a.list {
		processing := i == 0 && (a.returned == 0 || a.returned >= d.handle.Seq)
		switch {
		case processing && (!removes || d.partial):
			sub.Outcome(d.handle, store.Abandoned(defaultOutcome))
		case defaultOutcome != nil && !d.partial:
			sub.Outcome(d.handle, nil)
		}
	}
}
