package clients

import (
	"fmt"
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/subscriber"
	"github.com/posthouse/posthouse/router/internal/management"
	"github.com/posthouse/posthouse/router/internal/naming"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// propConsumerTimeout is RabbitMQ's ack timeout for one consumer. Here all consumers of a queue have the same ack-timeout.
const propConsumerTimeout amqp.Symbol = "rabbitmq:consumer-timeout"

// propConsumerPriority is RabbitMQ's consumer priority. Here all consumers are equal, as they are at RabbitMQ's default of 0.
const propConsumerPriority amqp.Symbol = "rabbitmq:priority"

func hasConsumerPriority(a *amqp.Attach) bool {
	priority := a.Properties[propConsumerPriority]
	return priority != nil && fmt.Sprint(priority) != "0" // of any integer type
}

// attachSubscriber attaches a link on which the client receives; l is the router's sending end. queue is true if the address is
// known to be a queue.
func (h *clientConn) attachSubscriber(l *endpoint.Sender, req attachRequest, queue bool) *amqp.Error {
	remote := h.withStart(req.Attach)
	consumesQueue := queue && remote.Source != nil && !isDurable(remote) && !isShared(remote)
	if remote.Source != nil && !consumesQueue { // attachQueue has its own check
		if err := checkFilters(remote.Source, true); err != nil {
			return err
		}
	}
	switch {
	case remote.Properties[propConsumerTimeout] != nil:
		return amqp.Errorf(amqp.ErrCondNotImplemented, "link property %s: a consumer cannot have a timeout of its own; remove the "+
			"property, and set ack-timeout in the policy or with `posthouse queue set`", propConsumerTimeout)
	case hasConsumerPriority(remote):
		return amqp.Errorf(amqp.ErrCondNotImplemented, "link property %s: consumers cannot have priorities; remove the property, "+
			"and use a single active consumer if you need a standby", propConsumerPriority)
	case remote.OtherSource != nil:
		return amqp.Errorf(amqp.ErrCondNotImplemented, "sources of this type are not supported")
	case remote.Source == nil:
		h.newDurable(l, remote).subscribe() // a null source looks up an existing subscription by link name
		return nil
	case isShared(remote) && (remote.Source.Dynamic || naming.TemporaryOwner(remote.Source.Address) != ""):
		return amqp.Errorf(amqp.ErrCondNotAllowed, "a temporary address cannot have a shared subscription; attach without sharing")
	case isShared(remote) && hasNoLocal(remote.Source):
		return amqp.Errorf(amqp.ErrCondNotAllowed, "a shared subscription cannot have the no-local filter; use a selector")
	case isDurable(remote) && (remote.Source.Dynamic || naming.TemporaryOwner(remote.Source.Address) != ""):
		return amqp.Errorf(amqp.ErrCondNotAllowed, "a temporary address cannot have a durable subscription; attach without durability")
	case isDurable(remote) && remote.Source.Address == "":
		h.newDurable(l, remote).subscribe() // The store finds the subscription by name, and calls CheckAddress to authorize the address.
		return nil
	case isDurable(remote) || isShared(remote):
		if err := naming.CheckAddress(remote.Source.Address); err != nil {
			return err
		}
		if h.server.store.Distribution(remote.Source.Address).Anycast() {
			return amqp.Errorf(amqp.ErrCondNotAllowed,
				"%q cannot have a durable or shared subscription: its policy (distribution) gives each message to one consumer",
				remote.Source.Address)
		}
		d := h.newDurable(l, remote)
		d.attachOrdinary = func() *amqp.Error { return h.attachOrdinary(l, req) }
		d.subscribe()
		return nil
	case consumesQueue:
		return h.attachQueue(l, remote, nil)
	case req.address != "" && naming.TemporaryOwner(req.address) == "" && h.server.store.Distribution(req.address).Anycast():
		if err := checkCompeting(remote.Source); err != nil {
			return err
		}
	}
	if err := h.checkProperties(remote, "a non-durable receiver"); err != nil {
		return err
	}
	source, filter, err := directSource(remote.Source)
	if err != nil {
		return err
	}
	if source.Dynamic {
		if source.Address, source.DynamicNodeProperties, err = h.temporaries.create(l,
			source.Address, remote.Source.DynamicNodeProperties, remote.Source.Capabilities); err != nil {
			return err
		}
	} else if err := h.attachAddress(l, source.Address); err != nil {
		return err
	}
	opts := subscriber.Options{Source: source, Selector: filter, UnsettledBound: h.edge.DirectBound(remote), Calls: &h.work.calls}
	// Honor the no-local filter (no messages from the receiver's own connection) only on a topic, as JMS defines it. For other
	// addresses, the filter is omitted from the response.
	if f, ok := selector.FindNoLocal(remote.Source.Filter); ok && h.server.fwd.Temporaries.Queue(source.Address) == nil &&
		!h.server.store.Distribution(source.Address).Anycast() {
		source.Filter = append(source.Filter, f)
		opts.NoLocal = h.entry.number
	}
	c := &consumer{Subscriber: h.server.fwd.Subscribers.New(l, opts), address: h.consumerAddress(source.Address), client: h}
	if h.transactions.InUse() {
		c.EnableRedelivery()
	}
	l.SetData(c)
	if c.entry, err = h.server.fwd.Table.Subscribe(c.address, h.permissionsOf(l).User, c.Subscriber); err != nil {
		h.server.fwd.Temporaries.Detach(c.address, l)
		l.SetData(nil)
		return err
	}
	h.claimName(l)
	h.server.peers.Sync()
	if c.address != h.consumerAddress(source.Address) { // the address's broker rules have changed during the attach
		return errWaypointChanged(source.Address)
	}
	// The address may be a queue that this router does not know of yet. So an edge router delays the attach response until its
	// interior router has said whether the address is a queue. The consumer buffers messages meanwhile, so that it misses nothing
	// that its client publishes immediately after the attach.
	//
	// A pattern is never a queue, but the edge asks anyway, because the answer proves that the interior router knows of the
	// subscriber.
	resolve := req.expects == store.AnyType && !c.entry.IsTemporary() && c.address == source.Address
	if req.pattern {
		resolve = h.server.uplink != nil
	}
	if resolve && h.server.store.ResolveQueue(store.QueueRequest{Address: c.address},
		func(queue bool, _ *amqp.Error) { l.Post(func() { h.acceptConsumer(c, source, queue) }) }) {
		return nil
	}
	h.acceptConsumer(c, source, false)
	return nil
}

// attachOrdinary attaches a link whose durable source has got no subscription from the store (store.CondNoSubscription).
func (h *clientConn) attachOrdinary(l *endpoint.Sender, req attachRequest) *amqp.Error {
	if h.server.store.Distribution(req.address) == store.Queue {
		return h.attachQueue(l, h.withStart(req.Attach), nil)
	}
	req.Source.Durable = amqp.DurabilityNone
	req.Source.ExpiryPolicy = linkExpiry(req.Source.ExpiryPolicy)
	return h.attachSubscriber(l, req, false)
}

// acceptConsumer answers the attach of c, which attachSubscriber has already subscribed as a non-durable receiver. If the address
// has turned out to be a queue, c becomes a receiver of that queue instead.
func (h *clientConn) acceptConsumer(c *consumer, source *amqp.Source, queue bool) {
	l := c.Link
	if l.Data() != c {
		return // joinQueue has already made the link a receiver of a queue
	}
	if queue || (!c.entry.IsTemporary() && h.server.store.Distribution(c.address) == store.Queue) {
		h.joinQueue(c)
		return
	}
	response := l.AttachResponse()
	if !source.Dynamic {
		source.Address = response.Source.Address // echo the address as the client spelled it
	} else if slices.Contains(source.Capabilities, management.CapabilityDirectReply) {
		source.Address = management.QueuePath(source.Address)
	}
	response.Source = source
	if c.entry.Balancer() != nil {
		source.DistributionMode = amqp.DistributionMove
	}
	if !l.Accept(response) {
		c.close()
		l.SetData(nil)
		return
	}
	if q := h.server.fwd.Temporaries.Queue(c.address); q != nil {
		c.temporary = q.Attach(c.Subscriber, management.ReplyDelay(l))
	}
	h.Credit(l) // a flow may have arrived before the link was accepted
}

// isDurable reports whether a link asks for a subscription that outlives the link. Clients ask in three ways: with the expiry
// policy never, with a durable terminus that does not end with the link, or by naming a subscription. Unless the link names a
// subscription, a source with the capability "queue" is a queue consumer, regardless of durability.
func isDurable(a *amqp.Attach) bool {
	if _, named := a.Properties[wire.PropSubscription]; named {
		return true
	}
	s := a.Source
	endsWithLink := s.ExpiryPolicy == amqp.ExpireLinkDetach && s.Timeout == 0
	outlivesLink := s.ExpiryPolicy == amqp.ExpireNever || (s.Durable != amqp.DurabilityNone && !endsWithLink)
	return outlivesLink && !slices.Contains(s.Capabilities, capabilityQueue)
}

// isOnlyDurable reports whether the source's field durable is a link's only sign that it wants a durable subscription. Clients
// also set that field as a matter of course, so it counts only where such a subscription is possible.
func isOnlyDurable(a *amqp.Attach) bool {
	_, named := a.Properties[wire.PropSubscription]
	return a.Source.Durable != amqp.DurabilityNone && !named && a.Source.ExpiryPolicy != amqp.ExpireNever && a.Source.Timeout == 0
}

// directSource returns the effective source of a non-durable receiver (2.6.3), and the parsed selector, which may be nil. The
// source omits what the router does not honor: durability, other filters and unknown outcomes.
func directSource(requested *amqp.Source) (source *amqp.Source, filter *selector.Selector, err *amqp.Error) {
	s := *requested
	text, _, err := selector.FromFilters(s.Filter)
	if err == nil && text != "" {
		var parseErr error
		if filter, parseErr = selector.Parse(text); parseErr != nil {
			err = amqp.Errorf(amqp.ErrCondInvalidField, "invalid selector %.200q: %v", text, parseErr)
		}
	}
	if err != nil {
		return nil, nil, err
	}
	s.Filter = selector.ResponseFilters(s.Filter, text)
	s.Durable = amqp.DurabilityNone
	s.Timeout = 0
	s.DynamicNodeProperties = nil
	if !wire.IsOutcome(s.DefaultOutcome) {
		s.DefaultOutcome = nil // the default may be forwarded to a publisher, so it must be an outcome
	}
	s.DistributionMode, s.ExpiryPolicy = amqp.DistributionCopy, linkExpiry(s.ExpiryPolicy)
	s.Outcomes = slices.DeleteFunc(slices.Clone(requested.Outcomes), func(o amqp.Symbol) bool { return !slices.Contains(outcomes, o) })
	return &s, filter, nil
}

// outcomes are the outcomes that a subscriber may use (3.5.3).
var outcomes = []amqp.Symbol{amqp.OutcomeAccepted, amqp.OutcomeRejected, amqp.OutcomeReleased, amqp.OutcomeModified}
