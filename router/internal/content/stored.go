package content

import (
	"maps"
	"math"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// annotationGap is the message annotation that reports the messages dropped before a delivery.
const annotationGap amqp.Symbol = "x-opt-posthouse-gap"

// StoredHead prepares a stored message for delivery. The client gets head followed by tail, in the returned message format. tail
// is the unchanged rest of m.Payload. head is appended to b, and consists of the header and the annotations, with these updates:
//   - delivery-count, first-acquirer (3.2.1) and the remaining TTL
//   - the annotations that consumers have added with the outcome modified
//   - the message's sequence number, time and address, and the report of dropped messages (annotationGap)
//
// A message that is not in the standard AMQP format cannot be edited, and is returned entirely in tail.
func StoredHead(b []byte, m *store.Delivery) (head, tail []byte, format uint32, err error) {
	if m.Encoded && m.Stale && m.Format == wire.FormatAMQP {
		// At an edge, the interior router has already edited the message. But the store may have given the message to another
		// consumer since, so mark it as a redelivery.
		return StoredHead(b, &store.Delivery{Payload: m.Payload, Tail: m.Tail, Stale: true})
	}
	if m.Encoded {
		// The payload is ready to send. This happens at an edge, whose interior router has made the edits.
		return b, m.Payload, m.Format, nil
	}
	var s amqp.Sections
	if _, err := s.ScanHead(m.Payload); err != nil {
		return b, nil, 0, err
	}
	// A message in another format is stored inside an AMQP message. The client gets only the inner bytes.
	if format, inner, wrapped, err := wire.Unwrap(&s, m.Tail != nil); wrapped || err != nil {
		return b, inner, format, err
	}
	h, err := s.Header()
	if err != nil {
		return b, nil, 0, err
	}
	h.DeliveryCount += min(m.DeliveryCount, math.MaxUint32-h.DeliveryCount)
	h.FirstAcquirer = !m.Redelivered
	// m.Stale means that the store may have given the message to another consumer while it waited in this router, so mark it as a
	// redelivery. A message that is being forwarded to another cluster needs no mark, because that cluster detects duplicates by
	// m.Stamp.
	if m.Stale && m.Stamp == nil {
		h.DeliveryCount += min(1, math.MaxUint32-h.DeliveryCount)
		h.FirstAcquirer = false
	}
	if h.TTL.Value > 0 && !m.StoredAt.IsZero() {
		held := max(time.Since(m.StoredAt).Milliseconds(), 0)
		// Keep a TTL of at least 1 ms, because the message had not expired when the store dispatched it.
		h.TTL.Value = uint32(max(int64(h.TTL.Value)-held, 1))
	}
	var changes [3]amqp.Change // these buffers are large enough for an ordinary delivery
	var sequence, storedAt [9]byte
	var address [64]byte
	edit := amqp.Edit{Header: &h, MessageAnnotations: changes[:0]}
	if m.Annotations != nil {
		edit.MessageAnnotations = modifiedAnnotations(m.Annotations)
	}
	if m.Time != 0 {
		edit.MessageAnnotations = append(edit.MessageAnnotations,
			amqp.Change{Key: wire.AnnotationSequence, Value: amqp.AppendUlong(sequence[:0], m.Handle.Seq)},
			amqp.Change{Key: wire.AnnotationTime, Value: amqp.AppendTimestamp(storedAt[:0], m.Time)})
	}
	if m.Address != "" {
		edit.MessageAnnotations = append(edit.MessageAnnotations,
			amqp.Change{Key: wire.AnnotationAddress, Value: amqp.AppendString(address[:0], m.Address)})
	}
	if m.Gap != nil {
		edit.MessageAnnotations = append(edit.MessageAnnotations, amqp.Set(annotationGap, m.Gap.Annotation()))
	}
	if m.Stamp != nil {
		edit.DeliveryAnnotations = []amqp.Change{amqp.Set(wire.AnnotationStamp, m.Stamp.Append(nil))}
	}
	head, err = edit.AppendHead(b, &s)
	if err != nil && m.Annotations != nil {
		// The edit fails if a consumer has modified an annotation that the publisher set twice. Deliver the annotations as
		// published instead.
		plain := *m
		plain.Annotations = nil
		return StoredHead(b, &plain)
	}
	return head, s.Tail(), wire.FormatAMQP, err
}

// modifiedAnnotations returns the annotation changes of an encoded modified outcome (3.4.5).
func modifiedAnnotations(outcome []byte) (changes []amqp.Change) {
	state, _, err := amqp.DecodeState(outcome)
	m, ok := state.(amqp.Modified)
	if err != nil || !ok {
		return nil // unreachable: a router encoded the outcome
	}
	for _, key := range slices.Sorted(maps.Keys(m.MessageAnnotations)) {
		changes = append(changes, amqp.Set(key, m.MessageAnnotations[key]))
	}
	return changes
}
