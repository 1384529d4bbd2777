package client

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"io"
	"net"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
)

// maxFrameSize is the size of the largest frame that the client receives, in bytes.
const maxFrameSize = 64 << 10

// frameReader inspects each incoming frame before go-amqp does, to work around five shortcomings of go-amqp:
//   - go-amqp closes the link, or panics, on some valid messages, such as a message with a list as a map key. Any publisher could
//     thus crash a consumer, and again at each redelivery. So frameReader wraps the payload of each transfer in a data section,
//     which go-amqp does not decode. [encodedMessage] unwraps the message.
//   - go-amqp does not count a delivery that the sender has aborted (AMQP 2.6.14), so the link would permanently lose a credit.
//     frameReader turns such a delivery into a complete message, and marks the message with abortedMarker.
//   - go-amqp reports the end of a link only after the prefetched messages. Also, when the client detaches a link, go-amqp
//     discards the error in the node's answer. frameReader reports the end and the error to frameHandler at once.
//   - go-amqp hides the channel and the delivery-id, which [Delivery.Extend] needs. frameReader puts both into the delivery tag.
//   - go-amqp cannot wait for the first of several outcomes. outcomeWaiter therefore waits for the oldest message only, until
//     frameReader reports to frameHandler that an outcome has arrived out of order.
type frameReader struct {
	net.Conn
	in      *bufio.Reader
	handler frameHandler

	channelMax uint16 // from the node's open frame, which go-amqp does not expose

	links map[uint16]string // links maps the node's channel number of a session to the name of the session's only link.
	// channels maps the node's channel number of a session to the client's number. In AMQP, each side numbers a session
	// independently.
	channels map[uint16]uint16
	// nextOutcome maps the node's channel number of a session to the delivery-id that is settled next, if the node keeps the
	// order. go-amqp numbers the deliveries of a session from 0.
	nextOutcome map[uint16]uint32

	tag    []byte // the current delivery's new tag
	frame  []byte // the current frame as it was received
	output []byte // the current frame as it was rewritten
	unread []byte // the part of frame or output that Read has not returned yet
}

// frameHandler is notified of the frames that end a link or the connection, and of outcomes that arrive out of order. err is nil
// if the frame has no error.
type frameHandler interface {
	settledOutOfOrder(name string)
	linkEnded(name string, err *amqp.Error)
	nodeClosed(err *amqp.Error)
}

func newFrameReader(nc net.Conn, handler frameHandler) *frameReader {
	return &frameReader{
		Conn: nc, in: bufio.NewReaderSize(nc, maxFrameSize), handler: handler,
		links: map[uint16]string{}, channels: map[uint16]uint16{}, nextOutcome: map[uint16]uint32{},
	}
}

func (r *frameReader) Read(b []byte) (int, error) {
	if len(r.unread) == 0 {
		if err := r.readFrame(); err != nil {
			return 0, err
		}
	}
	n := copy(b, r.unread)
	r.unread = r.unread[n:]
	return n, nil
}

// readFrame reads a frame or a protocol header into r.unread.
func (r *frameReader) readFrame() error {
	header, err := r.in.Peek(amqp.FrameHeaderSize)
	if err != nil {
		return err
	}
	isProtocolHeader := bytes.HasPrefix(header, []byte("AMQP"))
	size := amqp.FrameHeaderSize
	if !isProtocolHeader {
		if size, err = amqp.FrameSize(header, maxFrameSize); err != nil {
			return err
		}
	}
	if cap(r.frame) < size {
		r.frame = make([]byte, size)
	}
	r.frame = r.frame[:size]
	if _, err := io.ReadFull(r.in, r.frame); err != nil {
		return err
	}
	r.unread = r.frame
	if isProtocolHeader {
		return nil
	}
	frame, _, _, err := amqp.NextFrame(r.frame, maxFrameSize)
	if isHeartbeat := len(frame.Body) == 0; err != nil || isHeartbeat {
		return err
	}
	return r.inspect(frame)
}

func (r *frameReader) inspect(frame amqp.Frame) error {
	switch code, _ := amqp.PerformativeCode(frame.Body); code {
	case amqp.CodeTransfer:
		return r.wrapAsData(frame)
	case amqp.CodeDisposition:
		return r.checkOutcomeOrder(frame)
	case amqp.CodeFlow:
		return nil // frequent, and of no interest
	}
	performative, _, err := amqp.DecodePerformative(frame.Body)
	switch p := performative.(type) {
	case *amqp.Open:
		r.channelMax = p.ChannelMax
	case *amqp.Begin:
		r.channels[frame.Channel] = p.RemoteChannel.Value
		r.nextOutcome[frame.Channel] = 0
	case *amqp.Attach:
		r.links[frame.Channel] = p.Name
	case *amqp.Detach:
		r.endLink(frame.Channel, p.Error)
	case *amqp.End:
		r.endLink(frame.Channel, p.Error)
	case *amqp.Close:
		r.handler.nodeClosed(p.Error)
	}
	return err
}

func (r *frameReader) endLink(channel uint16, err *amqp.Error) {
	if name, ok := r.links[channel]; ok {
		delete(r.links, channel)
		r.handler.linkEnded(name, err)
	}
}

// checkOutcomeOrder notifies the handler if a disposition frame does anything but settle the oldest messages that the client has
// sent on the session.
func (r *frameReader) checkOutcomeOrder(frame amqp.Frame) error {
	var disposition amqp.Disposition
	if _, err := disposition.Decode(frame.Body); err != nil {
		return err
	}
	switch {
	case disposition.Role == amqp.RoleSender:
		// The frame concerns messages that the client has received.
	case disposition.Settled && disposition.First == r.nextOutcome[frame.Channel]:
		r.nextOutcome[frame.Channel] = disposition.Last + 1
	default:
		r.handler.settledOutOfOrder(r.links[frame.Channel])
	}
	return nil
}

// wrapAsData rewrites a transfer frame so that its payload is a data section.
func (r *frameReader) wrapAsData(frame amqp.Frame) error {
	var transfer amqp.Transfer
	payload, err := transfer.Decode(frame.Body)
	if err != nil {
		return err
	}
	if transfer.DeliveryID.Set {
		r.tag = appendDeliveryTag(r.tag[:0], r.channels[frame.Channel], transfer.DeliveryID.Value)
		transfer.DeliveryTag = r.tag
	}
	r.output = r.output[:0]
	if transfer.Aborted {
		transfer.Aborted = false
		transfer.More = false
		transfer.Settled = amqp.Some(true)
		r.appendTransfer(frame.Channel, &transfer, amqp.Described{Descriptor: amqp.CodeValue, Value: abortedMarker})
		return nil
	}
	if len(r.frame) > maxFrameSize-maxWrappingBytes {
		// go-amqp closes the connection if the rewritten frame exceeds maxFrameSize, so split the frame in two.
		first, half := transfer, len(payload)/2
		first.More = true
		r.appendTransfer(frame.Channel, &first, amqp.Described{Descriptor: amqp.CodeData, Value: payload[:half]})
		payload = payload[half:]
	}
	r.appendTransfer(frame.Channel, &transfer, amqp.Described{Descriptor: amqp.CodeData, Value: payload})
	return nil
}

// maxWrappingBytes bounds what wrapAsData adds to a frame: the header of the data section, and the new delivery tag.
const maxWrappingBytes = 64

// appendTransfer adds a transfer frame with one section to the frames that Read returns next.
func (r *frameReader) appendTransfer(channel uint16, transfer *amqp.Transfer, section amqp.Described) {
	start := len(r.output)
	r.output = amqp.AppendTransferFrame(r.output, channel, transfer, 0)
	r.output = amqp.AppendValue(r.output, section)
	binary.BigEndian.PutUint32(r.output[start:], uint32(len(r.output)-start))
	r.unread = r.output
}

// abortedMarker is the value section that frameReader adds to an aborted delivery.
const abortedMarker = "aborted"

// encodedMessage returns the bytes of a message that frameReader has wrapped. ok is false if the delivery was aborted, in which
// case the delivery needs no outcome.
func encodedMessage(wrapped *goamqp.Message) (encoded []byte, ok bool) {
	if wrapped.Value == abortedMarker {
		return nil, false
	}
	return joinSections(wrapped.Data), true
}

// joinSections concatenates a message's data sections. The result may share memory with sections.
func joinSections(sections [][]byte) []byte {
	if len(sections) == 1 {
		return sections[0]
	}
	return bytes.Join(sections, nil)
}
