package endpoint

import "github.com/posthouse/posthouse/router/amqp"

// A Delivery is a message received on a [Receiver]. It is valid only until Handler.Delivered returns.
type Delivery struct {
	// Ref identifies the delivery to [Receiver.Settle]. It is stale if Settled is set or the link has already ended.
	Ref DeliveryRef
	// Message is the payload. To use it after the Handler method returns, call Retain and later Release.
	Message *Message
	// Stream is set if the message is incomplete; Message then holds only its first bytes. The delivery may be settled
	// or forwarded right away.
	Stream *Stream
	// Tag is the delivery-tag. The engine reuses its memory, so copy it to retain it.
	Tag []byte
	// Format is the message-format (2.8.11).
	Format uint32
	// Settled reports that the sender expects no outcome. The sender of a Stream may also settle in a later frame;
	// Handler.SenderState reports that, and Ref becomes stale.
	Settled bool
	// SettleSecond reports that rcv-settle-mode second applies: the sender settles after receiving the outcome, and
	// Handler.SenderState reports when it has.
	SettleSecond bool
	// State is the sender's delivery state. It is usually nil, and is discarded if it takes more than 4 KiB of memory.
	State amqp.DeliveryState
	// Read is how many times the connection has read its socket. Deliveries with the same value had all arrived before
	// the Handler got the first of them.
	Read uint64
	// More reports that this delivery is settled, and that the Handler gets another settled one of the same link before it gets any
	// other kind of event. All of them are whole, and have no State.
	More bool
}

// A DeliveryRef identifies an unsettled incoming delivery. It is comparable, and the zero value identifies no delivery.
// It becomes stale when the delivery is settled or its link ends; using a stale reference is safe and sends nothing.
type DeliveryRef struct {
	d   *inDelivery
	gen uint32
}

// A SendRef identifies an outgoing delivery. It is comparable, and the zero value identifies no delivery. It becomes
// stale when the delivery is finished; using a stale reference is safe and has no effect.
type SendRef struct {
	d   *outDelivery
	gen uint32
}

// Outgoing describes a delivery for [Sender.Send]. The payload is Prefix followed by either Tail or the bytes read from
// Tap.
type Outgoing struct {
	// Prefix is the start of the payload, typically sections that were rewritten for this receiver. Send copies it.
	Prefix []byte
	// SharePrefix makes Send keep Prefix instead, if Message is set. Prefix must then never change, and Message should
	// pay for it ([Message.ChargeExtra]).
	SharePrefix bool
	// Tail is the remainder of the payload. If Message is set, Tail must be a slice of Message.Bytes, and Send retains
	// Message until Tail is written. Otherwise Send copies Tail.
	Tail    []byte
	Message *Message
	// Tap, if set, replaces Tail and Message, and the delivery is written as its bytes arrive. A successful Send takes
	// ownership of the Tap.
	//
	// The delivery is aborted if the source message is aborted or outgrows the peer's max-message-size. Both cases
	// yield an Outcome with Lost and Aborted set; in the second its State is Rejected. If no frame was written yet, the
	// peer sees nothing.
	Tap *Tap
	// Tag is the delivery-tag: at most 32 bytes, and unique among the link's unsettled deliveries. Send copies it, or
	// generates one if it is nil.
	Tag []byte
	// Format is the message-format (2.8.11).
	Format uint32
	// Settled sends the delivery pre-settled, so no Outcome follows. It is ignored unless the link's snd-settle-mode is
	// mixed.
	Settled bool
	// State, if set, is sent with every frame. It makes the delivery part of a transaction (4.4.1).
	State amqp.DeliveryState
	// Track requests one final Outcome even for a pre-settled delivery: Accepted once its last frame is written, or
	// Lost if it never is.
	Track bool
	// HoldSettle applies when the peer sends an outcome without settling (rcv-settle-mode second). If it is set, the
	// engine reports a non-final Outcome and waits for [Sender.Settle]. Otherwise the engine settles immediately.
	HoldSettle bool
	// Messages, if not 0, is how many messages the delivery counts as in Handler.Dropped.
	Messages uint8
	// Cookie is an application value that is returned in each Outcome.
	Cookie any
	// CookieSize is the bytes that Cookie keeps in memory. They are charged to the Budget until the delivery is settled.
	CookieSize int
}

// An Outcome reports a state change of a delivery that was sent unsettled or with Track. It is valid only until
// Handler.Outcome returns.
type Outcome struct {
	Ref    SendRef // stale if Final is set
	ID     uint32  // the delivery-id; valid if Sent is set
	Cookie any
	// State is the state sent by the peer. In a final Outcome it is nil if the peer settled without a state or the link
	// was lost.
	State amqp.DeliveryState
	// Final reports that the delivery is settled or lost. No further Outcome follows.
	Final bool
	// Lost reports that the link, session or connection ended, or the delivery's Tap failed, before an outcome arrived.
	Lost bool
	// Sent reports whether any part of the delivery was written, or encoded for the next write. If not, the peer has never seen it.
	Sent bool
	// Partial reports that a lost delivery was only partly written.
	Partial bool
	// Aborted reports that only this delivery was lost, because its Tap failed or by Sender.Abort. The link is still attached.
	Aborted bool
	// Revoked reports that the peer sent State for a delivery that Sender.Revoke had already ended.
	Revoked bool
}
