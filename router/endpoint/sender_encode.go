package endpoint

import (
	"encoding/binary"

	"github.com/posthouse/posthouse/router/amqp"
)

// This file is the fast path of Sender.Send for small deliveries. Send normally queues a record of the delivery, from which the
// writer goroutine later encodes frames. For a small delivery, that handoff between two CPU cores costs more than the encoding.
// So if the payload is at most 512 bytes and the writer would send the delivery next anyway, Send itself encodes the frame into
// the buffer sendQueue.encoded, and the delivery counts as written from then on. The writer starts each write with that buffer,
// so frames are sent in the order in which they were encoded.

const (
	// maxEncodedPayload is the largest payload that Send encodes, in bytes. A larger payload is cheaper to share between
	// receivers than to copy.
	maxEncodedPayload = 512
	// maxTransferOverhead bounds the size of a frame header and a transfer without a state.
	maxTransferOverhead = 80
)

// canEncodeLocked reports whether o, which has credit and size bytes of payload, may bypass the queue. The delivery must not
// overtake any queued frame.
func (s *Sender) canEncodeLocked(o *Outgoing, size int) bool {
	c := s.session.conn
	if o.Tap != nil || o.State != nil || c.writer.smallWrites {
		// The frame's size is not known here if the payload comes from a Stream (o.Tap) or the transfer carries a state.
		// smallWrites means that memory is too scarce for the buffer.
		return false
	}
	settled := s.presettleLocked(o.Settled)
	if settled && (o.Track || c.cfg.Internal) {
		// The application must learn if this pre-settled delivery is never written: through an Outcome with o.Track, or through
		// Handler.Dropped on a connection between nodes. Both reports work only for a queued delivery.
		return false
	}
	if !settled && !c.writer.parked {
		// The writer is not idle, and may be blocked on the socket. Queue the unsettled delivery, so that urgent frames can still
		// overtake it, and so that Outcome.Sent is false if it is never written.
		return false
	}
	frame := size + maxTransferOverhead
	small := size <= maxEncodedPayload && frame <= int(c.limits.maxFrameSize)
	fits := c.out.encoded == nil || len(c.out.encoded.data)+frame <= maxWriteBuffered
	sendable := s.attachSent && !s.drained && s.session.remoteWindow > 0
	isNext := s.queue.Len() == 0 && !c.out.hasQueuedFramesLocked()
	return small && fits && sendable && isNext
}

// encodeLocked appends o's only frame to sendQueue.encoded, and updates the counters as the writer would. The reference is zero
// for a pre-settled delivery, which needs no record.
func (s *Sender) encodeLocked(o *Outgoing, size int) (ref SendRef) {
	session, c := s.session, s.session.conn
	t := amqp.Transfer{Handle: s.handle, DeliveryID: amqp.Some(session.nextID), DeliveryTag: o.Tag, MessageFormat: amqp.Some(o.Format)}
	if s.presettleLocked(o.Settled) {
		t.Settled = amqp.Some(true)
		session.nextID++
	} else {
		d := c.newOutLocked()
		s.adoptLocked(d, o)
		s.startLocked(d)
		d.finished = true
		ref = SendRef{d, d.gen}
	}
	if o.Tag == nil {
		t.DeliveryTag = s.appendNextTagLocked(s.tagScratch[:0])
	}
	if frame := size + maxTransferOverhead; c.out.encoded == nil {
		c.out.encoded = allocMessage(frame, c.cfg.Budget)
	} else {
		c.out.encoded = c.out.encoded.grow(frame, maxWriteBuffered)
	}
	frames := amqp.AppendTransferFrame(c.out.encoded.data, session.localChannel, &t, size)
	c.out.encoded.data = append(append(frames, o.Prefix...), o.Tail...)
	s.countFrameLocked()
	s.countDeliveryLocked()
	s.capacity.consume()
	s.notifyCapacityLocked()
	return ref
}

func (s *Sender) appendNextTagLocked(b []byte) []byte {
	s.nextTag++
	return binary.BigEndian.AppendUint32(b, s.nextTag-1)
}
