package transcript

import (
	"github.com/posthouse/posthouse/router/amqp"
)

// A Stream splits one direction of a connection into frames, wherever the read or write boundaries fall. The input must
// start with a protocol header. A Stream is not safe for concurrent use.
type Stream struct {
	// OnFrame is called for each protocol header and each frame, with the total size in bytes. OnFrame must not retain f.Payload.
	OnFrame func(channel uint16, size int, f Frame)

	buf    []byte
	failed bool // framing is lost; further input is ignored
}

// maxFrameSize limits the bytes buffered for one frame.
const maxFrameSize = 16 << 20

// Write consumes b and calls OnFrame for each frame that b completes. It does not retain b.
func (s *Stream) Write(b []byte) {
	if s.failed {
		return
	}
	s.buf = append(s.buf, b...)
	at := 0
	for at < len(s.buf) {
		n := s.next(s.buf[at:])
		if n == 0 {
			break
		}
		at += n
	}
	s.buf = append(s.buf[:0], s.buf[at:]...)
}

// next passes the protocol header or frame at the start of b to OnFrame, and returns the number of bytes consumed. It returns 0
// if the header or frame is incomplete.
func (s *Stream) next(b []byte) int {
	if b[0] == 'A' { // "AMQP" begins a protocol header. No frame begins with 'A', because its size would exceed 1 GiB.
		if len(b) < amqp.ProtocolHeaderSize {
			return 0
		}
		h, err := amqp.ParseProtocolHeader(b)
		if err != nil {
			return s.fail(b, err)
		}
		s.OnFrame(0, amqp.ProtocolHeaderSize, Frame{Name: h.String()})
		return amqp.ProtocolHeaderSize
	}
	f, rest, ok, err := amqp.NextFrame(b, maxFrameSize)
	switch {
	case err != nil:
		return s.fail(b, err)
	case !ok:
		return 0
	}
	size := len(b) - len(rest)
	channel := f.Channel
	if f.Type == amqp.FrameSASL {
		channel = 0
	}
	s.OnFrame(channel, size, Decode(f.Type, f.Body))
	return size
}

// fail reports an unreadable frame and stops the stream.
func (s *Stream) fail(b []byte, err error) int {
	s.failed = true
	s.OnFrame(0, len(b), Frame{Name: "unreadable", Fields: Object{Members: []Member{{"reason", err.Error()}}}})
	return len(b)
}
