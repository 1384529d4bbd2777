package delivery

import "github.com/posthouse/posthouse/router/endpoint"

// A message that is too large to hold is forwarded while it arrives. Its Delivery has the first part, by which it is routed, and a
// stream that each copy reads independently. A client gets the outcome only after the last byte, even if the message was rejected
// at its start: go-amqp does not look for an outcome before it has sent everything, and would wait forever. If the publisher
// aborts the message, it gets no outcome and the copies are aborted too.

// MaxInline is the size in bytes of the largest message that the store gets in one piece.
const MaxInline = 1 << 20

// StreamBuffer is how many bytes of a message may wait before its sender's session window closes.
const StreamBuffer = 4 << 20

// stream is the additional state of a delivery that is forwarded while it arrives. Delivery.mu guards changes.
type stream struct {
	in       *endpoint.Stream // refers to the sender's link, so it is cleared with the last reference
	retained *endpoint.Tap    // keeps the bytes for copies that wait; may be nil
	released func()           // see OnStreamRelease
	arriving bool             // not yet complete, aborted, or refused to another router
}

// startStream adds the arriving stream as a part of d.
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

// IsStream reports whether the message is forwarded while it arrives.
func (d *Delivery) IsStream() bool { return d.stream != nil }

// IsLarge reports whether the message is a stream or exceeds MaxInline. The caller must hold a reference.
func (d *Delivery) IsLarge() bool { return d.stream != nil || d.Content.Size() > MaxInline }

// Stream returns the bytes of a message for which IsStream is true. The caller must hold a reference.
func (d *Delivery) Stream() *endpoint.Stream { return d.stream.in }

// OnStreamRelease sets a function that is called, under the delivery's lock, when d no longer refers to its stream.
func (d *Delivery) OnStreamRelease(f func()) { d.stream.released = f }

// endStreamLocked stops waiting for the stream. It returns false if the delivery was not waiting for one.
func (d *Delivery) endStreamLocked() bool {
	if d.stream == nil || !d.stream.arriving {
		return false
	}
	d.stream.arriving = false
	return true
}

// StreamEnded handles the end of a stream that belongs to a delivery, and ignores any other. complete is false if the sender has
// aborted the message.
func StreamEnded(st *endpoint.Stream, complete bool, b *endpoint.Batch) {
	d, ok := st.Data().(*Delivery)
	if !ok {
		return
	}
	d.mu.Lock()
	if !d.endStreamLocked() {
		// Refuse has already ended the stream's part.
		d.mu.Unlock()
		return
	}
	if !complete {
		d.outcome.merge(Aborted, nil)
	}
	d.finishAndUnlock(b)
}
