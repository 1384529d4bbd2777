package content

import (
	"bytes"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
)

// Annotations from a modified outcome are merged into the message (AMQP 1.0 §3.4.5), except for reserved ones such as
// gaps.
func TestModifiedAnnotationsAreMerged(t *testing.T) {
	annotation := func(key amqp.Symbol, v any) amqp.MapEntry { return amqp.MapEntry{Key: key, Value: v} }
	old := amqp.Map{annotation("x-opt-stays", uint32(1)), annotation("x-opt-changes", uint32(2))}
	twice := append(old[:2:2], old[1])
	annotations := map[amqp.Symbol]any{"x-opt-changes": "new", "x-opt-comes": []string{"a", "b"},
		"x-opt-null": nil, annotationGap: "an old one",
		"x-opt-posthouse-dead-letter": "forged"}
	annotations = amqp.WithoutReserved(amqp.Modified{MessageAnnotations: annotations}).(amqp.Modified).MessageAnnotations
	merged := amqp.Map{old[0], annotation("x-opt-changes", "new"), annotation("x-opt-comes", []string{"a", "b"}),
		annotation("x-opt-null", nil)}
	for what, x := range map[string]struct {
		old, want amqp.Map
		notes     []byte
		gap       *store.GapReport
	}{
		"merged": {old, merged,
			amqp.AppendState(nil, amqp.Modified{DeliveryFailed: true, MessageAnnotations: annotations}), nil},
		"no existing annotations": {nil, merged[1:], amqp.AppendState(nil, amqp.Modified{MessageAnnotations: annotations}), nil},
		"with a gap": {old, append(merged[:4:4], annotation(annotationGap, nil)),
			amqp.AppendState(nil, amqp.Modified{MessageAnnotations: annotations}), &store.GapReport{Messages: 1}},
		"none":            {old, old, nil, nil},
		"duplicate key":   {twice, twice, amqp.AppendState(nil, amqp.Modified{MessageAnnotations: annotations}), nil},
		"other outcome":   {old, old, amqp.AppendState(nil, amqp.Accepted{}), nil},
		"malformed state": {old, old, []byte{0xff}, nil},
	} {
		m := amqp.Message{Header: &amqp.Header{Durable: true, Priority: 4, FirstAcquirer: true},
			MessageAnnotations: x.old, Properties: &amqp.Properties{Subject: "s"}, Value: "x"}
		head, tail, _, err := StoredHead([]byte("front"), &store.Delivery{Payload: m.Append(nil), Annotations: x.notes, Gap: x.gap})
		if err != nil {
			t.Fatalf("%s: %v", what, err)
		}
		if x.gap != nil {
			x.want[4].Value = x.gap.Annotation()
		}
		m.MessageAnnotations = x.want
		if want := m.Append([]byte("front")); !bytes.Equal(append(head, tail...), want) {
			t.Errorf("%s: got\n%q, want\n%q", what, append(head, tail...), want)
		}
	}
}
