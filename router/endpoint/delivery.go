package endpoint

import "github.com/posthouse/posthouse/router/amqp"

// Delivery is a message that came in on a Receiver: complete, or the beginning of a large one. It is valid only during
// Handler.Delivered: copy what must live on, and retain Message if its bytes must.
type Delivery struct {
	// Ref stands for the delivery in Receiver.Settle. Void if Settled, and if the link is gone already.
	Ref DeliveryRef
	// Message is the payload. It belongs to the engine: the handler that keeps it calls Retain, and some time Release.
	Message *Message
	// Stream is set if the message is not all in: Message is its beginning then. It may be answered and handed on at once.
	Stream *Stream
	// Tag is the delivery-tag, a slice of memory that the engine will use again: copy it.
	Tag []byte
	// Format is the message-format.
	Format uint32
	// Settled tells that the sender wants no outcome. Of a Stream it may still say so; then Ref becomes void, and Handler.SenderState tells.
	Settled bool
	// SettleSecond tells that the sender settles last, after our outcome: Handler.SenderState says when.
	SettleSecond bool
	// State is the sender's state of the delivery, usually nil; also if it takes more than 4 KiB of memory.
	State amqp.DeliveryState
	// Batchable is the sender's hint that it is in no hurry.
	Batchable bool
	// Aborted, of a resumed delivery, tells that the sender can't resume it, and has settled it.
	Aborted bool
}

// DeliveryRef stands for one unsettled incoming delivery. It is comparable; the zero value stands for none. One whose delivery is
// settled, or lost with its link, is void: using it does nothing.
type DeliveryRef struct {
	d   *inDelivery
	gen uint32
}

// SendRef stands for one outgoing delivery. It is comparable; the zero value stands for none. One whose delivery is finished is
// void: using it does nothing.
type SendRef struct {
	d   *outDelivery
	gen uint32
}

// Outgoing is a delivery to be sent. Its payload is Prefix followed by Tail, or by what Tap reads.
type Outgoing struct {
	// Prefix comes first: sections that were written anew for this copy. It is copied; the caller may use it again at once.
	Prefix []byte
	// Tail is the rest. If Message is set, Tail is a slice of Message.Bytes, and Send retains the Message until the bytes are
	// written. If Message is nil, Tail is copied.
	Tail    []byte
	Message *Message
	// Tap, if set, is in place of Tail and Message. A Send that succeeds takes it over. The delivery goes out as the bytes come in. If the
	// message is aborted so is the delivery, and nothing is sent of it if nothing has been. If it becomes larger than the peer takes it is
	// aborted too. Both is told as an Outcome that is Lost, the latter with a State that says so.
	Tap *Tap
	// Tag is the delivery-tag: up to 32 bytes, copied, unique among the link's unsettled deliveries. nil: the engine makes one.
	Tag []byte
	// Format is the message-format.
	Format uint32
	// Settled sends it settled: there will be no Outcome. On a link that was attached in mode SenderSettled or SenderUnsettled,
	// the mode decides and not this field.
	Settled bool
	// Track asks for one final Outcome even if the delivery goes out settled: Accepted once its last frame is written,
	// or Lost if it never is.
	Track bool
	// HoldSettle leaves the settlement to the caller if the peer sends an outcome without settling (mode ReceiverSecond): the engine then
	// tells an Outcome that is not Final, and waits for Sender.Settle. Without it the engine settles at once.
	HoldSettle bool
	// Resume says that this is a delivery of an earlier link of the same name, which both attaches had in their unsettled maps (2.6.13). Tag is
	// the one that it had. What the receiver has of the payload need not be sent again. Resumed deliveries may be sent, within the
	// credit, where an incomplete map allows no new ones (2.7.3) and Credit is 0.
	Resume bool
	// Abort, with Resume, says that it can't be resumed: the receiver forgets it, and there will be no Outcome.
	Abort bool
	// State is the sender's state to go with the transfer; usually nil.
	State amqp.DeliveryState
	// Cookie comes back with each Outcome.
	Cookie any
}

// Outcome is news of a delivery that was sent unsettled, or with Track. It is valid only during Handler.Outcome.
type Outcome struct {
	Ref    SendRef // void if Final
	Cookie any
	// State is what the peer says. nil with Final: the peer settled without saying, or the delivery was lost with its link (Lost).
	State amqp.DeliveryState
	// Final tells that the delivery is settled at both sides, or lost: there will be no more Outcomes of it.
	Final bool
	// Lost tells that link, session or connection went away before there was an outcome, or that what it was to be read from did.
	Lost bool
	// Sent tells whether any part of the delivery was handed to the network. A lost delivery that was not Sent was never seen by
	// the peer.
	Sent bool
	// Partial tells that a lost delivery was Sent, but not to its end.
	Partial bool
	// Aborted tells that only this delivery was lost, because its Tap failed; the link lives on.
	Aborted bool
}
