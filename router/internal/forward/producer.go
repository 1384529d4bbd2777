package forward

import (
	"fmt"
	"strconv"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/router/store"
)

// Producers. A publisher whose link is lost does not know what became of its last messages. If it has a name, and its messages have ids, it can send them again
// over any link, at any node: what is kept is kept once. The link names it (propProducer), or the address's policy takes the client's container-id
// for a name. Only the store remembers messages, so direct subscribers get each copy.

// Link properties of a publisher: its name, and in the attach's answer for how long its messages are known.
const (
	propProducer         amqp.Symbol = "posthouse:producer"
	propProducerWindow   amqp.Symbol = "posthouse:producer-window"   // milliseconds
	propProducerMessages amqp.Symbol = "posthouse:producer-messages" // to the same address
)

// ProducerID reads who publishes over a link; nil: the link does not say.
func (f *Forwarder) ProducerID(l *endpoint.Receiver, target *amqp.Target) (*[16]byte, *amqp.Error) {
	v, named := l.Remote().Properties[propProducer]
	if !named {
		if target.Address != "" && hasNoContainerID(l.Conn()) && f.store.Deduplication(target.Address).All {
			return nil, errNoContainer(target.Address)
		}
		return nil, nil
	}
	name, ok := v.(string)
	if s, is := v.(amqp.Symbol); is {
		name, ok = string(s), true
	}
	wrong := ""
	switch {
	case !ok:
		wrong = "must be a string"
	case name == "":
		wrong = "is empty: name the producer, and give it the same name each time"
	case target.Dynamic || TemporaryOwner(target.Address) != "":
		wrong = "what is sent to a temporary address is not kept, so nobody would know it again"
	case target.Address != "" && f.store.Distribution(target.Address).Anycast():
		wrong = fmt.Sprintf("each message to %q goes to one consumer, and none is kept, so nobody would know it again", target.Address)
	default:
		id := [16]byte(wire.DigestOf("producer", Owner(l.Conn()), name))
		return &id, nil
	}
	err := amqp.Errorf(amqp.ErrCondInvalidField, "link property %s: %s", propProducer, wrong)
	err.Info = map[amqp.Symbol]any{"property": string(propProducer)}
	return nil, err
}

func errNoContainer(address string) *amqp.Error {
	return amqp.Errorf(amqp.ErrCondInvalidField, "messages to %q are known by their client's container-id, and that is empty: set one, or the link property %s", address, propProducer)
}

// ProducerProperties tell for how long messages are known, if they are.
func (p *Publisher) ProducerProperties() map[amqp.Symbol]any {
	of := store.Deduplication{}
	if p.route != nil {
		of = p.fwd.store.Deduplication(p.route.address.Name)
	}
	out := map[amqp.Symbol]any{}
	if p.producer != nil {
		out[propProducer] = p.link.Remote().Properties[propProducer]
	}
	if p.route != nil && (p.producer != nil || of.All) && p.route.mayBeStored() {
		out[propProducerWindow], out[propProducerMessages] = of.Window.Millis, of.Window.Messages
	}
	if len(out) == 0 {
		return nil
	}
	return out
}

// assignKey gives a message its key, if it is a producer's. It runs on the reader goroutine of the publisher's connection.
func (r *route) assignKey(d *Delivery, s *amqp.Sections) *amqp.Error {
	p := r.p
	if p.edge != nil {
		return nil // it was named there
	}
	if p.producer == nil && !r.dedup.All || !r.mayBeStored() {
		return nil
	}
	who := p.producerID()
	if who == nil {
		return errNoContainer(r.address.Name)
	}
	key := &store.Key{Producer: *who, Window: r.dedup.Window}
	id, err := s.Property(amqp.PropertyMessageID)
	if err != nil {
		return amqp.Errorf(amqp.ErrCondDecodeError, "the message can't be read: %v", err)
	}
	var ok bool
	if key.ID, ok = idDigest(id); !ok {
		return p.errNoID()
	}
	d.key = key
	return nil
}

// producerID is who publishes, by the link's word or else the container-id; nil: there is neither.
func (p *Publisher) producerID() *[16]byte {
	if p.producer != nil {
		return p.producer
	}
	if name := p.link.Conn().Remote().ContainerID; p.container == nil && name != "" {
		id := [16]byte(wire.DigestOf("container", Owner(p.link.Conn()), name))
		p.container = &id
	}
	return p.container
}

func (p *Publisher) errNoID() *amqp.Error {
	why := fmt.Sprintf("set one, or attach without the link property %s", propProducer)
	if p.producer == nil {
		why = "the address's policy asks for one (deduplicate: container)"
	}
	err := amqp.Errorf(amqp.ErrCondInvalidField, "the message has no message-id, by which it would be known if it came again: %s", why)
	err.Info = map[amqp.Symbol]any{"field": "message-id"}
	return err
}

// idDigest stands for a message-id: a ulong 1, a string "1" and a binary "1" are three (3.2.4). False: it is none.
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
