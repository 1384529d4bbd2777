package forward

import (
	"maps"
	"math"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/router/store"
)

// annotationGap is the message annotation that reports the messages dropped before a delivery.
const annotationGap amqp.Symbol = "x-opt-posthouse-gap"

// StoredHead appends to b the message's head, which says anew what belongs to this delivery: how often it failed, whether
// it was seen before (a header that says nothing means that it may have been, 3.2.1), how long it is still to live, what was
// given up before it, and what its subscriber has put into its annotations. A message of another format can't be told that, and is all tail.
func StoredHead(b []byte, m *store.Delivery) (head, tail []byte, format uint32, err error) {
	if m.Encoded {
		return b, m.Payload, m.Format, nil
	}
	var s amqp.Sections
	if _, err := s.ScanHead(m.Payload); err != nil {
		return b, nil, 0, err
	}
	unwrap := wire.Unwrap
	if m.Tail != nil {
		unwrap = wire.UnwrapStream
	}
	if format, content, wrapped, err := unwrap(&s); wrapped || err != nil {
		return b, content, format, err
	}
	h, err := s.Header()
	if err != nil {
		return b, nil, 0, err
	}
	h.DeliveryCount += min(m.DeliveryCount, math.MaxUint32-h.DeliveryCount)
	h.FirstAcquirer = !m.Redelivered
	if h.TTL.Value > 0 && !m.StoredAt.IsZero() {
		held := max(time.Since(m.StoredAt).Milliseconds(), 0)
		h.TTL.Value = uint32(max(int64(h.TTL.Value)-held, 1)) // one that has run out on its way was handed out alive
	}
	edit := amqp.Edit{Header: &h}
	if m.Annotations != nil {
		edit.MessageAnnotations = noted(m.Annotations)
	}
	if m.Gap != nil {
		edit.MessageAnnotations = append(edit.MessageAnnotations, amqp.Set(annotationGap, m.Gap.Annotation()))
	}
	head, err = edit.AppendHead(b, &s)
	if err != nil && m.Annotations != nil {
		// The publisher has given an annotation twice that the subscriber changes: it is delivered as it was published.
		plain := *m
		plain.Annotations = nil
		return StoredHead(b, &plain)
	}
	return head, s.Tail(), wire.FormatAMQP, err
}

// noted is what an outcome changes of a message's annotations (3.4.5).
func noted(outcome []byte) (changes []amqp.Change) {
	state, _, err := amqp.DecodeState(outcome)
	m, ok := state.(amqp.Modified)
	if err != nil || !ok {
		return nil // the store keeps what it was given by a router
	}
	for _, key := range slices.Sorted(maps.Keys(m.MessageAnnotations)) {
		changes = append(changes, amqp.Set(key, m.MessageAnnotations[key]))
	}
	return changes
}
