package clients

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/publisher"
	"github.com/posthouse/posthouse/router/internal/naming"
	"github.com/posthouse/posthouse/router/internal/wire"
)

func (h *clientConn) attachPublisher(l *endpoint.Receiver, remote attachRequest) *amqp.Error {
	switch {
	case remote.Coordinator != nil:
		return h.attachCoordinator(l)
	case remote.OtherTarget != nil:
		return amqp.Errorf(amqp.ErrCondNotImplemented, "targets of this type are not supported")
	case remote.Target == nil:
		return amqp.Errorf(amqp.ErrCondInvalidField, "the link has no target; set the address to publish to")
	}
	if err := h.checkProperties(remote.Attach, "a sender", publisher.PropProducer,
		wire.PropForwardSource, wire.PropForwardPattern, wire.PropForwardReverseBacklogs); err != nil {
		return err
	}
	target := directTarget(remote.Target)
	producer, err := h.server.fwd.Publishers.ProducerID(l, target)
	if err != nil {
		return err
	}
	sender, err := h.server.fwd.Publishers.SenderOf(l, target)
	if err != nil {
		return err
	}
	if target.Dynamic {
		if target.Address, target.DynamicNodeProperties, err = h.temporaries.create(l,
			target.Address, remote.Target.DynamicNodeProperties, remote.Target.Capabilities); err != nil {
			return err
		}
	} else if target.Address != "" {
		if err := naming.CheckPublishable(target.Address); err != nil {
			return err
		}
		if err := h.attachAddress(l, target.Address); err != nil {
			return err
		}
	}
	opts := publisher.Options{
		Address: target.Address, Expects: remote.expects, Producer: producer, Sender: sender,
		Actor: h.actor(l.Conn()), Conn: h.entry.number, Calls: &h.work.calls, WaitsInOutage: h.waits,
		CreditIsRevocable: isQpidJMS(l.Conn().Remote()), MustDeclare: h.server.management.MustDeclare(l.Conn()),
		AcceptsLostReplies: h.isRabbitMQ,
	}
	if h.edge != nil {
		opts.Sender = publisher.EdgeSender(h.edge)
	} else {
		opts.Orphaned = h.orphan
	}
	if h.bridge != nil && !h.bridge.Rule.Forward {
		opts.Sender = publisher.BridgeSender(&h.bridge.Rule)
		opts.Address = bridgeTarget(h.bridge)
	}
	p := h.server.fwd.Publishers.New(l, opts)
	p.SetPermissions(h.permissionsOf(l))
	l.SetData(p)
	l.LimitRate(&h.account.Publishes)
	response := l.AttachResponse()
	if !target.Dynamic {
		target.Address = response.Target.Address // echo the address as the client spelled it
	}
	response.Target, response.Properties = target, p.ProducerProperties()
	response.OfferedCapabilities = intersect(remote.DesiredCapabilities, capabilityDelay)
	if opts.Address == "" {
		response.OfferedCapabilities = intersect(remote.DesiredCapabilities, capabilityRelay, capabilityDelay)
	}
	h.claimName(l)
	p.Start()
	if !l.Accept(response, uint32(h.server.cfg.LinkCredit)) {
		p.Close(endpoint.Detached{Lost: h.edge == nil})
		l.SetData(nil)
	}
	return nil
}

// directTarget returns the effective target of a publisher, which is never durable.
func directTarget(requested *amqp.Target) *amqp.Target {
	t := *requested
	t.Durable = amqp.DurabilityNone
	t.Timeout = 0
	t.DynamicNodeProperties = nil
	t.ExpiryPolicy = linkExpiry(t.ExpiryPolicy)
	return &t
}

// capabilityRelay offers links without a target address, on which each message names its destination (OASIS, "Using the AMQP
// Anonymous Terminus for Message Routing 1.0").
const capabilityRelay amqp.Symbol = "ANONYMOUS-RELAY"

// capabilityDelay offers to honor a message's delivery delay (AMQP JMS mapping).
const capabilityDelay amqp.Symbol = "DELAYED_DELIVERY"
