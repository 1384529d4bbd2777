package clients

import (
	"slices"

	"github.com/posthouse/posthouse/router/endpoint"
)

// maxOrphanedSenders bounds the orphanedSenders of one connection.
const maxOrphanedSenders = 100

// orphanedSenders holds a client's senders whose temporary addresses no longer exist.
//
// In request-reply, a responder is left with such a sender whenever a caller disconnects. Proton's default handlers treat any
// link error as fatal, so the router keeps the link attached, and releases its messages (G16). But many responders never close
// their senders. When there are too many, the router closes the oldest without an error.
//
// An orphanedSenders is owned by the connection's reader goroutine.
type orphanedSenders struct {
	limit int
	links []endpoint.Link // oldest first
}

func (o *orphanedSenders) add(l endpoint.Link) {
	o.links = append(o.links, l)
	if len(o.links) > o.limit {
		oldest := o.links[0]
		o.remove(oldest)
		oldest.Detach(true, nil)
	}
}

func (o *orphanedSenders) remove(l endpoint.Link) {
	if i := slices.Index(o.links, l); i >= 0 {
		o.links = slices.Delete(o.links, i, i+1)
	}
}

// orphan records that the temporary address of a client's sender does not exist. The link's memory stays charged to the user, but
// the link stops counting toward max-links, so that past callers do not use up the responder's links.
func (h *clientConn) orphan(l endpoint.Link) {
	h.mu.Lock()
	charge := h.links[l]
	charge.releaseSlot()
	h.links[l] = charge
	h.mu.Unlock()
	h.orphans.add(l)
}
