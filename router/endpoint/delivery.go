package endpoint

import "github.com/posthouse/posthouse/router/amqp"

// A Delivery is a message received on a [Receiver]. It is valid only until Handler.Delivered returns.
type Delivery struct {
	// Ref identifies the delivery to [Receiver.Settle]. Ref is stale (using it has no effect) if Settled is set or the link has
	// already ended.
	Ref DeliveryRef
	// Message is the payload. To use Message after the Handler method returns, call Retain and later Release.
	Message *Message
	// Stream is set if the rest of the message is still arriving; Message then holds only the first bytes. The delivery may be
	// settled or forwarded right away.
	Stream *Stream
	// Tag is the delivery-tag. The engine reuses the memory, so a Handler that retains the tag must make a copy.
	Tag []byte
	// Format is the message-format (2.8.11).
	Format uint32
	// Settled reports that the sender expects no outcome. The sender of a Stream may also settle in a later frame;
	// Handler.SenderState reports that, and Ref becomes stale.
	Settled bool
	// SettleSecond reports that rcv-settle-mode second applies: the sender settles after receiving the outcome, and
	// Handler.SenderState reports that settlement.
	SettleSecond bool
	// State is the sender's delivery state, usually nil. A state that takes more than 4 KiB of memory is discarded.
	State amqp.DeliveryState
	// Read is the number of socket reads that the connection has made so far. Deliveries with the same number had all arrived
	// before the Handler was called for the first of them.
	Read uint64
	// More reports that another delivery of the same link follows at once, so the Handler can batch its work. Only deliveries of
	// other links can come in between. More is set only if this delivery, the link's next delivery and any deliveries in between
	// are all pre-settled and complete, and have no State.
	More bool
}

// A DeliveryRef identifies an unsettled incoming delivery. The type is comparable, and the zero value identifies no delivery. A
// reference becomes stale when the delivery is settled or the link ends; using a stale reference is safe and sends nothing.
type DeliveryRef struct {
	d   *inDelivery
	gen uint32
}

// A SendRef identifies an outgoing delivery. The type is comparable, and the zero value identifies no delivery. A reference
// becomes stale when the delivery is finished; using a stale reference is safe and has no effect.
type SendRef struct {
	d   *outDelivery
	gen uint32
}

// Outgoing describes a delivery for [Sender.Send]. The payload is Prefix followed by either Tail or the bytes read from Tap,
// which is a read position in a message that is still arriving.
type Outgoing struct {
	// Prefix is the start of the payload, typically sections that were rewritten for this receiver. Send copies Prefix.
	Prefix []byte
	// SharePrefix makes Send keep a reference to Prefix instead of a copy, if Message is set. Prefix must then never change, and
	// the caller should count Prefix's memory as a part of Message, with [Message.ChargeExtra].
	SharePrefix bool
	// Tail is the remainder of the payload. If Message is set, Tail must be a slice of Message.Bytes, and Send retains
	// Message until Tail is written. Otherwise Send copies Tail.
	Tail    []byte
	Message *Message
	// Tap, if set, replaces Tail and Message, and the delivery is written as the bytes arrive. A successful Send takes ownership
	// of the Tap.
	//
	// The delivery is aborted if the source message is aborted or outgrows the peer's max-message-size. Both cases yield an
	// Outcome with Lost and Aborted set; in the second case Outcome.State is Rejected. If no frame was written yet, the peer sees
	// nothing.
	Tap *Tap
	// Tag is the delivery-tag: at most 32 bytes, and unique among the link's unsettled deliveries. Send copies Tag, or generates
	// a tag if Tag is nil.
	Tag []byte
	// Format is the message-format (2.8.11).
	Format uint32
	// Settled sends the delivery pre-settled, so no Outcome follows. Settled is ignored unless the link's snd-settle-mode is
	// mixed.
	Settled bool
	// State, if set, is sent with every frame, and makes the delivery part of a transaction (4.4.1).
	State amqp.DeliveryState
	// Track requests a final Outcome even for a pre-settled delivery: Accepted once the last frame is written, or Lost if that
	// frame is never written.
	Track bool
	// HoldSettle applies when the peer sends an outcome without settling (rcv-settle-mode second). If HoldSettle is set, the
	// engine reports a non-final Outcome and waits for [Sender.Settle]. Otherwise the engine settles immediately.
	HoldSettle bool
	// Messages is the number of messages that the application has bundled into this delivery; 0 means 1. If the link ends and
	// Handler.Dropped reports the delivery as dropped, the delivery counts as this many.
	Messages uint8
	// Cookie is an application value that is returned in each Outcome.
	Cookie any
	// CookieSize is the number of bytes that Cookie keeps in memory. That amount is charged to the Budget until the delivery is
	// settled.
	CookieSize int
}

// An Outcome reports a state change of a delivery that was sent unsettled or with Track. It is valid only until
// Handler.Outcome returns.
type Outcome struct {
	Ref    SendRef // stale if Final is set
	ID     uint32  // the delivery-id; valid if Sent is set
	Cookie any
	// State is the state sent by the peer. In a final Outcome, State is nil if the peer settled without a state or the link was
	// lost.
	State amqp.DeliveryState
	// Final reports that the delivery is settled or lost. No further Outcome follows.
	Final bool
	// Lost reports that the link, session or connection ended, or the delivery's Tap failed, before an outcome arrived.
	Lost bool
	// Sent reports whether any part of the delivery was written, or encoded for the next write. If not, the peer has never seen
	// the delivery.
	Sent bool
	// Partial reports that a lost delivery was only partly written.
	Partial bool
	// Aborted reports that only this delivery was lost, because the Tap failed or Sender.Abort was called. The link is still
	// attached.
	Aborted bool
	// Revoked reports that State is the peer's late answer to a delivery that the application had already taken back with
	// Sender.Revoke.
	Revoked bool
}
