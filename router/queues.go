package router

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/publisher"
	"github.com/posthouse/posthouse/router/internal/management"
	"github.com/posthouse/posthouse/router/internal/naming"
)

// Address types and auto-created queues.
//
// A client states the type that it expects with the terminus capability "queue" or "topic", or, on an anonymous link,
// with each message's x-opt-jms-dest. Expecting a queue creates it if necessary, unless the address has topic
// subscribers. A link is attached only after the store has verified its expectation.
// Each message is checked again on admission, because the queue may have been
// created or removed since the attach. Links and messages without an expectation use whatever the address is.

// attach answers a client's attach, now or when the store has resolved the type of the address. It returns the reason
// for an immediate refusal.
func (h *clientConn) attach(l endpoint.Link) *amqp.Error {
	isClient := h.edge == nil && h.bridge == nil // the others use canonical addresses, of which /management is an ordinary one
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
		return h.router.quorum.attach(l.(*endpoint.Sender), &h.work)
	}
	create := req.expects == store.QueueType && h.permissionsOf(l).Check(auth.CreateQueue, req.address) == nil
	sender, clientReceives := l.(*endpoint.Sender)
	durable := clientReceives && req.Source != nil && isDurable(req.Attach)
	needsExistingQueue := req.address != "" && !create && (req.expects == store.QueueType || req.hasComma)
	proceed := func(queue bool) *amqp.Error {
		if !queue && needsExistingQueue {
			if h.router.partitionedFor() > 0 {
				return h.awaitQueueList(l, req.address)
			}
			// A lease that has just arrived has brought the list of queues.
			queue = h.router.store.Distribution(req.address) == store.Queue
		}
		switch {
		case queue && req.expects == store.TopicType && !durable: // durable subscriptions on a queue are allowed
			return publisher.ErrNotTopic(req.address)
		case !queue && !create && req.expects == store.QueueType && req.address != "":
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
	if h.router.store.Distribution(req.address) == store.Queue {
		return proceed(true)
	}
	acceptsEitherType := req.expects == store.AnyType || (req.expects == store.TopicType && durable)
	if acceptsEitherType && !req.hasComma {
		return proceed(false)
	}
	if create {
		if err := h.router.fwd.Publishers.CheckNewQueue(req.address); err != nil {
			return err
		}
	}
	request := store.QueueRequest{Address: req.address, User: h.permissionsOf(l).User, AutoCreate: create, Required: needsExistingQueue}
	pending := h.router.store.ResolveQueue(request, func(queue bool, err *amqp.Error) {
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

// awaitQueueList handles an attach that needs an existing queue, while this router has no lease and so cannot know them all.
func (h *clientConn) awaitQueueList(l endpoint.Link, address string) *amqp.Error {
	if !h.waitsInOutage(address) {
		return store.ErrQueueUnknown
	}
	h.attachLater(l)
	return nil
}

// attachLater starts an attach again that has met an outage.
func (h *clientConn) attachLater(l endpoint.Link) {
	retryAttach(l, func() {
		if err := h.attach(l); err != nil {
			l.Refuse(err)
		}
	})
}

// queueCreated moves the receivers that were attached to address as a topic over to its new queue. They attached
// while it was being created, or at a router that its creator could not reach.
func (r *Router) queueCreated(address string) {
	a := r.fwd.Table.Find(address)
	if a == nil {
		return
	}
	targets := a.Targets()
	for _, edge := range targets.Edges {
		r.edges.NotifyQueue(edge.Node, address)
	}
	for _, s := range targets.Subscribers {
		s.Link.Post(func() {
			if c, ok := s.Link.Data().(*consumer); ok {
				c.client.joinQueue(c)
			}
		})
	}
}

// joinQueue turns a topic receiver into a receiver of the queue at the same address. If the link could not
// have attached to a queue, it is ended with the reason. joinQueue runs on the connection's reader goroutine.
func (h *clientConn) joinQueue(c *consumer) {
	l := c.Link
	c.close()
	req, err := h.parseAttach(l)
	switch {
	case err != nil:
	case req.expects == store.TopicType:
		err = publisher.ErrNotTopic(req.address)
	case l.Pending():
		err = h.attachQueue(l, req.Attach, nil)
	case hasNoLocal(req.Source): // the attach response has promised it
		err = publisher.ErrNotTopic(req.address)
	default:
		err = h.attachQueue(l, req.Attach, c)
	}
	if err != nil {
		l.ForceDetach(err)
	}
}
