// Package endpoint implements the AMQP 1.0 connection, session and link state machines over a net.Conn, for both
// servers and clients.
//
// It covers part 2 (transport) and sections 5.2 and 5.3 (TLS and SASL) of the OASIS specification: protocol
// negotiation, channels and handles, session windows, link credit and drain, multi-frame deliveries, both settlement
// modes and idle timeouts. A protocol violation ends the smallest scope that the specification allows.
// Section numbers in this package, such as 2.6.7, refer to the specification.
//
// The package knows nothing about addresses, routing or authorization, and never parses a message. The application
// implements a [Handler], which accepts or refuses links, grants credit and settles deliveries. A server creates a
// [Conn] with [Accept], a client with [Client]; both then call [Conn.Run].
//
// # Concurrency
//
// Each connection has one mutex and two goroutines. Sessions and links have neither. The state of a [Conn] is divided
// into parts, and the type of each names its owner or lock.
//
//	reader (Run)  read the socket; lock; process each complete frame; unlock; call the Handler
//	writer        wait; lock; encode pending frames; unlock; write once; repeat until nothing is pending
//
// Handler methods run on the reader goroutine, one at a time, in frame order. The mutex is never held during a Handler
// call, during socket I/O, or while another connection is locked, so a Handler may call any method of any connection,
// session or link.
//
// Unless documented otherwise, the methods of [Conn], [Session], [Sender] and [Receiver] are safe for concurrent use.
// Only [Conn.Run] blocks. The others update the state, signal the writer and return.
//
// # Memory
//
// Only transfers are queued. Any other pending frame is a flag on its link or session, and the writer builds the frame
// from the current state, so flows collapse into one and settlements merge into ranges. A peer that sends without
// reading therefore uses no memory beyond the limits in [Config]. [Sender.Send] queues no more than the peer's credit
// allows, and only a bounded amount beyond the peer's session window. If nothing is queued, Send encodes a small
// delivery itself, into a buffer of at most 64 KiB per connection that is charged to the Budget.
//
// A payload is a reference-counted [Message]. It is shared by all links that send it and is charged to a [Budget].
//
// # Large messages
//
// A message larger than Config.StreamThreshold is passed to Handler.Delivered as a [Stream] before it is complete. The
// application creates one [Tap] for each link that forwards it. Such a delivery ends with more=false when the message
// is complete. If the message is aborted or its link is lost, the delivery ends with aborted=true (2.7.5), or silently
// if none of it was written. The application can also read a Tap directly, and a [Feed] sends a message whose tail
// comes from an io.Reader.
//
// The sender's session window (2.5.6) bounds a Stream: the window is not renewed while the slowest Tap lags by more
// than Config.MaxStreamLag. This also stalls the other links of that session, because they share the window and link
// credit cannot stop a delivery that has begun. Other sessions and connections are not affected. A window counts
// frames, so Config.WindowBytes scales it to the recent frame size. A window that was granted is never reduced. If the
// peer had a large window left, or ignores the window, the reader stops reading the socket once the lag has grown by
// another two WindowBytes, and by what Config.WidenWindow has added.
//
// Two Streams can deadlock if two links send them in opposite orders: each Stream is first on one link but is held back
// by its Tap on the other. The application should queue Streams in the same order on all links, and must be prepared to
// cancel those that it cannot order.
//
// The engine has no timeout for a stalled Tap or a stalled sender. The application detects the former with
// [Sender.FramesWritten] and [Tap.Lag] and ends it with [Sender.Abort]; it detects the latter with [Stream.Size] and
// [Session.Backpressured]. As a last resort, the engine ends a session that has kept the reader paused for
// Config.WriteTimeout.
//
// # Inspection
//
// [Conn.Stats] and [Conn.Links] report the state of a connection, and [Conn.Trace] captures its frames. None of them
// stalls the connection: Links returns one page per call, and a slow trace drops frames.
//
// # Interpretations and deviations
//
// A sender may pipeline transfers behind its attach (2.4.2). The reader waits until the Handler has responded to the
// attach, and the transfers use the initial credit. If the link failed and the peer's end or close arrives before the
// detach is written, the local end or close carries the link's error.
//
// After detaching a link with an error, the engine discards its transfers, flows and dispositions until the peer's
// detach, because they may have been in flight. It ends the session with amqp:session:errant-link (2.6.5) only for
// frames that cannot have been: a transfer beyond the session window that the peer had when the detach was written, or
// an attach of the same link without an unsettled map.
//
// A flow for a handle that the peer has detached and not reused is ignored, although 2.7.4 requires ending the session.
// Azure/go-amqp can send such a flow when a settlement frees credit just after its detach. A flow for a handle that was
// never attached does end the session.
//
// A detach that crosses a local detach counts as the response, whatever its closed flag. The engine does not reattach
// when a closing detach meets a non-closing one, as 2.6.6 asks, because go-amqp then ends the session.
//
// Link resumption (2.6.13) is not supported, because the common clients never resume a delivery. The engine discards a
// link's unsettled deliveries when the link ends, and ignores dispositions for them, although 2.7.6 keeps them alive. It
// ignores the peer's unsettled map, answers with none (2.6.3 asks for an empty one), and discards a transfer that has
// the resume flag (2.7.5). It sends nothing to a peer whose map is incomplete (2.7.3).
//
// SASL frames may be up to 17 KiB instead of 512 bytes (5.3.1), because tokens are often sent as passwords.
//
// Two further deviations concern applications that forward messages, such as package router. They pass on unknown
// annotations, because 3.2.10 addresses the final receiver. They also accept a message marked durable on a topic
// without a durable subscriber, which 3.2.1 would reject, because many client libraries set the flag by default and
// other brokers accept it.
package endpoint
