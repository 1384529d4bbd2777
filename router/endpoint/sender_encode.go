package endpoint

import (
	"encoding/binary"

	"github.com/posthouse/posthouse/router/amqp"
)

// Send normally queues a record, from which the writer later encodes frames. For a small pre-settled delivery that
// handover between two cores costs more than the encoding. So if the writer would send such a delivery next anyway,
// Send encodes its frame into Conn.encoded, and the delivery counts as written from then on. The writer starts each
// write with those frames, which keeps the order in which the frames were encoded.

const (
	// maxEncodedPayload limits the payloads that Send encodes. Larger ones are cheaper to share between receivers.
	maxEncodedPayload = 512
	// maxTransferOverhead bounds the size of a frame header and a transfer without a state.
	maxTransferOverhead = 80
)

// canEncodeLocked reports whether o, which has credit and size bytes of payload, may bypass the queue. It must not
// overtake any frame. Internal connections always queue, so that urgent frames wait for one write at most and
// Handler.Dropped counts all that a lost link has not written.
func (s *Sender) canEncodeLocked(o *Outgoing, size int) bool {
	c := s.session.conn
	frame := size + maxTransferOverhead
	return s.presettleLocked(o.Settled) && !o.Track && o.Tap == nil && o.State == nil && !c.cfg.Internal &&
		size <= maxEncodedPayload && frame <= int(c.maxFrameSize) && !c.frugalWriter &&
		s.attachSent && !s.drained && s.queue.len() == 0 && s.session.remoteWindow > 0 && !c.hasQueuedFramesLocked() &&
		(c.encoded == nil || len(c.encoded.data)+frame <= maxWriteBuffered)
}

// encodeLocked appends o's only frame to Conn.encoded, and accounts for it as the writer would.
func (s *Sender) encodeLocked(o *Outgoing, size int) {
	session, c := s.session, s.session.conn
	var tag [4]byte
	t := amqp.Transfer{
		Handle: s.handle, DeliveryID: amqp.Some(session.nextID), DeliveryTag: o.Tag,
		MessageFormat: amqp.Some(o.Format), Settled: amqp.Some(true),
	}
	if o.Tag == nil {
		t.DeliveryTag = s.appendNextTagLocked(tag[:0])
	}
	if frame := size + maxTransferOverhead; c.encoded == nil {
		c.encoded = allocMessage(frame, c.cfg.Budget)
	} else {
		c.encoded = c.encoded.grow(frame, maxWriteBuffered)
	}
	frames := amqp.AppendTransferFrame(c.encoded.data, session.localChannel, &t, size)
	c.encoded.data = append(append(frames, o.Prefix...), o.Tail...)
	session.nextID++
	s.countFrameLocked()
	s.countDeliveryLocked()
	s.capacity.consume()
	s.notifyCapacityLocked()
}

// appendNextTagLocked appends a new delivery-tag of four bytes to b.
func (s *Sender) appendNextTagLocked(b []byte) []byte {
	s.nextTag++
	return binary.BigEndian.AppendUint32(b, s.nextTag-1)
}
