package delivery

import (
	"errors"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// Writer sends copies of messages on one link.
//
// A stream is a large message that is forwarded while it is still arriving, so a receiver that stops reading also blocks the
// stream's publisher. The Writer therefore tracks each copy of a stream until it is completely written, and can abort the copy. A
// Writer has no lock, so its owner must serialize the calls.
type Writer struct {
	Link    *endpoint.Sender
	Metrics *Metrics
	// Messages counts the messages that Send has put on the link.
	Messages uint64

	streams []StreamCopy
	frames  uint64    // Link.FramesWritten at the last check
	since   time.Time // when frames last changed, or there was nothing to write
	stalled bool      // a stream has timed out, and frames has not changed since
}

// StreamCopy is a copy of a stream that is queued on a link.
type StreamCopy struct {
	In           *endpoint.Stream
	Tap          *endpoint.Tap
	User         UserID
	BlocksOthers bool // another user's message is queued behind this copy
	ref          endpoint.SendRef
}

// SendStatus is the result of Writer.Send.
type SendStatus uint8

// The values of SendStatus.
const (
	Sent      SendStatus = iota
	Blocked              // the link has no credit, or is gone
	Withdrawn            // the publisher has canceled or aborted the message
	TooLarge             // the message exceeds the receiver's max-message-size, so a retry is useless
)

// ErrTooLarge is the rejection of a copy with the status TooLarge.
var ErrTooLarge = &amqp.Error{
	Condition:   amqp.ErrCondMessageSizeExceeded,
	Description: "the message exceeds the subscriber's max-message-size",
	Info:        map[amqp.Symbol]any{"reason": "size"},
}

// Send sends a copy of d. The caller holds a reference to d, and fills in all fields of the transfer except Message, Messages and
// Tap. If out.Cookie is d, Send pins d, which keeps the struct from being reused, and the caller must unpin d after the copy's
// final outcome.
func (w *Writer) Send(d *Delivery, out *endpoint.Outgoing, b *endpoint.Batch) (endpoint.SendRef, SendStatus) {
	// Do not send a message that the publisher has canceled. The exception is a message that counts as accepted as soon as a copy
	// is queued (Envelope.OnEnqueue), which cannot be withdrawn.
	if !d.OnEnqueue && d.outcome.abandoned.Load() == Canceled {
		return endpoint.SendRef{}, Withdrawn
	}
	out.Message = d.Content.Buffer()
	out.Messages = d.BundleLen
	if d.stream != nil {
		out.Tap = d.stream.in.Tap(int64(len(out.Message.Bytes())-len(out.Tail)), 0)
		if out.Tap == nil {
			return endpoint.SendRef{}, Withdrawn
		}
	}
	if out.Cookie == d {
		d.Pin()
	}
	ref, err := w.Link.Send(out, b)
	if err != nil {
		if out.Tap != nil {
			out.Tap.Close()
		}
		return ref, statusOf(err)
	}
	if !d.Marker {
		w.Metrics.Sent.Add(float64(d.Messages()))
		w.Messages += uint64(d.Messages())
	}
	for i := range w.streams {
		c := &w.streams[i]
		c.BlocksOthers = c.BlocksOthers || c.User != d.User
	}
	if out.Tap != nil {
		if len(w.Streams()) == 0 {
			w.since = time.Now() // the timeout starts now, because the link had no stream to write before
		}
		w.streams = append(w.streams, StreamCopy{In: d.stream.in, Tap: out.Tap, User: d.User, ref: ref})
	}
	return ref, Sent
}

func statusOf(err error) SendStatus {
	switch {
	case errors.Is(err, endpoint.ErrAborted):
		return Withdrawn
	case errors.Is(err, endpoint.ErrTooLarge):
		return TooLarge
	}
	return Blocked
}

// Streams returns the streams that are not completely written, oldest first. The result is valid until the next call.
func (w *Writer) Streams() []StreamCopy {
	w.streams = slices.DeleteFunc(w.streams, func(c StreamCopy) bool { return c.Tap.Done() })
	return w.streams
}

// Progressed reports whether the link has written any frame since the last call.
func (w *Writer) Progressed(now time.Time) bool {
	frames := w.Link.FramesWritten()
	if frames == w.frames {
		return false
	}
	w.frames = frames
	w.since = now
	w.stalled = false
	return true
}

// IsStalled reports whether the receiver has read nothing since a stream timed out. The caller should then send no further
// stream, because that stream would only stall too, and block its publisher.
func (w *Writer) IsStalled() bool { return w.stalled && w.Link.FramesWritten() == w.frames }

// Abort aborts a streamed copy, and returns false if it is too late for that. If the copy was sent unsettled, the link then
// reports an endpoint.Outcome in which Aborted is set.
func (w *Writer) Abort(c StreamCopy) bool { return w.Link.Abort(c.ref) }

// AbortStalled aborts the streams of a receiver that has read nothing for timeout, because such streams block their publishers.
// It returns the number of aborted streams. The owner calls AbortStalled periodically, after Progressed.
func (w *Writer) AbortStalled(now time.Time, timeout time.Duration) (aborted int) {
	lags := func(c StreamCopy) bool { return c.Tap.Lag() > 0 }
	if !slices.ContainsFunc(w.Streams(), lags) {
		// The receiver has every byte that has arrived, so this time does not count toward the timeout.
		w.since = now
	}
	if now.Sub(w.since) < timeout {
		return 0
	}
	w.stalled = true
	for _, c := range w.streams {
		if !lags(c) {
			// This copy has written all that its publisher has sent so far. So the link is held up by that publisher, and the
			// receiver does not count as stalled.
			w.stalled = false
		} else if w.Abort(c) {
			aborted++
		}
	}
	return aborted
}
