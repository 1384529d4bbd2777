package clients

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/publisher"
	"github.com/posthouse/posthouse/router/internal/management"
	"github.com/posthouse/posthouse/router/internal/naming"
)

// Address types and auto-created queues.
//
// A client states the address type that it expects with the terminus capability "queue" or "topic", or, on an anonymous link (one
// without a target address), with each message's annotation x-opt-jms-dest. If the client expects a queue that does not exist,
// the queue is created, unless the address has topic subscribers. A link is attached only after the store has verified the
// expected type. The type is checked again for each published message, because the queue may have been created or removed since
// the attach. Links and messages that state no expectation accept either type.

// Attached accepts or refuses a link.
func (h *clientConn) Attached(l endpoint.Link) {
	if l.Name() == "cd-sender" {
		// collectd 5.12 uses this link name. End its connection without a close frame, because its amqp1 plugin aborts the whole
		// daemon on a close frame, but reconnects after a lost socket.
		l.Conn().OmitClose()
	}
	if h.entry == nil { // the attach was pipelined behind the open of a refused connection
		l.Refuse(h.refusal)
		return
	}
	charge, err := h.chargeLink(l)
	if err != nil {
		l.Refuse(err)
		return
	}
	h.mu.Lock()
	h.links[l] = charge
	h.mu.Unlock()
	if err := h.attach(l); err != nil {
		l.Refuse(err)
	}
}

// attach answers a client's attach, either immediately or when the store has resolved the type of the address. If the link must
// be refused immediately, attach returns the reason.
func (h *clientConn) attach(l endpoint.Link) *amqp.Error {
	// Only clients reach the management service. On the connection of an edge router or a bridge, /management is an ordinary
	// address.
	isClient := h.edge == nil && h.bridge == nil
	if isClient && management.Serves(l) {
		return h.attachManagement(l)
	}
	req, err := h.parseAttach(l)
	if err != nil {
		return err
	}
	if err := h.authorize(l, req); err != nil {
		return h.deny(l, err)
	}
	if watchesQuorum(l, req.address) {
		return h.server.quorum.attach(l.(*endpoint.Sender), &h.work)
	}
	mustDeclare := h.server.management.MustDeclare(l.Conn())
	create := req.expects == store.QueueType && !mustDeclare && h.permissionsOf(l).Check(auth.CreateQueue, req.address) == nil
	sender, clientReceives := l.(*endpoint.Sender)
	durable := clientReceives && req.Source != nil && isDurable(req.Attach)
	needsExistingQueue := req.address != "" && !create && (req.expects == store.QueueType || req.hasComma)
	proceed := func(queue bool) *amqp.Error {
		if !queue && needsExistingQueue {
			if h.server.partitionedFor() > 0 {
				return h.awaitQueueList(l, req.address)
			}
			// Check again, because a partition may just have ended, and this router may have learned of the queue since the first
			// check.
			queue = h.server.store.Distribution(req.address) == store.Queue
		}
		switch {
		case queue && req.expects == store.TopicType && !durable: // durable subscriptions on a queue are allowed
			return publisher.ErrNotTopic(req.address)
		case !queue && !create && req.expects == store.QueueType && req.address != "":
			if mustDeclare {
				return publisher.ErrNotDeclared(req.address)
			}
			return h.deny(l, publisher.ErrNoCreate(req.address))
		case !queue && req.hasComma:
			return naming.ErrComma(req.address)
		case clientReceives:
			return h.attachSubscriber(sender, req, queue)
		}
		return h.attachPublisher(l.(*endpoint.Receiver), req)
	}
	if req.address == "" || req.pattern || naming.TemporaryOwner(req.address) != "" {
		return proceed(false)
	}
	if h.server.store.Distribution(req.address) == store.Queue {
		return proceed(true)
	}
	acceptsEitherType := req.expects == store.AnyType || (req.expects == store.TopicType && durable)
	if acceptsEitherType && !req.hasComma {
		return proceed(false)
	}
	if create {
		if err := h.server.fwd.Publishers.CheckNewQueue(req.address); err != nil {
			return err
		}
	}
	request := store.QueueRequest{Address: req.address, User: h.permissionsOf(l).User, AutoCreate: create, Required: needsExistingQueue}
	pending := h.server.store.ResolveQueue(request, func(queue bool, err *amqp.Error) {
		if store.IsOutage(err) && h.waitsInOutage(req.address) {
			h.attachLater(l)
			return
		}
		l.Post(func() {
			if err == nil {
				err = proceed(queue)
			}
			if err != nil {
				l.Refuse(err)
			}
		})
	})
	if pending {
		return nil
	}
	return proceed(false)
}

// awaitQueueList handles an attach that needs an existing queue while this router is partitioned, and so may not know all queues.
// The attach is retried later, or refused if outages are to be reported as errors (see waitsInOutage).
func (h *clientConn) awaitQueueList(l endpoint.Link, address string) *amqp.Error {
	if !h.waitsInOutage(address) {
		return store.ErrQueueUnknown
	}
	h.attachLater(l)
	return nil
}

// attachLater schedules a retry of an attach that could not complete because of an outage.
func (h *clientConn) attachLater(l endpoint.Link) {
	retryAttach(l, func() {
		if err := h.attach(l); err != nil {
			l.Refuse(err)
		}
	})
}

// attachAddress validates the address of a publisher or a direct receiver, and registers the link if the address is temporary.
func (h *clientConn) attachAddress(l endpoint.Link, address string) *amqp.Error {
	if err := naming.CheckAddress(address); err != nil {
		return err
	}
	if model.IsList(address) { // a comma-separated list of addresses needs a stored subscription
		return naming.ErrComma(address)
	}
	if err := h.temporaries.attach(l, address); err != nil {
		return err
	}
	if h.server.fwd.Temporaries.Attach(address, l) {
		return nil
	}
	if _, sends := l.(*endpoint.Receiver); sends && h.edge == nil {
		// The temporary address is gone. For example, a slow server attaches to a reply address after the requesting client has
		// disconnected. Accept the sender anyway, because some clients treat a link error as fatal (see orphanedSenders).
		l.Post(func() { h.orphan(l) })
		return nil
	}
	return naming.ErrTemporaryDeleted(address)
}
