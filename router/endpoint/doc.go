// Package endpoint implements the AMQP 1.0 connection, session and link state machines over a net.Conn, for both servers and
// clients.
//
// The package covers part 2 (transport) and sections 5.2 and 5.3 (TLS and SASL) of the OASIS specification: protocol negotiation,
// channels and handles, session windows, link credit and drain, multi-frame deliveries, both settlement modes and idle timeouts.
// A protocol violation ends the smallest scope that the specification allows. Section numbers in this package, such as 2.6.7,
// refer to the specification. The comments call this package "the engine".
//
// The package knows nothing about addresses, routing or authorization, and never parses a message. The application implements a
// [Handler], which accepts or refuses links, grants credit and settles deliveries. A server creates a [Conn] with [Accept], a
// client with [Client]; both then call [Conn.Run].
//
// # Terms
//
// Five words differ from the glossary. A "window" is a session window, counted in transfer frames (2.5.6). To "grant" is to give
// credit or window. To "drain" a link is to use or return its credit (2.6.7). An [Outcome] reports any state change of an
// outgoing delivery, including its loss. A delivery is "dropped" if it is discarded for lack of memory, or because its link ends.
//
//   - reader, writer: the two goroutines of a connection. A paused reader does not read the socket, so all sessions wait.
//   - event: a Handler call that is queued under Conn.mu, and that the reader makes after unlocking.
//   - dirty, ready: a dirty session or link has control frames for the writer, and a ready [Sender] has a transfer.
//   - pending link: a link whose attach from the peer still awaits Accept or Refuse. A pending frame is not written yet.
//   - record: the state of one queued or unsettled delivery (inDelivery, outDelivery). Records are reused, so a [DeliveryRef] or
//     [SendRef] becomes "stale", and has no effect, once the delivery has ended.
//   - prefix, tail: the two parts of an [Outgoing] payload. The prefix typically holds sections that were rewritten for one
//     receiver, and the tail is the remainder, which receivers can share.
//   - chunk: a reference-counted read buffer. A large payload refers to its chunk instead of being copied.
//   - Budget: the limit on message memory that connections share. Each user has a [Budget] that draws on the same memory. To
//     "charge" bytes is to count them as used until they are released.
//   - account: a user's account.Account, which is separate from the Budget. The account is charged for connections, sessions,
//     links and their buffers, and a "holding" records the charges of one such object.
//   - pressure: half of the Budget's limit is in use, so the user should take only memory that will soon be released. A user who
//     holds little is exempt until memory is nearly used up ([Budget.UnderPressure]).
//   - exhausted: usage has reached the limit, or nine tenths of the limit for a user who holds more than half
//     ([Budget.Exhausted]). Readers pause shortly before that, in the three "steps" of budget_wait.go.
//   - unfinished message, partial: a message of which only some frames have arrived. To "evict" the message is to detach its link
//     in order to free the memory.
//   - turn: the right of one connection per user to finish a message while the other unfinished messages wait for memory.
//   - backlogged, held back: the application has marked a link because its messages are queuing up, so the reader pauses earlier
//     for that link. Held-back messages wait for a consumer ([Receiver.SetBacklogged], [Receiver.HoldBack]).
//   - internal connection: a trusted connection between nodes, which never pauses for memory (Config.Internal).
//   - trunk: a connection that carries the messages of many clients, which are throttled elsewhere (Config.Trunk).
//   - Stream: a large incoming message that can be forwarded while it is still arriving. A [Stream] buffers its bytes in
//     "segments". Its "first part" is the bytes that Handler.Delivered gets, and its "head" is the leading bytes that the Handler
//     needs in one piece.
//   - read ahead, announced, joined: a Stream is first buffered without the Handler's knowledge (Config.StreamReadAhead), and
//     then announced with Handler.Delivered. After [Receiver.JoinStreams], a message that ends during the read-ahead is joined
//     instead, which means that the Handler gets the message in one piece.
//   - Tap, lag: a [Tap] is one read position in a Stream, and its lag is the bytes that have arrived and that it has not read.
//   - backpressure, overrun: while a Tap lags beyond its limit, the window of the incoming session is not renewed. If the lag
//     still grows by a further margin, the Tap is overrun, and the reader may pause.
//   - Feed: an outgoing message whose tail is read from a [FeedSource] during the delivery. It is unrelated to a shard's feeds.
//   - loan, borrowed window: the window that a busy session gets beyond Config.WindowBytes while the Budget has spare memory
//     (windowLoan). [Budget.Borrow] and [NewBorrowedMessage] are unrelated to loans.
//   - unproductive frame: a frame that moves no message, such as a heartbeat. A peer that sends too many is throttled, and
//     eventually disconnected (floodLimiter).
//
// # Life cycle of a link
//
//  1. The peer's attach causes Handler.Attached, and the link is pending until the application calls Accept or Refuse.
//     Alternatively, the application starts the link with [Session.NewSender] or [Session.NewReceiver].
//  2. A [Receiver] grants credit, gets Handler.Delivered and settles. A Sender gets Handler.Credit, sends and gets
//     Handler.Outcome.
//  3. Either side detaches, or the session or connection ends. The Handler gets the final Outcomes, and then Handler.Detached.
//  4. The engine frees the link's handle and charges once both sides have detached, or the session is gone. [Receiver.Pin] keeps
//     the charges for longer.
//
// # Concurrency
//
// Each connection has one mutex and two goroutines. Sessions and links have neither. The state of a [Conn] is divided into parts,
// and the type of each part names the goroutine or lock that owns the part.
//
//	reader (Run)  read the socket; lock; process each complete frame; unlock; call the Handler
//	writer        wait; lock; encode pending frames; unlock; write once; repeat until nothing is pending
//
// Handler methods run on the reader goroutine, one at a time, in frame order. The mutex is never held during a Handler call,
// during socket I/O, or while another connection is locked, so a Handler may call any method of any connection, session or link.
//
// Unless documented otherwise, the methods of [Conn], [Session], [Sender] and [Receiver] are safe for concurrent use. Only
// [Conn.Run] blocks. The other methods update the state, signal the writer and return.
//
// # Memory
//
// Only transfers are queued. Any other pending frame is a flag on a link or session, and the writer builds the frame from the
// current state, so several flows collapse into a single frame and settlements merge into ranges. A peer that sends without
// reading therefore uses no memory beyond the limits in [Config]. [Sender.Send] queues no more than the peer's credit allows, and
// only a bounded amount beyond the peer's session window. If nothing is queued, Send encodes a small delivery itself, into a
// buffer of at most 64 KiB per connection that is charged to the Budget.
//
// A payload is a reference-counted [Message]. All links that send the payload share the same Message, which is charged to a
// [Budget].
//
// # Large messages
//
// A message larger than Config.StreamThreshold is passed to Handler.Delivered as a [Stream] while the rest is still arriving. For
// each link that forwards the Stream, the application creates a [Tap], which is a read position in the Stream. The forwarded
// delivery ends with more=false when the message is complete. If the message is aborted or the incoming link is lost, the
// delivery ends with aborted=true (2.7.5), or silently if no frame was written. The application can also read a Tap directly, and
// a [Feed] sends a message whose tail comes from an io.Reader.
//
// The sender's session window (2.5.6) bounds a Stream: the window is not renewed while the slowest Tap lags by more than
// Config.MaxStreamLag. This also stalls the other links of that session, because all links share the window and link credit
// cannot stop a delivery that has begun. Other sessions and connections are not affected. A window counts frames, so
// Config.WindowBytes scales it to the recent frame size. Backpressure never reduces a window that was already granted; a window
// shrinks only when an idle session loses the extra window from Config.WidenWindow (session_loan.go). If the peer of a lagging
// Stream had a large window left, or ignores the window, the reader stops reading the socket once the lag has grown by another
// two WindowBytes, and by what Config.WidenWindow has added.
//
// Two Streams can deadlock if two links send them in opposite orders. Suppose link 1 sends A before B, and link 2 sends B before
// A. Stream A stalls because link 2 does not read A yet, and B stalls because link 1 does not read B yet. The application should
// queue Streams in the same order on all links, and must be prepared to cancel Streams that cannot be ordered.
//
// The engine runs no timer for a stalled Tap or a stalled sender. The application detects a stalled Tap with
// [Sender.FramesWritten] and [Tap.Lag], and ends the delivery with [Sender.Abort]. The application detects a stalled sender with
// [Stream.Size] and [Session.Backpressured], or calls [Budget.ExpireUnfinished] periodically to detach the links of stalled
// senders. As a last resort, the engine ends a session that has kept the reader paused for Config.WriteTimeout.
//
// # Inspection
//
// [Conn.Stats] and [Conn.Links] report the state of a connection, and [Conn.Trace] captures its frames. None of these methods
// stalls the connection: Links returns one page per call, and a slow trace drops frames.
//
// # Interpretations and deviations
//
// A sender may pipeline transfers behind its attach (2.4.2). The reader waits until the Handler has responded to the attach, and
// the transfers use the initial credit. If the link failed and the peer's end or close arrives before the detach is written, the
// local end or close carries the link's error.
//
// After detaching a link with an error, the engine discards the link's transfers, flows and dispositions until the peer's detach,
// because these frames may have been in flight. The engine ends the session with amqp:session:errant-link (2.6.5) only for frames
// that cannot have been in flight: a transfer beyond the session window that the peer had when the detach was written, or an
// attach of the same link without an unsettled map.
//
// A flow for a handle that the peer has detached and not reused is ignored, although 2.7.4 requires ending the session.
// Azure/go-amqp can send such a flow when a settlement frees credit just after the detach. A flow for a handle that was never
// attached does end the session.
//
// A detach that crosses a local detach counts as the response, whatever the closed flag. When a closing detach meets a
// non-closing detach, 2.6.6 asks for a reattach. The engine does not reattach, because go-amqp then ends the session.
//
// Closing a link does not delete a durable subscription, although 2.6.6 destroys the terminus. The store decides that, not the
// engine.
//
// Link resumption (2.6.13) is not supported, because the common clients never resume a delivery. The engine discards a link's
// unsettled deliveries when the link ends, and ignores later dispositions, although 2.7.6 keeps such deliveries alive. The engine
// also ignores the peer's unsettled map, answers without a map (2.6.3 asks for an empty map), and discards a transfer that has
// the resume flag (2.7.5). Nothing is sent to a peer whose map is incomplete (2.7.3).
//
// SASL frames may be up to 17 KiB instead of 512 bytes (5.3.1), because tokens are often sent as passwords.
//
// Two further deviations concern applications that forward messages, such as package router. Such applications pass on unknown
// annotations, because 3.2.10 addresses the final receiver. They also accept a message marked durable on a topic without a
// durable subscriber, which 3.2.1 would reject, because many client libraries set the flag by default and other brokers accept
// such messages.
package endpoint
