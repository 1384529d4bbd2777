package router

import (
	"fmt"
	"strconv"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/store"
)

// Producers. A publisher whose link is lost does not know what became of its last messages. If it has a name, and its messages have ids, it can send them again
// over any link, at any node: what is kept is kept once. The link names it (PropProducer), or the address's policy takes the client's container-id
// for a name. Only the store remembers messages, so direct subscribers get each copy.

// Link properties of a publisher: its name, and in the attach's answer for how long its messages are known.
const (
	PropProducer         amqp.Symbol = "posthouse:producer"
	PropProducerWindow   amqp.Symbol = "posthouse:producer-window"   // milliseconds
	PropProducerMessages amqp.Symbol = "posthouse:producer-messages" // to the same address
)

// producer reads who publishes over a link; nil: the link does not say.
func (h *clients) producer(l *endpoint.Receiver, target *amqp.Target) (*[16]byte, *amqp.Error) {
	v, named := l.Remote().Properties[PropProducer]
	if !named {
		if target.Address != "" && nameless(l.Conn()) && h.router.store.Deduplication(target.Address).All {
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
	case target.Dynamic || temporaryNode(target.Address) != "":
		wrong = "what is sent to a temporary address is not kept, so nobody would know it again"
	case target.Address != "" && h.router.store.Distribution(target.Address).Anycast():
		wrong = fmt.Sprintf("each message to %q goes to one consumer, and none is kept, so nobody would know it again", target.Address)
	default:
		id := [16]byte(keyOf("producer", owner(l.Conn()), name))
		return &id, nil
	}
	err := amqp.Errorf(amqp.ErrCondInvalidField, "link property %s: %s", PropProducer, wrong)
	err.Info = map[amqp.Symbol]any{"property": string(PropProducer)}
	return nil, err
}

func errNoContainer(address string) *amqp.Error {
	return amqp.Errorf(amqp.ErrCondInvalidField, "messages to %q are known by their client's container-id, and that is empty: set one, or the link property %s", address, PropProducer)
}

// producerProperties tell for how long messages are known, if they are.
func (p *publisher) producerProperties() map[amqp.Symbol]any {
	of := store.Deduplication{}
	if p.only != nil {
		of = p.router.store.Deduplication(p.only.address.name)
	}
	out := map[amqp.Symbol]any{}
	if p.producer != nil {
		out[PropProducer] = p.link.Remote().Properties[PropProducer]
	}
	if p.only != nil && (p.producer != nil || of.All) && p.only.mayBeKept() {
		out[PropProducerWindow], out[PropProducerMessages] = of.Window.Millis, of.Window.Messages
	}
	if len(out) == 0 {
		return nil
	}
	return out
}

// name gives a message its key, if it is a producer's. It runs on the reader goroutine of the publisher's connection.
func (r *route) name(d *delivery, s *amqp.Sections) *amqp.Error {
	p := r.p
	if p.edge != nil {
		return nil // it was named there
	}
	if p.producer == nil && !r.naming.All || !r.mayBeKept() {
		return nil
	}
	who := p.who()
	if who == nil {
		return errNoContainer(r.address.name)
	}
	key := &store.Key{Producer: *who, Window: r.naming.Window}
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

// who is who publishes, by the link's word or else the container-id; nil: there is neither.
func (p *publisher) who() *[16]byte {
	if p.producer != nil {
		return p.producer
	}
	if name := p.link.Conn().Remote().ContainerID; p.container == nil && name != "" {
		id := [16]byte(keyOf("container", owner(p.link.Conn()), name))
		p.container = &id
	}
	return p.container
}

func (p *publisher) errNoID() *amqp.Error {
	why := fmt.Sprintf("set one, or attach without the link property %s", PropProducer)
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
		return keyOf("ulong", strconv.FormatUint(v, 10)), true
	case amqp.UUID:
		return keyOf("uuid", string(v[:])), true
	case []byte:
		return keyOf("binary", string(v)), true
	case string:
		return keyOf("string", v), true
	}
	return out, false
}
