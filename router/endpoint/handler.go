package endpoint

import "github.com/posthouse/posthouse/router/amqp"

// A Handler receives the events of a connection. The methods run on the connection's reader goroutine, one at a time, in frame
// order, with no lock held. A Handler method may call any method of any connection, session or link. A Handler method must not
// block, because the connection reads nothing meanwhile.
//
// Embed [BaseHandler] to implement only some of the methods.
type Handler interface {
	// Opened is called when the peer's open arrives. A server sends its own open only after Opened returns, and can
	// refuse the connection here with Conn.Close. The handler must not modify remote.
	Opened(c *Conn, remote *amqp.Open)
	// Begun is called when the peer begins a session, which the engine accepts automatically, or responds to
	// Conn.Begin.
	Begun(s *Session)
	// Attached is called when the peer requests a link or accepts a locally initiated link; Link.Pending distinguishes the two. A
	// request must be completed with Accept or Refuse, now or later, from any goroutine. If the peer refuses a local link, only
	// Detached is called.
	Attached(l Link)
	// Delivered is called for a complete message, or for the start of a Stream (a large message whose rest is still arriving). d
	// is valid until the method returns; retain d.Message to use the payload later. Unless d.Settled is set, d.Ref must
	// eventually be passed to Receiver.Settle, from any goroutine.
	Delivered(r *Receiver, d *Delivery)
	// StreamEnded is called when a Stream has fully arrived, or was cut short because the sender aborted the message or the link
	// ended. Either way, the handler must replenish the link's credit. The engine itself finishes or aborts the outgoing
	// deliveries that forward the Stream. An aborted incoming delivery counts as settled, so its Ref is stale.
	StreamEnded(r *Receiver, st *Stream, complete bool)
	// PendingWork is called when the peer adds work (a message or an outcome) to the transaction txnID (4.4), and that work may
	// never reach the Handler. If the work does not arrive, the transaction is incomplete, and the Handler must not commit it.
	// There are two cases:
	//   - A delivery with a transactional state begins. Delivered follows, unless the message is aborted or discarded.
	//   - A transactional outcome arrives for a delivery that is no longer unsettled. No further call follows.
	PendingWork(c *Conn, txnID []byte)
	// SenderState is called when the sender updates the state of an unsettled incoming delivery. If settled is true, the delivery
	// has ended and ref is stale. In rcv-settle-mode second, the sender settles after it gets the outcome, so this is the usual
	// end of a delivery. In rcv-settle-mode first, it means that the sender stopped waiting for the outcome.
	SenderState(r *Receiver, ref DeliveryRef, state amqp.DeliveryState, settled bool)
	// Outcome is called when the state of an outgoing delivery changes. Each successful Send of a delivery that is unsettled or
	// has Outgoing.Track set is followed by exactly one Outcome with Final set, whatever happens to the link. The exception is a
	// delivery that the application ends with Sender.Settle, Revoke or Forget.
	Outcome(s *Sender, o *Outcome)
	// Dropped is called when a link ends, with the number of unfinished outgoing deliveries that get no Outcome: those that were
	// pre-settled, without Outgoing.Track, and not completely written.
	Dropped(s *Sender, deliveries int)
	// Credit is called when the peer sends a link flow, or when a full send queue has capacity again. Sender.Credit and
	// Sender.Draining return the current state. Several flows may result in one call.
	Credit(s *Sender)
	// SenderFlow is called when the sender's flow changes Receiver.Available or carries properties. properties is nil if the flow
	// carried none.
	SenderFlow(r *Receiver, properties map[amqp.Symbol]any)
	// Drained is called when the peer has used or returned all credit after Receiver.Drain.
	Drained(r *Receiver)
	// Detached is called when a link has ended, after its final Outcomes. It is called exactly once for each link that
	// was passed to Attached or created by Session.NewSender or NewReceiver. The engine responds to a peer's detach
	// after Detached returns, unless the handler calls Link.HoldDetach. Apart from that response, the link sends
	// nothing more.
	Detached(l Link, d Detached)
	// Ended is called when a session has ended, after Detached for each of the session's links. err is the peer's error or the
	// protocol violation that ended the session. err is nil if there was no error, or if the connection ended; Closed then
	// reports the cause. The engine responds to a peer's end or close after Ended returns, unless Session.HoldEnd delays the
	// response.
	Ended(s *Session, err *amqp.Error)
	// Closed is the last call for a connection, after Ended for each of its sessions. err is the result of Run.
	Closed(c *Conn, err error)
}

// Detached describes how a link ended.
type Detached struct {
	// Closed is the closed flag of the peer's detach.
	Closed bool
	// Err is the error in the peer's detach. If Lost is set, Err is the error that ended the link locally, if any.
	Err *amqp.Error
	// Response reports that the peer's detach only responded to a local detach.
	Response bool
	// Lost reports that the peer sent no detach: the session or connection ended, or the link was ended locally by a
	// protocol violation or ForceDetach.
	Lost bool
	// Local reports that this side ended the link first, by a detach or by Session.End, Conn.Close or Conn.Abort. Local is false
	// if the engine closed the connection because of an idle timeout or a protocol violation.
	Local bool
	// Orderly reports that the peer ended the link first, by a detach, an end or a close.
	Orderly bool
}

// BaseHandler is a [Handler] that refuses links, releases deliveries, completes drains and ignores all other events.
type BaseHandler struct{}

var _ Handler = BaseHandler{}

// Opened does nothing.
func (BaseHandler) Opened(*Conn, *amqp.Open) {}

// Begun does nothing.
func (BaseHandler) Begun(*Session) {}

// Attached refuses links requested by the peer.
func (BaseHandler) Attached(l Link) {
	if l.Pending() {
		l.Refuse(amqp.Errorf(amqp.ErrCondNotImplemented, "links are not supported"))
	}
}

// Delivered releases the delivery.
func (BaseHandler) Delivered(r *Receiver, d *Delivery) { r.Settle(d.Ref, amqp.Released{}, nil) }

// StreamEnded does nothing.
func (BaseHandler) StreamEnded(*Receiver, *Stream, bool) {}

// PendingWork does nothing.
func (BaseHandler) PendingWork(*Conn, []byte) {}

// SenderState does nothing.
func (BaseHandler) SenderState(*Receiver, DeliveryRef, amqp.DeliveryState, bool) {}

// Outcome does nothing.
func (BaseHandler) Outcome(*Sender, *Outcome) {}

// Dropped does nothing.
func (BaseHandler) Dropped(*Sender, int) {}

// Credit completes a drain if the peer requested one.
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
