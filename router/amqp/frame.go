package amqp

import (
	"encoding/binary"
	"fmt"
)

// FrameHeaderSize is the size in bytes of a frame header without an extended header (2.3.1).
const FrameHeaderSize = 8

// Frame types (2.3.1).
const (
	FrameAMQP uint8 = 0
	FrameSASL uint8 = 1
)

// A Frame is an undecoded frame (2.3).
type Frame struct {
	Type    uint8
	Channel uint16 // meaningless in a SASL frame
	Body    []byte // aliases the input; empty for a heartbeat
}

// FrameSize returns the size in bytes of the frame at the start of b, or 0 if b is too short to tell. It returns a
// framing error if the header is malformed or the size exceeds maxSize.
func FrameSize(b []byte, maxSize uint32) (size int, err error) {
	if len(b) < 4 {
		return 0, nil
	}
	n := binary.BigEndian.Uint32(b)
	switch {
	case n < FrameHeaderSize:
		return 0, framingError("frame size %d is smaller than the frame header", n)
	case n > maxSize:
		return 0, framingError("frame size %d exceeds the maximum of %d", n, maxSize)
	case len(b) >= FrameHeaderSize && b[4] < 2:
		return 0, framingError("data offset %d points into the frame header", b[4])
	case len(b) >= FrameHeaderSize && uint32(b[4])*4 > n:
		return 0, framingError("data offset %d points past the end of a frame of %d bytes", b[4], n)
	}
	return int(n), nil
}

// NextFrame returns the first frame in b, and the remaining bytes. ok is false if b does not yet hold a complete frame. A
// malformed header, or a size above maxSize, causes a framing error even before the frame is complete. The caller must check the
// frame type.
func NextFrame(b []byte, maxSize uint32) (f Frame, rest []byte, ok bool, err error) {
	size, err := FrameSize(b, maxSize)
	if err != nil || size == 0 || size > len(b) {
		return Frame{}, b, false, err
	}
	f = Frame{
		Type:    b[5],
		Channel: binary.BigEndian.Uint16(b[6:]),
		Body:    b[4*int(b[4]) : size : size], // skips the extended header (2.3.2, 5.3.1)
	}
	return f, b[size:], true, nil
}

// BeginFrame appends a frame header to b. After appending the body, call [EndFrame] to fill in the size.
func BeginFrame(b []byte, typ uint8, channel uint16) []byte {
	return append(b, 0, 0, 0, 0, FrameHeaderSize/4, typ, byte(channel>>8), byte(channel))
}

// EndFrame fills in the size of the frame that starts at b[start]. The frame consists of the rest of b, and any extra bytes of
// payload that the caller writes separately.
func EndFrame(b []byte, start, extra int) []byte {
	binary.BigEndian.PutUint32(b[start:], uint32(len(b)-start+extra))
	return b
}

// AppendFrame appends a frame that holds p and no payload. p escapes to the heap, so hot paths should reuse a
// long-lived struct or call [BeginFrame] and [EndFrame].
func AppendFrame(b []byte, channel uint16, p Performative) []byte {
	start := len(b)
	return EndFrame(p.Append(BeginFrame(b, FrameAMQP, channel)), start, 0)
}

// AppendTransferFrame appends the header and performative of a transfer frame. The caller must follow them with the given number
// of payload bytes. AppendTransferFrame allocates only to grow b.
//
// Clearing t.More never makes the result longer, so a payload that fits in a frame with t.More set also fits without it.
func AppendTransferFrame(b []byte, channel uint16, t *Transfer, payload int) []byte {
	start := len(b)
	return EndFrame(t.Append(BeginFrame(b, FrameAMQP, channel)), start, payload)
}

// AppendHeartbeat appends an empty frame, which resets the peer's idle timeout (2.4.5).
func AppendHeartbeat(b []byte) []byte {
	return append(b, 0, 0, 0, FrameHeaderSize, FrameHeaderSize/4, FrameAMQP, 0, 0)
}

// AppendSASLFrame appends a SASL frame that holds x (5.3.1).
func AppendSASLFrame(b []byte, x SASLBody) []byte {
	start := len(b)
	return EndFrame(x.Append(BeginFrame(b, FrameSASL, 0)), start, 0)
}

func framingError(format string, args ...any) error {
	return &DecodeError{Condition: ErrCondFramingError, Type: "frame", Reason: fmt.Sprintf(format, args...)}
}
