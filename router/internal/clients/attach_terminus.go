package clients

import (
	"maps"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/publisher"
	"github.com/posthouse/posthouse/router/internal/management"
	"github.com/posthouse/posthouse/router/internal/naming"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Terminus capabilities of the AMQP JMS mapping.
const (
	capabilityQueue          amqp.Symbol = "queue"
	capabilityTopic          amqp.Symbol = "topic"
	capabilityTemporaryQueue amqp.Symbol = "temporary-queue"
	capabilityTemporaryTopic amqp.Symbol = "temporary-topic"
	capabilityShared         amqp.Symbol = "shared"
	capabilityGlobal         amqp.Symbol = "global"
)

// attachRequest is a client's attach in normalized form. The terminus at the router's end (a receiver's source or a sender's
// target) has the address in the router's canonical spelling, and only the capabilities that the router honors there.
type attachRequest struct {
	*amqp.Attach
	address  string            // empty if the terminus is null, dynamic or anonymous
	expects  store.AddressType // the type that the terminus's capabilities ask for
	pattern  bool              // address has wildcards, or is a list
	hasComma bool              // the name contains a comma, which only a queue's name may
}

// parseAttach normalizes the peer's attach, and refuses features that the router does not implement.
func (h *clientConn) parseAttach(l endpoint.Link) (attachRequest, *amqp.Error) {
	a := *l.Remote()
	req := attachRequest{Attach: &a}
	var address *string
	var capabilities *[]amqp.Symbol
	var dynamic bool
	switch _, receives := l.(*endpoint.Sender); {
	case receives && a.Source != nil:
		if err := checkSupported(a.Source); err != nil {
			return req, err
		}
		source := *a.Source
		a.Source = &source
		if isOnlyDurable(&a) && !h.server.store.KeepsBacklogs() {
			source.Durable = amqp.DurabilityNone // routers of release 0.1.0 ignore the field, and all routers must agree
		}
		address = &source.Address
		capabilities = &source.Capabilities
		dynamic = source.Dynamic
	case !receives && a.Target != nil:
		target := *a.Target
		a.Target = &target
		address = &target.Address
		capabilities = &target.Capabilities
		dynamic = target.Dynamic
	default:
		return req, nil
	}
	if *address != "" && !dynamic {
		meaning, err := h.parseAddress(*address, a.Role == amqp.RoleReceiver && subscribesToTopic(&a))
		if err != nil {
			return req, err
		}
		if meaning.IsExchange && a.Role == amqp.RoleReceiver {
			// Refuse a receiver on a RabbitMQ-style exchange. Wildcards in its routing key would be taken literally, so the link
			// would receive nothing.
			return req, amqp.Errorf(amqp.ErrCondNotAllowed, "cannot receive from the exchange %.200q; "+
				"bind a queue to it, or subscribe to a pattern such as exchanges/NAME/#", *address)
		}
		if meaning.Subscription != "" {
			if err := joinSubscription(&a, meaning); err != nil {
				return req, err
			}
		}
		*address = meaning.Name
		req.hasComma = meaning.HasComma
		*capabilities = withType(*capabilities, meaning.Type)
		if err := naming.CheckAddress(*address); err != nil && !watchesQuorum(l, *address) {
			return req, err
		}
		req.address, req.pattern = *address, model.IsPattern(*address)
	}
	if req.pattern {
		if err := checkPattern(l, req.address, *capabilities); err != nil {
			return req, err
		}
	}
	requested := *capabilities
	*capabilities = nil
	switch {
	case dynamic || naming.TemporaryOwner(req.address) != "":
		*capabilities = intersect(requested, capabilityTemporaryQueue, capabilityTemporaryTopic, management.CapabilityDirectReply)
	case !h.server.fwd.Publishers.HasType(req.address):
	case slices.Contains(requested, capabilityQueue):
		req.expects, *capabilities = store.QueueType, []amqp.Symbol{capabilityQueue}
	case slices.Contains(requested, capabilityTopic):
		req.expects, *capabilities = store.TopicType, []amqp.Symbol{capabilityTopic}
	}
	if _, receives := l.(*endpoint.Sender); receives {
		*capabilities = append(*capabilities, sharingCapabilities(requested)...)
		if isOnlyDurable(&a) && !isShared(&a) && !h.suitsSubscription(req.address) {
			a.Source.Durable = amqp.DurabilityNone
		}
	}
	return req, nil
}

// suitsSubscription reports whether address is a topic or a queue, and not a waypoint address, where a subscription would bypass
// the broker.
func (h *clientConn) suitsSubscription(address string) bool {
	return address != "" && h.server.fwd.Publishers.HasType(address) && h.server.store.Brokered(address) != model.BrokerWaypoint
}

// checkPattern refuses a link to a pattern unless the link is a topic subscriber.
func checkPattern(l endpoint.Link, pattern string, capabilities []amqp.Symbol) *amqp.Error {
	if _, receives := l.(*endpoint.Sender); !receives {
		return naming.CheckPublishable(pattern)
	}
	if slices.Contains(capabilities, capabilityQueue) {
		return amqp.Errorf(amqp.ErrCondNotAllowed,
			"the pattern %q cannot be a queue; subscribe to it as a topic, or name one queue", pattern)
	}
	return nil
}

// parseAddress parses a terminus address as a client spelled it. mayBeList allows a comma-separated list of addresses, which is
// valid only if subscribesToTopic is true for the link.
func (h *clientConn) parseAddress(address string, mayBeList bool) (naming.ClientAddress, *amqp.Error) {
	if h.edge != nil || h.bridge != nil {
		// Nothing is left to parse. An edge has already parsed its client's address, and a bridge uses its broker rule's
		// canonical address.
		return naming.ClientAddress{Name: address}, nil
	}
	return naming.ParseSource(address, mayBeList)
}

// subscribesToTopic reports whether a receiver's attach asks for a durable or shared subscription, and does not expect a queue.
func subscribesToTopic(a *amqp.Attach) bool {
	return (isDurable(a) || isShared(a)) && !slices.Contains(a.Source.Capabilities, capabilityQueue)
}

// withType returns a terminus's capabilities with "queue" or "topic" replaced by the capability for t, the type that the address
// asks for. If t is store.AnyType, the capabilities are unchanged.
func withType(capabilities []amqp.Symbol, t store.AddressType) []amqp.Symbol {
	if t == store.AnyType {
		return capabilities
	}
	others := slices.DeleteFunc(slices.Clone(capabilities), func(c amqp.Symbol) bool { return c == capabilityQueue || c == capabilityTopic })
	if t == store.QueueType {
		return append(others, capabilityQueue)
	}
	return append(others, capabilityTopic)
}

// joinSubscription handles an address of the form ADDRESS::NAME, which means the shared subscription NAME on ADDRESS. It rewrites
// the attach so that the link properties name that subscription. The caller must pass copies of the attach and its source,
// because both are modified.
func joinSubscription(a *amqp.Attach, address naming.ClientAddress) *amqp.Error {
	if a.Role == amqp.RoleSender {
		return address.CheckTarget()
	}
	if name, named := wire.PropertyText(a.Properties[wire.PropSubscription]); named && name != address.Subscription {
		return amqp.Errorf(amqp.ErrCondInvalidField, "link property %s is %.200q, but the address names the subscription %.200q; "+
			"leave out one of them", wire.PropSubscription, name, address.Subscription)
	}
	if a.Source.DistributionMode == amqp.DistributionCopy && slices.Contains(a.Source.Capabilities, capabilityQueue) {
		return errNoBrowsing(a.Source.Address) // a JMS QueueBrowser
	}
	properties := map[amqp.Symbol]any{}
	maps.Copy(properties, a.Properties)
	properties[wire.PropSubscription] = address.Subscription
	properties[wire.PropShared] = true
	a.Properties = properties
	// Ignore the lifetime in the source, so that the store decides how long the subscription lives. The client treats the
	// subscription as a queue, and does not mean to set its lifetime. JMS, for example, asks for the source to expire with the
	// link.
	a.Source.Durable = amqp.DurabilityNone
	a.Source.ExpiryPolicy = amqp.ExpireSessionEnd
	a.Source.Timeout = 0
	return nil
}

// checkProperties refuses a link that has a "posthouse:" property that is not listed in known. Ignoring a misspelled property
// would silently cost the client its durability or deduplication. An edge's links are not checked, because the edge has already
// done so. The store checks the properties of links to durable subscriptions and queues.
func (h *clientConn) checkProperties(a *amqp.Attach, role string, known ...amqp.Symbol) *amqp.Error {
	for key := range a.Properties {
		if h.edge != nil || !strings.HasPrefix(string(key), "posthouse:") || slices.Contains(known, key) {
			continue
		}
		err := amqp.Errorf(amqp.ErrCondInvalidField, "link property %s: is not known for %s; a sender may set %s, and a "+
			"receiver may set %s or %s and, with them, limits", key, role, publisher.PropProducer, wire.PropSubscription, propStart)
		err.Info = map[amqp.Symbol]any{"property": string(key)}
		return err
	}
	return nil
}

// checkSupported refuses to browse a temporary queue. Omitting the unsupported feature from the attach response is not enough,
// because JMS clients do not check the response, and would consume messages that they meant to browse.
func checkSupported(s *amqp.Source) *amqp.Error {
	if s.DistributionMode == amqp.DistributionCopy && slices.Contains(s.Capabilities, capabilityTemporaryQueue) {
		return errNoBrowsing(s.Address)
	}
	return nil
}

// checkCompeting refuses browsing and filters on an address where each message goes to one receiver. If the request were ignored
// instead, a browser would consume the messages, and a receiver with a filter would consume messages meant for others.
func checkCompeting(s *amqp.Source) *amqp.Error {
	switch {
	case s.DistributionMode == amqp.DistributionCopy:
		return errNoBrowsing(s.Address)
	case len(s.Filter) > 1 || (len(s.Filter) == 1 && !hasNoLocal(s)): // JMS allows no-local on a queue, without effect
		return amqp.Errorf(amqp.ErrCondNotImplemented,
			"%q does not support selectors or other filters: each message goes to the next free receiver", s.Address)
	}
	return nil
}

// checkFilters refuses a filter that the router does not apply. Omitting the filter from the attach response is not enough,
// because most clients do not check the response, and would process messages that are meant for others. mayStart allows the
// filter that gives a start position.
func checkFilters(s *amqp.Source, mayStart bool) *amqp.Error {
	for _, f := range s.Filter {
		switch {
		case f.Is(amqp.FilterSelectorCode, amqp.FilterSelectorName), f.Is(amqp.FilterNoLocalCode, amqp.FilterNoLocalName):
		case mayStart && f.Descriptor == filterStreamOffset:
		default:
			return amqp.Errorf(amqp.ErrCondNotImplemented, "%q does not support the filter %.200q; use a selector (%s)",
				s.Address, f.Name, amqp.FilterSelectorName)
		}
	}
	return nil
}

func hasNoLocal(s *amqp.Source) bool {
	_, found := selector.FindNoLocal(s.Filter)
	return found
}

func errNoBrowsing(address string) *amqp.Error {
	return amqp.Errorf(amqp.ErrCondNotImplemented,
		"%q cannot be browsed: receiving a message consumes it; attach without distribution-mode copy", address)
}

// linkExpiry returns the expiry policy to report for a terminus that does not outlive its link.
func linkExpiry(requested amqp.ExpiryPolicy) amqp.ExpiryPolicy {
	if requested == amqp.ExpireNever || requested == amqp.ExpireConnectionClose {
		return amqp.ExpireLinkDetach
	}
	return requested
}

func intersect(requested []amqp.Symbol, supported ...amqp.Symbol) []amqp.Symbol {
	var both []amqp.Symbol
	for _, s := range supported {
		if slices.Contains(requested, s) {
			both = append(both, s)
		}
	}
	return both
}
