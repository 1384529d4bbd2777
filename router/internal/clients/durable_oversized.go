package clients

import (
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// This file handles a stored message that exceeds the max-message-size of a client's receiving link. The message is not sent, but
// stays stored, because an accepted message must not be lost (guarantee G1). The size is checked by the router, not by the
// shard's leader, because only the router knows the header and annotations that the delivery adds. An edge router forwards its
// client's limit to the interior router, which does the check.

const (
	// settleGrace is how long detachWhenSettled waits for the client to make progress by receiving or settling an earlier
	// delivery.
	settleGrace = 2 * time.Second
	settlePoll  = 20 * time.Millisecond
)

// isOversized reports whether a message of size bytes exceeds the link's max-message-size.
func (d *durableLink) isOversized(size uint64) bool {
	limit := d.request.MaxMessageSize
	return limit != 0 && size > limit
}

// hasRoomForGapLocked reports whether a message can carry its gap report to the client. It cannot if the report would make the
// message exceed the link's max-message-size, or if the message has a format without annotations.
func (d *durableLink) hasRoomForGapLocked(m *store.Delivery) bool {
	var out endpoint.Outgoing
	size, err := d.encodeLocked(m, &out)
	return err == nil && out.Format == wire.FormatAMQP && !d.isOversized(size)
}

// returnOversizedLocked gives a message back to the store because its size, in bytes, exceeds the link's limit. A competing
// consumer continues with the next message. An exclusive subscriber must get its messages in order (G3), so its link ends.
func (d *durableLink) returnOversizedLocked(m *store.Delivery, size uint64) {
	m.Discard()
	limit := d.request.MaxMessageSize
	if d.sub != nil {
		d.sub.Oversized(m.Handle, size, limit)
	}
	if d.request.Competes() || d.shared {
		return
	}
	d.blocked = true
	go d.detachWhenSettled(amqp.Errorf(amqp.ErrCondMessageSizeExceeded,
		"message %d has %d bytes, but this link's max-message-size is %d; the message stays stored: "+
			"attach with a higher limit, or drop the message with `posthouse subscription skip`",
		m.Handle.Seq, size, limit))
}

// detachWhenSettled ends the link once the client has settled the earlier deliveries, or has stopped making progress. Ending the
// link immediately would discard the earlier deliveries on every attach, and the subscriber would never advance.
func (d *durableLink) detachWhenSettled(err *amqp.Error) {
	var outstanding int
	var frames uint64
	var deadline time.Time
	for d.subscription() != nil {
		if n, moved := d.link.Outstanding(), d.link.FramesWritten(); n != outstanding || moved != frames {
			outstanding, frames, deadline = n, moved, time.Now().Add(settleGrace)
		}
		if outstanding == 0 || time.Now().After(deadline) {
			d.link.Detach(true, err)
			return
		}
		time.Sleep(settlePoll)
	}
}
