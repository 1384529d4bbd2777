package publisher

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
)

// Sender describes what is at the other end of a Publisher's link, as a set of flags that adjust how the Publisher treats the
// messages. A Sender serves only one link. There are four kinds of sender:
//   - an ordinary client, which is the zero value;
//   - an edge router ([EdgeSender]);
//   - a bridge from an external broker ([BridgeSender]);
//   - a forwarding rule in another cluster ([Manager.SenderOf]).
//
// Sender is not an interface, because it is consulted several times per message, and interface calls would make their arguments
// escape to the heap.
type Sender struct {
	// sharesLink says that the link carries the messages of many clients and users. Therefore no single message may detach or
	// pause the link, each message is charged to its own user, and the clients outlive the link.
	sharesLink bool
	// tagsMessages says that each delivery tag encodes the message's user, the deduplication key, and how long the message may
	// wait while the store is unavailable (edge.go).
	tagsMessages bool
	// validates says that the sender has already checked that the messages are well-formed.
	validates bool
	// mergesOutcomes says that the sender, an edge, has receivers of its own, and combines their outcomes with this router's. The
	// edge therefore decides the original publisher's outcome, including timeouts.
	mergesOutcomes bool
	// acceptedElsewhere says that the messages were first published at another router or broker. They are exempt from the size
	// limit on the head (the sections before the body), because the head may have grown since, for example when the message
	// became a dead letter.
	acceptedElsewhere bool

	// needsReceiver says that a message counts as accepted only if it was stored or a subscriber accepted it, whatever the policy
	// says. If a subscriber rejects the message, the error is marked with wire.InfoBySubscriber.
	needsReceiver bool
	// redelivers says that the sender keeps every message that has no outcome, and resends the message on the next link.
	redelivers bool
	// storeUser, if set, replaces each message's user in the store.
	storeUser string
	// discardsUnmatched says that a message that no consumer would get is accepted and discarded
	// (model.BrokerRule.DiscardUnmatched).
	discardsUnmatched bool

	// namesOrigins says that each message names its address and its origin in another cluster. The origin identifies the message
	// for deduplication (rule.go).
	namesOrigins bool
	// retries says that the sender resends refused messages, so messages do not wait here during an outage.
	retries bool
	// reportsDiscards says that the sender must be told when an accepted message had no receiver (wire.StateDiscarded), because
	// the original publishers cannot find out.
	reportsDiscards bool

	// The state of the sender's protocol, if any. Only this file, edge.go and rule.go use these fields.
	edge *edgeLink
	rule *ruleLink
}

// EdgeSender returns the sender for a link of an edge router.
func EdgeSender(conn EdgeConn) Sender {
	return Sender{
		sharesLink: true, tagsMessages: true, validates: true, mergesOutcomes: true, acceptedElsewhere: true,
		edge: &edgeLink{conn: conn},
	}
}

// BridgeSender returns the sender for the link of a bridge from an external broker.
func BridgeSender(rule *model.BrokerRule) Sender {
	return Sender{
		acceptedElsewhere: true, needsReceiver: true, redelivers: true,
		storeUser: store.BridgeUser, discardsUnmatched: rule.DiscardUnmatched,
	}
}

// ruleSender returns the sender for the link of a forwarding rule in another cluster.
func ruleSender(link *ruleLink) Sender {
	return Sender{acceptedElsewhere: true, namesOrigins: true, retries: true, reportsDiscards: true, rule: link}
}

// identifiesMessages reports whether the sender's protocol identifies each message for deduplication, regardless of the
// message-id.
func (s *Sender) identifiesMessages() bool { return s.tagsMessages || s.namesOrigins }

// attached prepares for a link whose attach is pending. address is empty for an anonymous link.
func (s *Sender) attached(link *endpoint.Receiver, address string) {
	if s.edge != nil {
		s.edge.attached(link, address)
	}
}

// detached undoes attached for a link with an address.
func (s *Sender) detached(address string) {
	if s.edge != nil {
		s.edge.conn.RemovePublisher(address)
	}
}

// sendsOneMessage reports whether the link was attached for a single large message.
func (s *Sender) sendsOneMessage() bool { return s.edge != nil && s.edge.large }

// followsAdmission reports whether the sender must be told the admission of the link's address: the store's decision whether
// messages to that address are stored, delivered without being stored, or rejected. An edge applies the decision to its own
// clients.
func (s *Sender) followsAdmission() bool { return s.edge != nil }

// reportAdmission sends the store's admission for an address to the sender, if followsAdmission. Publisher.mu must be held.
func (s *Sender) reportAdmission(address string, a store.Admission) {
	if s.followsAdmission() {
		s.edge.reportAdmission(address, a)
	}
}

// refusal returns the error for a message that this sender may not publish with the given admission, or nil.
// Publisher.mu must be held.
func (s *Sender) refusal(a *store.Admission) *amqp.Error {
	if s.rule == nil {
		return nil
	}
	return s.rule.refusal(a)
}

// permissionsChanged updates what the sender may forward. It runs on the reader goroutine of p's connection.
func (s *Sender) permissionsChanged(p *Publisher) {
	if s.rule == nil {
		return
	}
	s.rule.setPermissions(p.access.permissions)
	p.mu.Lock()
	s.rule.watchSubscriptions(p.manager.store)
	p.mu.Unlock()
}
