package publisher

import (
	"encoding/binary"
	"maps"
	"sync/atomic"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/neighbor"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// edgeDedupWindow says how long the store remembers the sequence numbers that an edge gives its messages, in order to recognize a
// message that the edge resends. Two minutes and 20,000 messages are sufficient, because an edge resends within seconds, and
// resends only the messages that were outstanding on its links.
var edgeDedupWindow = store.DedupWindow{Millis: 120_000, Messages: 20_000}

// edgeLink is the additional state of a Publisher whose link comes from an edge router. The edge relays the publishes of many
// clients over the link. It numbers the messages, so that the store can recognize those that the edge resends. Package wire
// describes the protocol.
type edgeLink struct {
	conn       EdgeConn
	producer   [16]byte // the ID under which the store remembers the edge's sequence numbers
	resentUpTo uint64   // messages up to this sequence number may have been sent before
	large      bool     // the link carries a single large message
	// knowsUnrouted says that the edge understands wire.StateUnrouted.
	knowsUnrouted bool
	// reported is the store.AdmissionKind that ReportAdmission last sent to the edge for the link's address. All links of the
	// edge to that address share the variable. The kind store.Wait is never reported, so attached stores that value to force the
	// next report.
	reported *atomic.Uint32

	// userHash and user cache the result of EdgeConn.Payer for the last message. They are owned by the reader goroutine.
	userHash auth.UserHash
	user     string
}

// EdgeConn is the connection of an edge router, as seen by that connection's publishers.
type EdgeConn interface {
	// Link returns the link on which this router sends copies to the edge, for the edge's clients.
	Link() *neighbor.Link
	// Payer returns the user to charge for a publish that the edge makes in the name of the user with this hash. That is the
	// anonymous user if the edge may not act for that user (auth.Guard.Payer).
	Payer(auth.UserHash) string
	// AddPublisher and RemovePublisher count the edge's links that publish to an address. AddPublisher returns the variable that
	// those links share as edgeLink.reported.
	AddPublisher(address string) *atomic.Uint32
	RemovePublisher(address string)
	// ReportAdmission tells the edge the admission of an address, if that has changed since the last report. The admission says
	// whether the address's messages are stored, delivered without being stored, or rejected.
	ReportAdmission(address string, a store.Admission)
}

// attached reads the properties of the edge's link, and registers the link with its connection.
func (e *edgeLink) attached(link *endpoint.Receiver, address string) {
	properties := link.Remote().Properties
	e.reported = new(atomic.Uint32)
	if address != "" {
		e.reported = e.conn.AddPublisher(address)
	}
	// Force a new report, because the edge may be waiting for the address's status before it sends on this link.
	e.reported.Store(uint32(store.Wait))
	producer, _ := properties[wire.PropEdgeProducer].([]byte)
	copy(e.producer[:], producer)
	e.resentUpTo, _ = properties[wire.PropEdgeResent].(uint64)
	e.knowsUnrouted, _ = properties[wire.PropEdgeUnrouted].(bool)
	if head, ok := properties[wire.PropEdgeLarge].(uint64); ok {
		// The link carries one large message, which the edge is still receiving. An edge can open any number of such links, so
		// buffering each message whole could use up the memory that other users need (G15). When memory is short, start
		// forwarding as soon as the head (the sections before the body) has arrived.
		e.large = true
		link.SetStreamHead(head)
	}
}

// readTag applies an edge's delivery tag and annotations to a scanned message.
func (p *Publisher) readTag(m *message, s *amqp.Sections, tag []byte) error {
	e := p.sender.edge
	t, ok := wire.ParsePublishTag(tag)
	if !ok {
		return amqp.Errorf(amqp.ErrCondInvalidField, "delivery tag %x is not that of an edge's publish", tag)
	}
	number := t.Number
	m.expects = t.Expects
	m.wait = t.Wait
	m.client = t.Client
	if e.user == "" || t.User != e.userHash {
		e.userHash = t.User
		e.user = e.conn.Payer(t.User)
	}
	m.user = e.user
	m.User = delivery.IDOf(e.user)
	if m.expects == store.ExistingQueueType {
		// With ExistingQueueType, the edge says that its client expects a queue, and that the client has no permission to create
		// one.
		m.expects = store.QueueType
		m.noCreate = true
	}
	// Normally the edge has already given the message to its own subscribers, so exclude the edge from the copies. A message to a
	// queue is the exception: the edge makes no copies of it, so the edge's wildcard subscribers need a copy from this router.
	if !m.toQueue() {
		m.exclude = e.conn.Link()
	}
	if t.Taken {
		m.SkipPacing()
	}
	m.resent = number <= e.resentUpTo
	named, err := s.DeliveryAnnotation(wire.AnnotationDedupKey)
	if err != nil {
		return err
	}
	if named != nil {
		b, _ := named.Binary()
		var ok bool
		if m.key, ok = wire.ParseDedupKey(b); !ok {
			return amqp.Errorf(amqp.ErrCondInvalidField, "annotation %s has an invalid length of %d bytes", wire.AnnotationDedupKey, len(b))
		}
	} else {
		// The client has supplied no deduplication key. Build one from the edge's sequence number, so that the store can
		// recognize a message that the edge resends.
		m.key = &store.DedupKey{Producer: e.producer, Window: edgeDedupWindow}
		binary.BigEndian.PutUint64(m.key.ID[8:], number)
		if e.large {
			// The store takes an ID that starts with eight zero bytes for a sequence number, and requires such messages to arrive
			// in order. A large message travels on a separate link, outside the sequence, and is never resent. So make the first
			// byte nonzero.
			m.key.ID[0] = 1
		}
	}
	// An edge wraps a message of a nonstandard format in a standard AMQP message. Restore the original.
	return m.Content.Unwrap(s, e.large)
}

// outcomeForEdge returns the state to send to the edge. The edge merges that state with the outcomes of local subscribers, so the
// state distinguishes "no receiver" (nil), a subscriber's rejection and the store's rejection.
func (r *route) outcomeForEdge(m *message, result *delivery.Result) amqp.DeliveryState {
	state, kind := result.State(), result.Kind
	switch {
	case kind == delivery.NoReceiver && m.resent:
		// There is no receiver now, but the edge may have sent the message before, and a subscriber may have received that
		// attempt. So do not report that nobody got the message.
		return amqp.Modified{DeliveryFailed: true}
	case r.p.sender.edge.knowsUnrouted && r.isRejectedAsUnrouted(m, result):
		// The edge decides whether to reject the message. Only the edge knows whether its client has presettled the message, and
		// the edge may have a new subscriber that this router has not heard of.
		return wire.StateUnrouted
	case kind == delivery.NoReceiver:
		return nil
	case result.Buffered:
		// A copy waits in a buffer, but no subscriber has taken the message. The outcome accepted would make the edge return its
		// publisher's credit. After StateBuffered, the edge keeps withholding the credit while its own subscribers wait for the
		// message.
		return wire.StateBuffered
	case kind == delivery.Rejected && !result.Decided:
		// Mark the rejection as not final, so that a subscriber at the edge can still accept the message. It concerns only the
		// copies for non-durable subscribers, and has one of three causes:
		//   - A subscriber has rejected a copy.
		//   - The copy is too large for a subscriber.
		//   - There is no quorum, and no subscriber got a copy (message.noQuorum).
		//
		// A rejection by the store, or before any copy is made, has result.Decided set, and is final.
		return markBySubscriber(state)
	}
	return state
}

// markBySubscriber returns a copy of a rejection with wire.InfoBySubscriber.
func markBySubscriber(state amqp.DeliveryState) amqp.DeliveryState {
	rejection := amqp.Error{}
	if r, ok := state.(amqp.Rejected); ok && r.Error != nil {
		rejection = *r.Error
	}
	rejection.Info = maps.Clone(rejection.Info)
	if rejection.Info == nil {
		rejection.Info = map[amqp.Symbol]any{}
	}
	rejection.Info[wire.InfoBySubscriber] = true
	return amqp.Rejected{Error: &rejection}
}

// reportAdmission sends the store's admission for an address to the edge if the admission may have changed. Publisher.mu must be
// held.
func (e *edgeLink) reportAdmission(address string, a store.Admission) {
	if a.MissingQueue {
		// The policy declares a queue here, but the queue does not exist until the first message creates it. The edge may be
		// waiting for a report before it sends that message, so report the address as stored already.
		a.Kind = store.Durable
	}
	// e.reported holds only the kind, and two rejections may have different errors. So pass every rejection to ReportAdmission,
	// which compares the errors.
	unchanged := uint32(a.Kind) == e.reported.Load() && a.Kind != store.Reject
	if unchanged || a.Kind == store.Wait {
		return
	}
	e.reported.Store(uint32(a.Kind))
	e.conn.ReportAdmission(address, a)
}
