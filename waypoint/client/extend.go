package client

import (
	"encoding/binary"

	"github.com/posthouse/posthouse/router/amqp"
)

// Extend reports that the message is still being processed, which starts its [Limits.AckTimeout] again. A long job calls
// it whenever it has made progress, for up to 12 hours. It does not undo a timeout that has passed already.
//
// Extend does not wait for the cluster. It fails with [ErrSettled] or [ErrDeliveryLost].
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
	// go-amqp cannot send the state received (3.4.1), so the frame goes straight to the socket.
	channel, id := parseDeliveryTag(d.wrapped.DeliveryTag)
	frame := amqp.AppendFrame(nil, channel, &amqp.Disposition{Role: amqp.RoleReceiver, First: id, Last: id, State: amqp.Received{}})
	// A link ends before its session does, so the frame cannot follow the session's end.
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
