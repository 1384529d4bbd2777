package message

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"fmt"
	"io"
	"net"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/transcript"
)

// go-amqp closes the link, or panics, on some valid messages, such as one with a list as a map key. Any publisher could
// thus stop sub, and a stored message would stop it again at every attempt. go-amqp has no way to receive a message
// undecoded, so rawConn disguises each one as binary data, and sub decodes it with Decode.

// rawConn wraps the payload of each incoming transfer frame in a data section. The data sections of a received
// message then add up to its original encoding.
type rawConn struct {
	net.Conn
	in     *bufio.Reader
	unread bytes.Buffer // the rest of the current frame
}

// NewRawConn wraps nc so that go-amqp receives each message undecoded. Join its data sections, and pass them to Decode.
func NewRawConn(nc net.Conn) net.Conn {
	return &rawConn{Conn: nc, in: bufio.NewReader(nc)}
}

func (c *rawConn) Read(b []byte) (int, error) {
	if c.unread.Len() == 0 {
		if err := c.readFrame(); err != nil {
			return 0, err
		}
	}
	return c.unread.Read(b)
}

// readFrame reads a frame or a protocol header into c.unread.
func (c *rawConn) readFrame() error {
	const headerSize, maxFrameSize = 8, 1 << 20
	if _, err := io.CopyN(&c.unread, c.in, headerSize); err != nil {
		return err
	}
	size := int64(binary.BigEndian.Uint32(c.unread.Bytes()))
	if size <= headerSize || size > maxFrameSize {
		return nil // a heartbeat, a protocol header, or an error for go-amqp to report
	}
	if _, err := io.CopyN(&c.unread, c.in, size-headerSize); err != nil {
		return err
	}
	frame, _, _, err := amqp.NextFrame(c.unread.Bytes(), maxFrameSize)
	if err != nil {
		return err
	}
	if code, _ := amqp.PerformativeCode(frame.Body); code != amqp.CodeTransfer {
		return nil
	}
	payload, err := new(amqp.Transfer).Decode(frame.Body)
	if err != nil {
		return err
	}
	section := amqp.AppendValue(nil, amqp.Described{Descriptor: amqp.CodeData, Value: payload})
	c.unread.Truncate(c.unread.Len() - len(payload))
	c.unread.Write(section)
	binary.BigEndian.PutUint32(c.unread.Bytes(), uint32(c.unread.Len()))
	return nil
}

// Decode decodes a message. If go-amqp cannot, it also returns the reason, and the message has only the header,
// the server's annotations, and the body or a description such as peek prints.
func Decode(payload []byte) (*goamqp.Message, error) {
	m, err := unmarshal(payload)
	if err == nil {
		return m, nil
	}
	var s amqp.Sections
	_, _ = s.ScanHead(payload) // after an error s has no sections
	var substitute amqp.Message
	for entries := s.Map(amqp.SectionMessageAnnotations); entries.Next(); {
		if key, _ := entries.Key().Text(); bytes.HasPrefix(key, []byte(amqp.ReservedPrefix)) {
			value, _ := entries.Value().Value()
			substitute.MessageAnnotations = append(substitute.MessageAnnotations, amqp.MapEntry{Key: amqp.Symbol(key), Value: value})
		}
	}
	if header, err := s.Header(); err == nil && s.Has(amqp.SectionHeader) {
		substitute.Header = &header
	}
	m, _ = unmarshal(substitute.Append(nil))
	// The message is about to be acknowledged, so its body is printed in full if that is possible.
	if s.Scan(payload) == nil {
		if body, bodyErr := unmarshal(s.Bytes(amqp.SectionBody)); bodyErr == nil {
			m.Data = [][]byte{[]byte(BodyText(body))}
			return m, err
		}
	}
	const maxDescribed = 64 << 10
	m.Value = transcript.Message(payload[:min(len(payload), maxDescribed)], maxDescribed).String()
	return m, err
}

// unmarshal decodes a message with go-amqp. The message is never nil.
func unmarshal(payload []byte) (m *goamqp.Message, err error) {
	defer func() {
		if reason := recover(); reason != nil {
			err = fmt.Errorf("%v", reason)
		}
	}()
	m = new(goamqp.Message)
	return m, m.UnmarshalBinary(payload)
}
