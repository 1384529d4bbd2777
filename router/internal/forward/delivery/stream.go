package delivery

import "github.com/posthouse/posthouse/router/endpoint"

// A message that is too large to hold in memory (by default, over 16 MiB) is forwarded as a stream while it arrives. The Delivery
// holds the first bytes, which decide the routing, and each copy reads the rest of the stream independently.
//
// A publishing client gets the outcome only after it has sent the last byte, even if the message was rejected at the start. The
// reason is that the go-amqp client library does not look for an outcome until it has sent everything, so it would miss an early
// outcome and wait forever. If the publisher aborts the message, there is no outcome, and the copies are aborted too.

// MaxInline is the size in bytes of the largest message that the store gets in one piece.
const MaxInline = 1 << 20

// StreamBuffer is how many bytes of a message may be buffered before the sender's session window closes.
const StreamBuffer = 4 << 20

// stream is the additional state of a delivery that is forwarded as a stream. Delivery.mu guards changes.
type stream struct {
	in       *endpoint.Stream // cleared when the content is freed, because it refers to the sender's link
	retained *endpoint.Tap    // a reader that keeps the bytes buffered for unsent copies; may be nil
	released func()           // set by OnStreamRelease; may be nil
	// arriving is true until the message is complete or aborted. For a stream from another router, Refuse also clears it.
	arriving bool
}

// startStream makes d a streamed delivery. It increments outcome.pending, so that the outcome waits for the end of the stream.
func (d *Delivery) startStream(in *endpoint.Stream) {
	in.SetData(d)
	d.Pin()
	d.stream = &stream{in: in, retained: in.Tap(0, StreamBuffer), arriving: true}
	d.outcome.pending++
}

func (s *stream) release() {
	if s.retained != nil {
		s.retained.Close()
	}
	if s.released != nil {
		s.released()
	}
	*s = stream{arriving: s.arriving}
}

// IsStream reports whether the message is forwarded while still arriving, rather than held whole.
func (d *Delivery) IsStream() bool { return d.stream != nil }

// IsLarge reports whether the message is a stream or exceeds MaxInline. The caller must hold a reference.
func (d *Delivery) IsLarge() bool { return d.stream != nil || d.Content.Size() > MaxInline }

// Stream returns the bytes of a message for which IsStream is true. The caller must hold a reference.
func (d *Delivery) Stream() *endpoint.Stream { return d.stream.in }

// OnStreamRelease sets a function that is called, with d.mu held, when d no longer refers to the stream.
func (d *Delivery) OnStreamRelease(f func()) { d.stream.released = f }

// endStreamLocked stops waiting for the stream. It returns false if no stream was arriving.
func (d *Delivery) endStreamLocked() bool {
	if d.stream == nil || !d.stream.arriving {
		return false
	}
	d.stream.arriving = false
	return true
}

// StreamEnded handles the end of st, and does nothing unless st belongs to a Delivery. complete is false if the sender has
// aborted the message.
func StreamEnded(st *endpoint.Stream, complete bool, b *endpoint.Batch) {
	d, ok := st.Data().(*Delivery)
	if !ok {
		return
	}
	d.mu.Lock()
	if !d.endStreamLocked() {
		// Refuse has already stopped the outcome from waiting for the stream.
		d.mu.Unlock()
		return
	}
	if !complete {
		d.outcome.merge(Aborted, nil)
	}
	d.finishAndUnlock(b)
}
