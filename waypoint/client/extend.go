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
		return nil // RunHandler has no ack timeout
	}
	// go-amqp cannot send the delivery state "received" (AMQP 3.4.1), so write the frame directly to the socket.
	channel, id := parseDeliveryTag(d.wrapped.DeliveryTag)
	frame := amqp.AppendFrame(nil, channel, &amqp.Disposition{Role: amqp.RoleReceiver, First: id, Last: id, State: amqp.Received{}})
	// A link ends before its session does, so checking the link ensures that the frame is not sent after the session's end frame.
	if !d.link.conn.socket.insertIf(d.link.isOpen, frame) {
		return ErrDeliveryLost
	}
	return nil
}

// appendDeliveryTag appends the tag that frameReader gives a delivery: the client's channel and the delivery-id.
func appendDeliveryTag(b []byte, channel uint16, id uint32) []byte {
	b = binary.BigEndian.AppendUint16(b, channel)
	return binary.BigEndian.AppendUint32(b, id)
}

func parseDeliveryTag(tag []byte) (channel uint16, id uint32) {
	return binary.BigEndian.Uint16(tag), binary.BigEndian.Uint32(tag[2:])
}
