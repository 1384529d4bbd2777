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

// edgeDedupWindow is the deduplication window for an edge's sequence numbers. The window is sufficient because an edge resends
// within seconds, and resends only the messages that were outstanding on its links.
var edgeDedupWindow = store.DedupWindow{Millis: 120_000, Messages: 20_000}

// edgeLink is the additional state of a publisher that is an edge router's link. Package wire describes the
// protocol.
type edgeLink struct {
	conn       EdgeConn
	producer   [16]byte
	resentUpTo uint64
	large      bool
	reported   *atomic.Uint32 // the last store.AdmissionKind that any link has reported for the address, or store.Wait

	// The user of the last message. Owned by the reader goroutine.
	userHash auth.UserHash
	user     string
}

// EdgeConn is the connection of an edge router, as seen by that connection's publishers.
type EdgeConn interface {
	// Link returns the link to the edge's clients.
	Link() *neighbor.Link
	// Payer returns the user to charge for a publish; see auth.Guard.Payer.
	Payer(auth.UserHash) string
	// AddPublisher and RemovePublisher count the edge's links that publish to an address. AddPublisher returns a variable
	// that those links share.
	AddPublisher(address string) *atomic.Uint32
	RemovePublisher(address string)
	// ReportAdmission sends the store's admission for an address to the edge, if the admission has changed.
	ReportAdmission(address string, a store.Admission)
}

// attached reads the properties of the edge's link, and registers the link with its connection.
func (e *edgeLink) attached(link *endpoint.Receiver, address string) {
	properties := link.Remote().Properties
	e.reported = new(atomic.Uint32)
	if address != "" {
		e.reported = e.conn.AddPublisher(address)
	}
	e.reported.Store(uint32(store.Wait)) // force a report, because the edge may be waiting for a status
	producer, _ := properties[wire.PropEdgeProducer].([]byte)
	copy(e.producer[:], producer)
	e.resentUpTo, _ = properties[wire.PropEdgeResent].(uint64)
	if head, ok := properties[wire.PropEdgeLarge].(uint64); ok {
		// The edge forwards any number of unfinished messages without buffering. Such messages must not pile up here (G15).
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
		// The edge's client may not create the queue; see route.publishType.
		m.expects = store.QueueType
		m.noCreate = true
	}
	// An edge makes no copies of a queue's message, so the edge's wildcard subscribers need a copy from this router
	// (route.distribute).
	if !m.toQueue() {
		m.exclude = e.conn.Link() // the edge has already served its own clients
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
		// Without a named producer, the edge's own numbering lets the store recognize a message that the edge resends.
		m.key = &store.DedupKey{Producer: e.producer, Window: edgeDedupWindow}
		binary.BigEndian.PutUint64(m.key.ID[8:], number)
		if e.large {
			m.key.ID[0] = 1 // Mark the ID as not a sequence number: a large message has a separate link, and is never resent.
		}
	}
	// The edge has wrapped any message whose format is not wire.FormatAMQP.
	return m.Content.Unwrap(s, e.large)
}

// outcomeForEdge returns the state to send to the edge. The edge merges that state with the outcomes of local subscribers, so the
// state distinguishes "no receiver" (nil), a subscriber's rejection and the store's rejection.
func outcomeForEdge(m *message, result *delivery.Result) amqp.DeliveryState {
	state, kind := result.State(), result.Kind
	switch {
	case kind == delivery.NoReceiver && m.resent:
		return amqp.Modified{DeliveryFailed: true} // the outcome of the first attempt is unknown
	case kind == delivery.NoReceiver:
		return nil
	case result.Buffered:
		// No subscriber has taken the message, so the edge continues pacing for local subscribers.
		return wire.StateBuffered
	case kind == delivery.Rejected && !result.Decided:
		// A rejection by the store, or before any copy is made, is final. This rejection concerns only the direct copies: a
		// subscriber has rejected a copy, the copy is too large for a subscriber, or route.settle has applied message.noQuorum.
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
		a.Kind = store.Durable // Only a message creates the queue, and the edge may send no message before getting a status.
	}
	unchanged := uint32(a.Kind) == e.reported.Load() && a.Kind != store.Reject
	if unchanged || a.Kind == store.Wait {
		return
	}
	e.reported.Store(uint32(a.Kind))
	e.conn.ReportAdmission(address, a)
}
