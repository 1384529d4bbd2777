package clients

import (
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
)

// A stored message that exceeds a receiver's max-message-size stays stored (G1). The router checks the size, and not
// the shard's leader, because only the router knows the header and annotations that the delivery adds. An edge passes
// its client's limit upstream, so the interior router checks for it.

const (
	// settleGrace is how long a link that must end waits for the client to receive or settle one more earlier delivery.
	settleGrace = 2 * time.Second
	settlePoll  = 20 * time.Millisecond
)

// returnOversizedLocked returns a message of the given size to the store. A competing consumer continues with the
// next message. An exclusive subscriber must not skip one (G3), so its link ends.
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

// detachWhenSettled ends the link once the client has settled the earlier deliveries, or has stopped making progress.
// Ending it at once would discard them on every attach, and the subscriber would never advance.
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
