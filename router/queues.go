package router

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/store"
)

// Address types and auto-created queues.
//
// A client states the type that it expects with the terminus capability "queue" or "topic", or, on an anonymous link,
// with each message's x-opt-jms-dest. Expecting a queue creates it if necessary. A link is attached only after the
// store has confirmed its expectation. Each message is checked again on admission, because the queue may have been
// created or removed since the attach. Links and messages without an expectation use whatever the address is.

// annotationJMSDest is the message annotation in which a JMS client gives the type of the message's destination.
const annotationJMSDest amqp.Symbol = "x-opt-jms-dest"

// messageType returns the address type that a relayed message expects, or linkType if the message does not say.
func messageType(s *amqp.Sections, linkType store.AddressType) store.AddressType {
	v, err := s.MessageAnnotation(annotationJMSDest)
	if v == nil || err != nil {
		return linkType
	}
	switch n, ok := v.Int64(); {
	case ok && n == 0:
		return store.QueueType
	case ok && n == 1:
		return store.TopicType
	}
	return linkType
}

// hasType reports whether address is a topic or a queue. Temporary, balanced and closest addresses are neither.
func (r *Router) hasType(address string) bool {
	if address == "" {
		return true // an anonymous link's type is the default for its messages
	}
	if temporaryNode(address) != "" {
		return false
	}
	if r.uplink != nil { // its Distribution reports balanced and closest addresses as Shared
		p := r.uplink.policies.Load()
		return p == nil || !(*p).Distribution(address).Anycast()
	}
	return !r.store.Distribution(address).Anycast()
}

func errNotTopic(address string) *amqp.Error {
	return amqp.Errorf(amqp.ErrCondNotAllowed,
		"%q is a queue, but the client uses it as a topic; use it as a queue, or choose another address", address)
}

// attach answers a client's attach, now or when the store has resolved the type of the address. It returns the reason
// for an immediate refusal.
func (h *clients) attach(l endpoint.Link) *amqp.Error {
	req, err := h.parseAttach(l)
	if err != nil {
		return err
	}
	receiver, receives := l.(*endpoint.Sender)
	durable := receives && req.Source != nil && isDurable(req.Attach)
	proceed := func(queue bool) *amqp.Error {
		switch {
		case queue && req.expects == store.TopicType && !durable: // durable subscriptions on a queue are allowed
			return errNotTopic(req.address)
		case receives:
			return h.attachSubscriber(receiver, req, queue)
		}
		return h.attachPublisher(l.(*endpoint.Receiver), req)
	}
	if req.address == "" || temporaryNode(req.address) != "" {
		return proceed(false)
	}
	if h.router.store.Distribution(req.address) == store.Queue {
		return proceed(true)
	}
	if req.expects == store.AnyType || req.expects == store.TopicType && durable {
		return proceed(false)
	}
	pending := h.router.store.ResolveQueue(req.address, req.expects == store.QueueType, func(queue bool, err *amqp.Error) {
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

// queueCreated moves the receivers that were attached to address as a topic over to its new queue.
func (r *Router) queueCreated(address string) {
	a := r.table.find(address)
	if a == nil {
		return
	}
	for _, o := range a.targets().all {
		switch {
		case o.edge:
			r.edges.sendQueueStatus(o.node, address)
		case !o.remote():
			o.sender.Post(func() {
				if c, ok := o.sender.Data().(*consumer); ok {
					c.client.joinQueue(c)
				}
			})
		}
	}
}

// joinQueue turns a topic receiver into a receiver of the queue at the same address. If the link could not
// have attached to a queue, it is ended with the reason. joinQueue runs on the connection's reader goroutine.
func (h *clients) joinQueue(c *consumer) {
	l := c.sender
	h.router.table.remove(c.address, &c.outlet)
	c.close(l.Conn().Batch())
	req, err := h.parseAttach(l)
	switch {
	case err != nil:
	case req.expects == store.TopicType:
		err = errNotTopic(req.address)
	case l.Pending():
		err = h.attachShared(l, req.Attach, nil)
	default:
		err = h.attachShared(l, req.Attach, c)
	}
	if err != nil {
		l.ForceDetach(err)
	}
}
