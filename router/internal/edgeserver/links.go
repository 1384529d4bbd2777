package edgeserver

import (
	"maps"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/router/store"
)

// RewriteRequest reads whose subscription a link is. nil does nothing: it is a client's own.
func (h *Conn) RewriteRequest(r *store.SubscribeRequest) {
	if h == nil {
		return
	}
	r.Owner, _ = r.Properties[wire.PropEdgeOwner].(string)
	r.ContainerID, _ = r.Properties[wire.PropEdgeContainer].(string)
	r.LinkName, _ = r.Properties[wire.PropEdgeLink].(string)
	r.Properties = maps.Clone(r.Properties)
	for _, p := range []amqp.Symbol{wire.PropEdgeOwner, wire.PropEdgeContainer, wire.PropEdgeLink} {
		delete(r.Properties, p)
	}
	delete(h.detached, wire.SubscriptionID(r))
}

func (h *Conn) ReportAdmission(address string, a store.Admission) {
	w := wire.AddressStatus{Durable: a.Kind == store.Durable}
	if a.Kind == store.Reject {
		w = wire.AddressStatus{Durable: true, Refusal: amqp.AppendState(nil, amqp.Rejected{Error: a.Err})}
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	t := h.published[address]
	if t == nil || !t.unreported && t.Durable == w.Durable && string(t.Refusal) == string(w.Refusal) {
		return
	}
	t.AddressStatus, t.unreported, h.statusUpdates[address] = w, false, w
	h.flushLocked(nil)
}

// publishedAddress is what an edge was told last of an address, and how many of its links publish there.
type publishedAddress struct {
	wire.AddressStatus
	unreported bool // it has attached one and heard nothing since: it may have publishers wait for that
	links      int
}

// AddPublisher notes a link that publishes to an address.
func (h *Conn) AddPublisher(address string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.published[address] == nil {
		h.published[address] = &publishedAddress{}
	}
	t := h.published[address]
	t.links++
	t.unreported = forward.TemporaryOwner(address) == ""
}

// RemovePublisher undoes publishes. With the last link the edge has forgotten, too, what it was told.
func (h *Conn) RemovePublisher(address string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	t := h.published[address]
	if t == nil {
		return
	}
	if t.links--; t.links == 0 {
		delete(h.published, address)
		delete(h.statusUpdates, address)
	}
}

// resolveQueues answers an edge router's lookups, and reports the queues among the addresses that it newly wants.
func (h *Conn) resolveQueues(c *wire.FromEdge) {
	st := h.server.store
	for address, wanted := range c.Interest {
		if wanted && st.Distribution(address) == store.Queue {
			h.sendQueueStatus(address, true, nil)
		}
	}
	for address, create := range c.Resolve {
		respond := func(queue bool, err *amqp.Error) { h.sendQueueStatus(address, queue, err) }
		if st.Distribution(address) != store.Multicast {
			respond(true, nil)
		} else if !st.ResolveQueue(address, create, respond) {
			respond(false, nil)
		}
	}
}

func (h *Conn) sendQueueStatus(address string, queue bool, refusal *amqp.Error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	status := h.queueUpdates[address] // a refusal that is still unsent must not be overwritten
	status.Queue = queue
	if refusal != nil {
		status.Refusal = amqp.AppendState(nil, amqp.Rejected{Error: refusal})
	}
	h.queueUpdates[address] = status
	h.flushLocked(nil)
}

// SubscriberDetached remembers a subscription until the edge reports that its client's session or connection has ended,
// which may start its expiry. It must be called on the connection's reader goroutine.
func (h *Conn) SubscriberDetached(r *store.SubscribeRequest, sub store.Subscription) {
	h.detached[wire.SubscriptionID(r)] = sub
}

// Queue returns the send queue for the edge's clients.
func (h *Conn) Queue() *forward.SendQueue { return h.out }
