package transcript

import (
	"github.com/posthouse/posthouse/router/amqp"
)

// Stream finds frames in the bytes of one direction of a connection, however they are cut into reads or writes. The bytes begin with a
// protocol header.
type Stream struct {
	// OnFrame is called for each protocol header ("AMQP 0 1.0.0") and each frame, with the size of the whole. It does not keep the frame's payload.
	OnFrame func(channel uint16, size int, f Frame)

	buf  []byte
	lost bool // frames can't be told apart any more
}

// frameMost bounds what is gathered of one frame.
const frameMost = 16 << 20

// Write takes bytes in.
func (s *Stream) Write(b []byte) {
	if s.lost {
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

// next tells of what b begins with, and returns its size; 0: it is not all there.
func (s *Stream) next(b []byte) int {
	if b[0] == 'A' { // a frame of more than a gigabyte is none
		if len(b) < amqp.ProtocolHeaderSize {
			return 0
		}
		h, err := amqp.ParseProtocolHeader(b)
		if err != nil {
			return s.lose(b, err)
		}
		s.OnFrame(0, amqp.ProtocolHeaderSize, Frame{Name: h.String()})
		return amqp.ProtocolHeaderSize
	}
	f, rest, ok, err := amqp.NextFrame(b, frameMost)
	switch {
	case err != nil:
		return s.lose(b, err)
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

// lose gives up.
func (s *Stream) lose(b []byte, err error) int {
	s.lost = true
	s.OnFrame(0, len(b), Frame{Name: "unreadable", Fields: Object{Members: []Member{{"reason", err.Error()}}}})
	return len(b)
}
