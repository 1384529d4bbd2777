package forward

import (
	"encoding/binary"
	"maps"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/router/store"
)

// edgeDedupWindow is for how long what an edge has numbered is known: it asks again within seconds, for as many as its links may have unanswered.
var edgeDedupWindow = store.KeyWindow{Millis: 120_000, Messages: 20_000}

// edgePublisher is what a link of an edge's has that publishes.
type edgePublisher struct {
	conn       EdgeConn
	producer   [16]byte
	resentUpTo uint64
	large      bool
	reported   store.AdmissionKind // what the edge was told of its address; Withhold: nothing yet. Guarded by publisher.mu
}

// EdgeConn is the connection of an edge router, as seen by the publishers on it.
type EdgeConn interface {
	// Queue returns the send queue for the edge's clients.
	Queue() *SendQueue
	// AddPublisher and forget count the edge's links that publish to an address.
	AddPublisher(address string)
	RemovePublisher(address string)
	// ReportAdmission sends the store's admission for an address to the edge, if it has changed.
	ReportAdmission(address string, a store.Admission)
}

func newEdgePublisher(conn EdgeConn, link *endpoint.Receiver, address string) *edgePublisher {
	e, properties := &edgePublisher{conn: conn, reported: store.Wait}, link.Remote().Properties
	if address != "" {
		conn.AddPublisher(address)
	}
	producer, _ := properties[wire.PropEdgeProducer].([]byte)
	copy(e.producer[:], producer)
	e.resentUpTo, _ = properties[wire.PropEdgeResent].(uint64)
	e.large, _ = properties[wire.PropEdgeLarge].(bool)
	return e
}

// read reads what the edge says of a message, which has been scanned.
func (e *edgePublisher) read(d *Delivery, s *amqp.Sections, tag []byte) error {
	d.exclude = e.conn.Queue() // its clients there have got their copies from the edge
	number, n := binary.Uvarint(tag)
	if n > 0 && n < len(tag) {
		d.expects = store.AddressType(tag[n])
	}
	d.pacing.taken.Store(n > 0 && n+1 < len(tag) && tag[n+1] == wire.TagTaken)
	d.resent = number <= e.resentUpTo
	named, err := s.DeliveryAnnotation(wire.AnnotationDedupKey)
	if err != nil {
		return err
	}
	if named != nil {
		b, _ := named.Binary()
		var ok bool
		if d.key, ok = wire.ParseDedupKey(b); !ok {
			return amqp.Errorf(amqp.ErrCondInvalidField, "%s has %d bytes", wire.AnnotationDedupKey, len(b))
		}
	} else {
		d.key = &store.Key{Producer: e.producer, Window: edgeDedupWindow}
		binary.BigEndian.PutUint64(d.key.ID[8:], number)
		if e.large {
			d.key.ID[0] = 1 // it is in no order with others, and never comes again
		}
	}
	unwrap := wire.Unwrap
	if e.large {
		unwrap = wire.UnwrapStream
	}
	format, content, wrapped, err := unwrap(s)
	if wrapped {
		d.format, d.head, d.bare, d.body = format, nil, content, content
	}
	return err
}

// outcomeFor is what the edge is told of a message. It may know of others who have taken it, so it hears that nobody has here (no state), and that a refusal is not everybody's.
func (e *edgePublisher) outcomeFor(d *Delivery, v outcomeKind, state amqp.DeliveryState) amqp.DeliveryState {
	d.mu.Lock()
	everybody, onEnqueue := d.decided, d.onEnqueue
	d.mu.Unlock()
	switch {
	case v == noReceiver && d.resent:
		return amqp.Modified{DeliveryFailed: true} // subscriberOf is to say what it met the first time?
	case v == noReceiver:
		return nil
	case v == accepted && onEnqueue && !d.pacing.taken.Load():
		return wire.StateBuffered
	case v == rejected && !everybody:
		said := amqp.Error{}
		if r, ok := state.(amqp.Rejected); ok && r.Error != nil {
			said = *r.Error
		}
		said.Info = maps.Clone(said.Info)
		if said.Info == nil {
			said.Info = map[amqp.Symbol]any{}
		}
		said.Info[wire.InfoBySubscriber] = true
		return amqp.Rejected{Error: &said}
	}
	return state
}

// reportAdmission notes what the store says of an address that the edge publishes to, and tells the edge if that is new. nil does nothing: it is a client. publisher.mu is held.
func (e *edgePublisher) reportAdmission(address string, a store.Admission) {
	if e == nil {
		return
	}
	if a.Kind == e.reported && a.Kind != store.Reject || a.Kind == store.Wait {
		return
	}
	e.reported = a.Kind
	e.conn.ReportAdmission(address, a)
}
