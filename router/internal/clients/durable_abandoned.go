package clients

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
)

// countFailureEvery keeps a poison message from being retried forever. If a client acknowledges message 7 and then closes in an
// orderly way, abandoned.settle assumes that message 8 was only prefetched, and reports no failure for it. But a client whose
// handler crashes on message 8 and then closes the connection looks the same. So settle reports a failure anyway on every 10th
// delivery of a message.
const countFailureEvery = 10

// abandoned decides the outcomes of the deliveries that are unsettled when the client ends or loses its link.
type abandoned struct {
	list []abandonedDelivery // oldest first
	// If the client's latest outcome requeued a message, this is the message's sequence number. Otherwise it is 0.
	returned uint64
	// hasFinished is set if the client's latest outcome removed the message (accepted or rejected).
	hasFinished bool
}

type abandonedDelivery struct {
	handle  store.Handle
	partial bool // the client cannot have received the whole message
}

// observe records an outcome that the client has sent.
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

// settle reports the outcomes to the store. The client was presumably processing the oldest delivery, so that delivery gets
// store.Abandoned, for which the store may count a failure. This is how a message that crashes its consumer reaches
// max-deliveries. The other deliveries may only have been prefetched, so they get the source's default outcome, which counts no
// failure. Subscription.Detach requeues any deliveries that get no outcome here.
//
// For example, if a client crashes with messages 7, 8 and 9 unsettled, only message 7 is reported as abandoned. That crash does
// not count toward max-deliveries yet, because the store counts only a crash with a single unsettled delivery. After repeated
// crashes, the store therefore sends message 7 on its own.
//
// In two cases, the oldest delivery was presumably only prefetched too, and is exempt:
//
//   - The client's latest outcome requeued an earlier message, so the client was processing that message. Qpid JMS does this when
//     a session closes with an unacknowledged message. Without the exemption, the healthy message that follows a poison message
//     would count failures too, and be dropped with the poison message.
//   - The client finished a message and then ended the link in an orderly way, so it was processing nothing. countFailureEvery
//     suspends this exemption for every tenth delivery of a message.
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
