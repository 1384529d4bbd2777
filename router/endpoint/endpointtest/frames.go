package endpointtest

import (
	"bufio"
	"bytes"
	"fmt"
	"io"
	"net"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// LinkFrameSize is the max-frame-size that [FrameConn.OpenLink] announces, in bytes.
const LinkFrameSize = 64 << 10

// FrameConn writes and reads single frames on channel 0. A FrameConn keeps no session or link state, and never reads or answers a
// frame automatically. One goroutine may write while another reads.
type FrameConn struct {
	socket       net.Conn
	in           *bufio.Reader
	timeout      time.Duration
	maxFrameSize uint32 // limit for incoming frames, in bytes
}

// NewFrameConn returns a FrameConn that has written nothing yet, and accepts frames of up to 1 MiB. Each call on the FrameConn
// fails after timeout. The caller closes socket, and may also write to socket directly.
func NewFrameConn(socket net.Conn, timeout time.Duration) *FrameConn {
	return &FrameConn{socket: socket, in: bufio.NewReaderSize(socket, LinkFrameSize), timeout: timeout, maxFrameSize: 1 << 20}
}

// OpenLink writes the protocol header, an open, a begin with the given incoming window in frames, and the attach. It does not
// wait for the responses (2.4.2). From then on, reading a frame larger than LinkFrameSize is an error.
func (c *FrameConn) OpenLink(containerID string, window uint32, a amqp.Attach) error {
	if a.Role == amqp.RoleSender {
		a.InitialDeliveryCount = amqp.Some(uint32(0))
	}
	c.maxFrameSize = LinkFrameSize
	b := amqp.HeaderAMQP.Append(nil)
	b = amqp.AppendFrame(b, 0, &amqp.Open{ContainerID: containerID, MaxFrameSize: LinkFrameSize, ChannelMax: 1})
	b = amqp.AppendFrame(b, 0, &amqp.Begin{IncomingWindow: window, OutgoingWindow: outgoingWindow, HandleMax: 10})
	return c.write(amqp.AppendFrame(b, 0, &a))
}

// outgoingWindow is large enough never to throttle a test.
const outgoingWindow = 1 << 30

// Grant holds the flow state of a receiver (2.5.6, 2.6.7). Frames and Deliveries are the amounts received so far. Window and
// Credit are how much more the server may send.
type Grant struct {
	Frames, Window     uint32 // in transfer frames
	Deliveries, Credit uint32 // in deliveries
}

// Grant writes a flow for the receiving link with handle 0.
func (c *FrameConn) Grant(g Grant) error {
	return c.Write(&amqp.Flow{
		NextIncomingID: amqp.Some(g.Frames), IncomingWindow: g.Window, OutgoingWindow: outgoingWindow,
		Handle: amqp.Some(uint32(0)), DeliveryCount: amqp.Some(g.Deliveries), LinkCredit: amqp.Some(g.Credit),
	}, nil)
}

// Write writes one frame. Only a transfer should have a payload.
func (c *FrameConn) Write(p amqp.Performative, payload []byte) error {
	b := amqp.BeginFrame(nil, amqp.FrameAMQP, 0)
	b = append(p.Append(b), payload...)
	return c.write(amqp.EndFrame(b, 0, 0))
}

func (c *FrameConn) write(b []byte) error {
	_ = c.socket.SetWriteDeadline(time.Now().Add(c.timeout)) // if this fails, so does the write below
	_, err := c.socket.Write(b)
	return err
}

// Next returns the next frame of type T and its payload, and skips all other frames. If T is [amqp.Performative], Next skips only
// heartbeats and the protocol header. The caller owns the results.
func Next[T amqp.Performative](c *FrameConn) (frame T, payload []byte, err error) {
	_ = c.socket.SetReadDeadline(time.Now().Add(c.timeout)) // if this fails, so does the read
	for {
		body, err := c.readBody()
		if err != nil {
			return frame, nil, fmt.Errorf("no %T: %w", frame, err)
		}
		if len(body) == 0 {
			continue
		}
		p, payload, err := amqp.DecodePerformative(body)
		if err != nil {
			return frame, nil, err
		}
		if wanted, ok := p.(T); ok {
			return wanted, payload, nil
		}
	}
}

// readBody returns the body of the next frame. The body is empty for a heartbeat or a protocol header.
func (c *FrameConn) readBody() ([]byte, error) {
	header, err := c.in.Peek(amqp.FrameHeaderSize)
	if err != nil {
		return nil, err
	}
	if bytes.HasPrefix(header, []byte("AMQP")) {
		_, err := c.in.Discard(amqp.ProtocolHeaderSize)
		return nil, err
	}
	size, err := amqp.FrameSize(header, c.maxFrameSize)
	if err != nil {
		return nil, err
	}
	b := make([]byte, size)
	if _, err := io.ReadFull(c.in, b); err != nil {
		return nil, err
	}
	frame, _, _, err := amqp.NextFrame(b, c.maxFrameSize)
	return frame.Body, err
}

// AwaitCredit returns the next flow that grants link credit, and skips all other frames.
func (c *FrameConn) AwaitCredit() (*amqp.Flow, error) {
	for {
		flow, _, err := Next[*amqp.Flow](c)
		if err != nil || flow.LinkCredit.Or(0) > 0 {
			return flow, err
		}
	}
}
