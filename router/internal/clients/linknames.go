package clients

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// Link names. In AMQP, a new link steals (detaches) an existing link with the same name and container-id (2.6.1). Across
// connections, Posthouse does that only for links to durable subscriptions, in the store. Other links with equal names coexist,
// because hosts that share a configuration often share a container-id and link names too. Within one connection, a name still
// identifies one link in each direction.

// linkName identifies a link within its connection.
type linkName struct {
	name      string
	publisher bool
}

func nameOf(l endpoint.Link) linkName {
	_, publisher := l.(*endpoint.Receiver)
	return linkName{l.Name(), publisher}
}

// claimName registers l under its name. If another link of the connection has that name, claimName detaches the other link.
func (h *clientConn) claimName(l endpoint.Link) {
	name := nameOf(l)
	if old := h.named[name]; old != nil && old != l { // old is l itself if l's topic has become a queue; see joinQueue
		old.ForceDetach(amqp.Errorf(amqp.ErrCondStolen, "link %q was attached again on the same connection", l.Name()))
	}
	if h.named == nil {
		h.named = map[linkName]endpoint.Link{}
	}
	h.named[name] = l
}

func (h *clientConn) releaseName(l endpoint.Link) {
	if name := nameOf(l); h.named[name] == l {
		delete(h.named, name)
	}
}
