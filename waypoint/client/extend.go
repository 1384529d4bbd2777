package client

import (
	"encoding/binary"

	"github.com/posthouse/posthouse/router/amqp"
)

// Extend reports that the message is still being processed, which restarts the delivery's [Limits.AckTimeout]. A long job should
// call Extend whenever it has made progress, and can keep the delivery for up to 12 hours. Extend does not undo a timeout that
// has already expired.
//
// Extend does not wait for the cluster. It returns [ErrSettled] if the delivery is already settled, and [ErrDeliveryLost] if the
// link has ended.
func (d *Delivery) Extend() error {
	if err := d.check(); err != nil {
		return err
	}
	if d.settled.Load() {
		return ErrSettled
	}
	if d.recorder != nil {
		return nil // the delivery belongs to a unit test (RunHandler), which has no ack timeout
	}
	// The node restarts the ack timeout when it gets the delivery state "received" (AMQP 3.4.1). go-amqp cannot send that state,
	// so write the frame directly to the socket.
	channel, id := parseDeliveryTag(d.wrapped.DeliveryTag)
	frame := amqp.AppendFrame(nil, channel, &amqp.Disposition{Role: amqp.RoleReceiver, First: id, Last: id, State: amqp.Received{}})
	// The frame must not follow the session's end frame. The client always marks a link as ended before ending the link's
	// session, so it is enough to write the frame only while the link is open.
	if !d.link.conn.socket.insertIf(d.link.isOpen, frame) {
		return ErrDeliveryLost
	}
	return nil
}

// appendDeliveryTag appends a delivery tag that holds the client's channel and the delivery-id. Extend needs both numbers, but
// go-amqp hides them, so frameReader replaces the tag of each incoming delivery with this tag.
func appendDeliveryTag(b []byte, channel uint16, id uint32) []byte {
	b = binary.BigEndian.AppendUint16(b, channel)
	return binary.BigEndian.AppendUint32(b, id)
}

func parseDeliveryTag(tag []byte) (channel uint16, id uint32) {
	return binary.BigEndian.Uint16(tag), binary.BigEndian.Uint32(tag[2:])
}
