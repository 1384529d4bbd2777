package clients

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
)

// countFailureEvery is the number of deliveries of a message among which one is not excused by an orderly end after a success.
// A handler that throws and closes its connection looks the same, and in a busy pool it always has a success behind it.
const countFailureEvery = 10

// abandoned decides the outcomes of the deliveries that are unsettled when the client ends or loses its link.
type abandoned struct {
	list []abandonedDelivery // oldest first
	// returned is the position of the message that the client's latest outcome gave back; 0 if that outcome removed it.
	returned uint64
	// hasFinished is set if the latest outcome removed its message.
	hasFinished bool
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
		a.hasFinished = false
	case amqp.Accepted, amqp.Rejected:
		a.returned = 0
		a.hasFinished = true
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
//
// A client that finishes a message and then ends the link in an orderly way was presumably processing nothing.
func (a *abandoned) settle(sub store.Subscription, defaultOutcome amqp.DeliveryState, isOrderly bool) {
	removes := false
	switch defaultOutcome.(type) {
	case amqp.Accepted, amqp.Rejected:
		removes = true
	}
	for i, d := range a.list {
		isExempt := isOrderly && a.hasFinished && (d.handle.Count+1)%countFailureEvery != 0
		processing := i == 0 && !isExempt && (a.returned == 0 || a.returned >= d.handle.Seq)
		switch {
		case processing && (!removes || d.partial):
			sub.Outcome(d.handle, store.Abandoned(defaultOutcome))
		case defaultOutcome != nil && !d.partial:
			sub.Outcome(d.handle, nil)
		}
	}
}
