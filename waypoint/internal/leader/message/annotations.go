package message

import (
	"maps"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// annotations are the message annotations that a subscriber has set with the AMQP outcome "modified" (AMQP 3.4.5). The
// annotations are stored per subscription and message, and are read together with the payload for a redelivery.
type annotations struct {
	version uint32 // Encoded is current while Machine.AnnotationVersion returns this value
	Encoded []byte // the annotations, as an otherwise empty AMQP outcome "modified"
}

// RejectionKey is the annotation that holds the error of a rejected outcome, until the error is copied into the dead letter.
const RejectionKey amqp.Symbol = "x-opt-posthouse-rejection"

// copyOfKey is the annotation that marks a copy of a dropped message. When an operator redelivers a dropped message, the shard
// appends such a copy to the backlog as a new message. The annotation's value is the sequence number of the dropped message.
const copyOfKey amqp.Symbol = "x-opt-posthouse-copy-of"

// DeliveredAnnotations returns the encoded annotations that a router adds to the payload, or nil.
func (m *Message) DeliveredAnnotations() (encoded []byte) {
	if m.Annotations != nil {
		encoded = m.Annotations.Encoded
	}
	if m.Copy != nil {
		encoded = MergeAnnotations(encoded, EncodeAnnotations(map[amqp.Symbol]any{copyOfKey: m.Copy.Seq}))
	}
	return encoded
}

// MergeAnnotations merges two sets of encoded annotations. If both have a key, the newer value wins. If the result would exceed
// rpc.MaxOutcomeBytes, only the newer set is returned.
func MergeAnnotations(older, newer []byte) []byte {
	merged := DecodeAnnotations(older)
	if merged == nil {
		return newer
	}
	maps.Copy(merged, DecodeAnnotations(newer))
	if b := EncodeAnnotations(merged); len(b) <= rpc.MaxOutcomeBytes {
		return b
	}
	return newer
}

// EncodeAnnotations encodes values as the annotations of an otherwise empty AMQP outcome "modified". It returns nil if values is
// empty.
func EncodeAnnotations(values map[amqp.Symbol]any) []byte {
	if len(values) == 0 {
		return nil
	}
	return amqp.AppendState(nil, amqp.Modified{MessageAnnotations: values})
}

// DecodeAnnotations returns the annotations of an encoded outcome, or nil if the outcome has none or is malformed.
func DecodeAnnotations(encoded []byte) map[amqp.Symbol]any {
	state, _, err := amqp.DecodeState(encoded)
	if err != nil {
		return nil
	}
	switch s := state.(type) {
	case amqp.Modified:
		return s.MessageAnnotations
	case amqp.Rejected:
		if s.Error != nil {
			values := map[amqp.Symbol]any{RejectionKey: s.Error.Error()}
			maps.Copy(values, model.DiscardAnnotations(s.Error))
			return values
		}
	}
	return nil
}

// annotationReader reads a subscription's annotations in ascending order of seq, without I/O for messages that have none.
type annotationReader struct {
	machine *shard.Machine
	sub     uint64
	hasAny  bool // some message of the backlog has annotations
}

func newAnnotationReader(m *shard.Machine, sub uint64) annotationReader {
	return annotationReader{m, sub, m.HasAnnotations(sub)}
}

// read returns the annotations of the message at seq, or nil.
func (r *annotationReader) read(seq uint64) (*annotations, error) {
	if !r.hasAny || r.machine.AnnotationVersion(r.sub, seq) == 0 {
		return nil, nil
	}
	encoded, version, err := r.machine.Annotations(r.sub, seq)
	if version == 0 || err != nil {
		return nil, err
	}
	return &annotations{version, encoded}, nil
}
