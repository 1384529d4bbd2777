package publisher

import (
	"fmt"
	"strconv"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/naming"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Producer deduplication.
//
// A publisher whose link is lost does not know the outcome of its last messages. If the publisher has a producer name and the
// messages have IDs, the publisher can resend the messages on any link at any router, and the store keeps each message once. For
// example, a producer sends IDs 1 to 5 and loses the link after the outcome of 3. The producer resends 4 and 5. If 4 was already
// stored, the store adds only 5.
//
// The name comes from the link property PropProducer, or from the container-id if the address's policy says so. Only the store
// deduplicates, so direct subscribers get every copy.

// The link properties for deduplication. The client sends the producer's name. The attach response adds the deduplication window,
// which says for how long and for how many messages the store remembers an ID.
const (
	// PropProducer carries the producer's name. It is the only "posthouse:" property that a client may set on a sending link,
	// apart from the properties of a forwarding rule (Manager.SenderOf).
	PropProducer         amqp.Symbol = "posthouse:producer"
	propProducerWindow   amqp.Symbol = "posthouse:producer-window"   // the window in milliseconds
	propProducerMessages amqp.Symbol = "posthouse:producer-messages" // the window in messages to one address
)

// annotationRepeat is the delivery annotation with which a producer distinguishes messages that have the same message-id.
const annotationRepeat amqp.Symbol = "x-opt-posthouse-repeat"

// ProducerID returns the identity of the producer that a link names, or nil if the link names none. The error is
// amqp:invalid-field if the link cannot be deduplicated as the client or the policy requires.
func (mgr *Manager) ProducerID(l *endpoint.Receiver, target *amqp.Target) (*[16]byte, *amqp.Error) {
	v, named := l.Remote().Properties[PropProducer]
	if !named {
		// If the policy deduplicates all messages, a link without a producer name needs a container-id instead.
		if target.Address != "" && hasNoContainerID(l.Conn()) && mgr.store.Deduplication(target.Address).All {
			return nil, errNoContainer(target.Address)
		}
		return nil, nil
	}
	name, ok := wire.PropertyText(v)
	problem := ""
	switch {
	case !ok:
		problem = "must be a string"
	case name == "":
		problem = "must not be empty; use a name that stays the same across reconnects"
	case target.Dynamic || naming.TemporaryOwner(target.Address) != "":
		problem = "messages to a temporary address are not stored, so they cannot be deduplicated"
	case target.Address != "" && mgr.store.Distribution(target.Address).Anycast():
		problem = fmt.Sprintf("messages to the anycast address %q are not stored, so they cannot be deduplicated", target.Address)
	default:
		return mgr.producerDigest(l.Conn(), "producer", name), nil
	}
	err := amqp.Errorf(amqp.ErrCondInvalidField, "link property %s: %s", PropProducer, problem)
	err.Info = map[amqp.Symbol]any{"property": string(PropProducer)}
	return nil, err
}

// producerDigest hashes a producer's name together with the connection's user, so that two users can use the same name. The
// digest includes the user's secret ID, so that other routers cannot forge the digest and make the user's next messages look like
// duplicates.
func (mgr *Manager) producerDigest(c *endpoint.Conn, kind, name string) *[16]byte {
	return new([16]byte(wire.DigestOf(kind, naming.UserOf(c), mgr.cfg.Guard.UserID(naming.UserOf(c)), name)))
}

func errNoContainer(address string) *amqp.Error {
	return amqp.Errorf(amqp.ErrCondInvalidField,
		"messages to %q are deduplicated by container-id, which is empty; set one, or set the link property %s", address, PropProducer)
}

// ProducerProperties returns the link properties for the attach response that describe deduplication, or nil.
func (p *Publisher) ProducerProperties() map[amqp.Symbol]any {
	var dedup store.Deduplication
	if p.route != nil {
		dedup = p.manager.store.Deduplication(p.route.address.Name)
	}
	out := map[amqp.Symbol]any{}
	if p.producer != nil {
		out[PropProducer] = p.link.Remote().Properties[PropProducer]
	}
	if p.route != nil && (p.producer != nil || dedup.All) && p.route.mayBeStored() {
		out[propProducerWindow], out[propProducerMessages] = dedup.Window.Millis, dedup.Window.Messages
	}
	if len(out) == 0 {
		return nil
	}
	return out
}

// assignKey sets m.key, the deduplication key, if the message may be stored and either the link names a producer or the policy
// deduplicates all messages. It runs on the connection's reader goroutine.
func (r *route) assignKey(m *message, s *amqp.Sections) *amqp.Error {
	p := r.p
	if p.sender.identifiesMessages() {
		return nil
	}
	if (p.producer == nil && !r.dedup.All) || !r.mayBeStored() {
		return nil
	}
	producer := p.producerID()
	if producer == nil {
		return errNoContainer(r.address.Name)
	}
	key := &store.DedupKey{Producer: *producer, Window: r.dedup.Window}
	id, err := s.Property(amqp.PropertyMessageID)
	if err != nil {
		return amqp.Errorf(amqp.ErrCondDecodeError, "cannot decode the message: %v", err)
	}
	var ok bool
	if key.ID, ok = idDigest(id); !ok {
		return p.errNoID()
	}
	if repeat, _ := s.DeliveryAnnotation(annotationRepeat); repeat != nil { // Scan has validated the annotations
		value, _ := repeat.Value()
		number, ok := value.(uint64)
		if !ok {
			return amqp.Errorf(amqp.ErrCondInvalidField, "the delivery annotation %s has the type %T; use a ulong", annotationRepeat, value)
		}
		key.ID = [16]byte(wire.DigestOf("repeat", string(key.ID[:]), strconv.FormatUint(number, 10)))
	}
	m.key = key
	return nil
}

// producerID returns the link's named producer, or else the producer derived from the container-id, or nil.
func (p *Publisher) producerID() *[16]byte {
	if p.producer != nil {
		return p.producer
	}
	if name := p.link.Conn().Remote().ContainerID; p.container == nil && name != "" {
		p.container = p.manager.producerDigest(p.link.Conn(), "container", name)
	}
	return p.container
}

func (p *Publisher) errNoID() *amqp.Error {
	hint := fmt.Sprintf("set one, or attach without the link property %s", PropProducer)
	if p.producer == nil {
		hint = "the address's policy requires one (deduplicate: container)"
	}
	err := amqp.Errorf(amqp.ErrCondInvalidField, "the message has no message-id for deduplication: %s", hint)
	err.Info = map[amqp.Symbol]any{"field": "message-id"}
	return err
}

// idDigest hashes a message-id with its type, so that ulong 1, string "1" and binary "1" differ (AMQP 3.2.4). It returns false if
// id is absent or has an invalid type.
func idDigest(id amqp.Raw) (out [16]byte, ok bool) {
	v, err := id.Value()
	if err != nil {
		return out, false
	}
	switch v := v.(type) {
	case uint64:
		return wire.DigestOf("ulong", strconv.FormatUint(v, 10)), true
	case amqp.UUID:
		return wire.DigestOf("uuid", string(v[:])), true
	case []byte:
		return wire.DigestOf("binary", string(v)), true
	case string:
		return wire.DigestOf("string", v), true
	}
	return out, false
}

// hasNoContainerID reports whether a client's container-id is empty, which is the default of Proton's C library.
func hasNoContainerID(c *endpoint.Conn) bool { return c.Remote().ContainerID == "" }
