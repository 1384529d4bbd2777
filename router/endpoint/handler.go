package endpoint

import "github.com/posthouse/posthouse/router/amqp"

// Handler is told what the peer does. Its methods are called on the reader goroutine of the connection, one at a time, in the order of
// the frames, with no lock held. While one runs, nothing more is read from this connection, so it must not wait for anything.
// It may call all methods of all connections, sessions and links.
//
// Embed [Unhandled] to implement only a part.
type Handler interface {
	// Opened: the peer's open is here. At an accepting side our open has not gone out yet: the handler may still change it with
	// Conn.Offer, or refuse with Conn.Close (open and close go out then). remote must not be changed.
	Opened(c *Conn, remote *amqp.Open)
	// Begun: the peer began a session (it is answered without asking), or answered Conn.Begin.
	Begun(s *Session)
	// Attached: the peer attached a link and waits for Accept or Refuse, which may come now or later from any goroutine
	// (Link.Pending tells); or the peer answered Session.NewSender or Session.NewReceiver with a terminus. An answer without terminus
	// is a refusal: there is no Attached then, but Detached with the peer's reason.
	Attached(l Link)
	// Delivered: a message came in, whole, or as the beginning of a Stream (Config.StreamAbove). d is valid until the method returns; to keep the payload, retain d.Message. Unless
	// d.Settled, d.Ref must be given to Receiver.Settle some time, by whomever.
	Delivered(r *Receiver, d *Delivery)
	// Streamed: a message that Delivered has shown as a Stream is all in; or, if whole is false, it never will be: its sender aborted it, or the
	// link is gone. Its deliveries on other links go on, or are aborted, without the handler. An aborted one is settled, its Ref void. To
	// grant credit anew is the handler's business, in either case.
	StreamEnded(r *Receiver, st *Stream, whole bool)
	// Resumed: the sender resumed a delivery that our attach had in its unsettled map (2.6.13). d has no Message: whoever names a delivery there
	// has it whole, and what comes again is dropped. Unless d.Settled or d.Aborted, d.Ref must be given to Receiver.Settle. To grant
	// credit anew is the handler's business. What is not in the map is ignored by the engine.
	Resumed(r *Receiver, d *Delivery)
	// SenderState: the sender of an incoming, unsettled delivery told its own state of it. If settled is true it has forgotten the
	// delivery and ref is void: that is the end of a delivery in mode ReceiverSecond, and in mode ReceiverFirst it means
	// that the sender gave it up before we settled it.
	SenderState(r *Receiver, ref DeliveryRef, state amqp.DeliveryState, settled bool)
	// Outcome: news of a delivery that went out unsettled. Each Send of an unsettled delivery that succeeded is followed by
	// exactly one Outcome with Final set, whatever happens to the link.
	Outcome(s *Sender, o *Outcome)
	// Dropped: so many deliveries that went out settled were not written to their end when the link went. Of those there are no Outcomes.
	Dropped(s *Sender, deliveries int)
	// Credit: the peer's flow changed credit or asked to drain, or there is room again for what Send or Sender.Credit said that there was
	// no room for (Config.SendQueue): Sender.Credit and Sender.Draining tell. Flows that came together are told once.
	Credit(s *Sender)
	// Flowed: a sender's flow changed what it has available or carried properties: Receiver.Available, properties (nil if none).
	SenderFlow(r *Receiver, properties map[amqp.Symbol]any)
	// Drained: the peer has used up or given back all credit after Receiver.Drain.
	Drained(r *Receiver)
	// Detached: the link is gone for both sides of this session; exactly once for each link that was Attached, and for each that
	// Session.NewSender or NewReceiver made, whether the peer answered or not. Its methods do nothing any more, except that a peer's own detach is answered only after
	// this method returned, unless it called Link.HoldDetach. Final Outcomes have been told before.
	Detached(l Link, d Detached)
	// Ended: the session is gone; its links have been Detached before. err is the peer's reason, or ours if we ended it for a mistake of the
	// peer's; nil if there was none or the connection is gone (Closed has the reason then). A peer's end or close is answered after this method returned, unless it is held (Session.Hold).
	Ended(s *Session, err *amqp.Error)
	// Closed: the last call. Sessions and links have been Ended and Detached before. err is what Run returns.
	Closed(c *Conn, err error)
}

// Detached says how a link came to its end.
type Detached struct {
	// Closed is the flag of the peer's detach.
	Closed bool
	// Err is the peer's reason; or ours, if Lost is set and a mistake of the peer's was the reason.
	Err *amqp.Error
	// Response tells that the peer's detach followed one of ours: it is an echo, not a wish of the peer's.
	Response bool
	// Lost tells that the peer never detached: its session or connection is gone, or we ended it for a mistake.
	Lost bool
	// Local tells that this side ended the link first: by a detach, or by Session.End, Conn.Close or Conn.Abort. It is
	// false when the engine closed the connection because the peer fell silent or broke the protocol.
	Local bool
	// Orderly tells that the peer ended the link first, by a detach, an end or a close.
	Orderly bool
}

// BaseHandler is a Handler that refuses links, releases deliveries and otherwise does nothing.
type BaseHandler struct{}

var _ Handler = BaseHandler{}

// Opened does nothing.
func (BaseHandler) Opened(*Conn, *amqp.Open) {}

// Begun does nothing.
func (BaseHandler) Begun(*Session) {}

// Attached refuses the link if the peer asked for it.
func (BaseHandler) Attached(l Link) {
	if l.Pending() {
		l.Refuse(amqp.Errorf(amqp.ErrCondNotImplemented, "no links here"))
	}
}

// Delivered releases the delivery.
func (BaseHandler) Delivered(r *Receiver, d *Delivery) { r.Settle(d.Ref, amqp.Released{}, nil) }

// Resumed releases the delivery.
func (BaseHandler) Resumed(r *Receiver, d *Delivery) { r.Settle(d.Ref, amqp.Released{}, nil) }

// StreamEnded does nothing.
func (BaseHandler) StreamEnded(*Receiver, *Stream, bool) {}

// SenderState does nothing.
func (BaseHandler) SenderState(*Receiver, DeliveryRef, amqp.DeliveryState, bool) {}

// Outcome does nothing.
func (BaseHandler) Outcome(*Sender, *Outcome) {}

// Dropped does nothing.
func (BaseHandler) Dropped(*Sender, int) {}

// Credit answers drain.
func (BaseHandler) Credit(s *Sender) {
	if s.Draining() {
		s.Drained(nil)
	}
}

// SenderFlow does nothing.
func (BaseHandler) SenderFlow(*Receiver, map[amqp.Symbol]any) {}

// Drained does nothing.
func (BaseHandler) Drained(*Receiver) {}

// Detached does nothing.
func (BaseHandler) Detached(Link, Detached) {}

// Ended does nothing.
func (BaseHandler) Ended(*Session, *amqp.Error) {}

// Closed does nothing.
func (BaseHandler) Closed(*Conn, error) {}
