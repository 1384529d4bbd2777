package wire

import (
	"bytes"
	"encoding/binary"
	"math"

	"github.com/posthouse/posthouse/router/amqp"
)

// FormatAMQP is the standard message-format (AMQP 3.2.16).
//
// A message in any other format is opaque, so the router cannot add annotations to it. When an edge forwards such a message, or
// when it is stored, the router therefore puts it in a wrapper: a standard message that has the delivery annotation
// AnnotationFormat, and the opaque message as its body. Clients cannot forge a wrapper, because the router drops their delivery
// annotations (3.2.2).
const FormatAMQP = 0

// AnnotationFormat is the delivery annotation that holds the format of a wrapped message.
const AnnotationFormat amqp.Symbol = "x-opt-posthouse-format"

// AppendWrapper appends the bytes that precede a wrapped message of the given size. size is 0 for a streamed message, which is
// forwarded while its bytes still arrive.
func AppendWrapper(b []byte, format uint32, size int) []byte {
	edit := amqp.Edit{DeliveryAnnotations: []amqp.Change{amqp.Set(AnnotationFormat, format)}}
	b, err := edit.AppendHead(b, &amqp.Sections{})
	if err != nil {
		panic("wire: encode wrapper: " + err.Error()) // unreachable: the router built the annotations
	}
	b = append(b, 0x00, 0x53, byte(amqp.CodeData), 0xb0) // one data section (3.2.6)
	return binary.BigEndian.AppendUint32(b, uint32(size))
}

// Unwrap returns the format and content of a wrapped message, or false if the message has no wrapper. The sections before the
// body (the head) must already be scanned into s. In a streamed message, the data section states a size of 0, and extends to the
// end of the message.
func Unwrap(s *amqp.Sections, streamed bool) (format uint32, content []byte, wrapped bool, err error) {
	v, err := s.DeliveryAnnotation(AnnotationFormat)
	if v == nil || err != nil {
		return 0, nil, false, err
	}
	if streamed {
		const section = 8 // the data section's header: 0x00 0x53 0x75 0xb0, and a 4-byte size
		if tail := s.Tail(); len(tail) >= section && tail[2] == byte(amqp.CodeData) && binary.BigEndian.Uint32(tail[4:]) == 0 {
			content, wrapped = tail[section:], true
		}
	} else {
		// Only the head has been scanned so far, and the content is the first section of the body.
		if err := s.Scan(s.Payload()); err != nil {
			return 0, nil, false, err
		}
		for body := range s.Body {
			content, wrapped = body.Binary()
			break
		}
		// The content must end the message. Callers validate the returned content, but later find it again by taking the last
		// len(content) bytes of the message. If anything followed the content, they would then use bytes that were never
		// validated.
		wrapped = wrapped && bytes.HasSuffix(s.Tail(), content)
	}
	f, _ := v.Uint64()
	if f == FormatAMQP || f > math.MaxUint32 || !wrapped {
		return 0, nil, false, amqp.Errorf(amqp.ErrCondInvalidField,
			"invalid wrapped message: %s is %v, or the rest is not one data section", AnnotationFormat, f)
	}
	return uint32(f), content, true, nil
}
