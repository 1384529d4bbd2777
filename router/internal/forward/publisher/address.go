package publisher

import (
	"cmp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/naming"
)

// parseTarget parses the address of a message on an anonymous link. It returns an error if clients cannot publish there.
func parseTarget(to string) (naming.ClientAddress, *amqp.Error) {
	a, err := naming.ParseAddress(to)
	if err != nil {
		return a, err
	}
	return a, cmp.Or(a.CheckTarget(), naming.CheckPublishable(a.Name), naming.CheckAddress(a.Name))
}

// annotationJMSDest is the message annotation in which a JMS client gives the type of the message's destination.
const annotationJMSDest amqp.Symbol = "x-opt-jms-dest"

// messageType returns the address type that a message on an anonymous link expects, or linkType if the message states no type.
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

// HasType reports whether address is a topic or a queue. Temporary, balanced and closest addresses are neither.
func (mgr *Manager) HasType(address string) bool {
	if address == "" {
		// The empty address is that of an anonymous link. Such a link can state a type, which is the default for its messages.
		return true
	}
	if naming.TemporaryOwner(address) != "" {
		return false
	}
	if mgr.uplink != nil {
		return !mgr.uplink.IsAnycast(address)
	}
	return !mgr.store.Distribution(address).Anycast()
}

// ErrNotTopic returns the error for a client that expects a topic at the address of a queue.
func ErrNotTopic(address string) *amqp.Error {
	return amqp.Errorf(amqp.ErrCondNotAllowed,
		"%q is a queue, but the client uses it as a topic; use it as a queue, or choose another address", address)
}

// checkReply returns an error for a JMS client's message to a deleted temporary address of this router, because JMS responders
// expect an InvalidDestinationException. Other clients get no error: their message simply has no receiver, and is released.
func (r *route) checkReply(m *message, s *amqp.Sections) *amqp.Error {
	isDeleted := r.address.TempOwner == r.p.manager.cfg.Node && !r.address.HasQueue()
	// Do not reject m if that would do more harm than losing the reply. Rejecting a presettled message ends the link, and
	// rejecting a message in a transaction fails the transaction.
	mayReject := !m.IsSettled() && m.posting == nil
	if !isDeleted || !mayReject {
		return nil
	}
	if jmsType, _ := s.MessageAnnotation(annotationJMSDest); jmsType == nil {
		return nil
	}
	return naming.ErrTemporaryDeleted(r.address.Name)
}
