package wire

import (
	"encoding/binary"
	"math"

	"github.com/posthouse/posthouse/router/amqp"
)

// FormatAMQP is the standard message-format (3.2.16). A message in any other format is opaque, so no annotations can be
// added to it. Between routers and in the store it is therefore wrapped: it becomes the body of a standard message that
// has AnnotationFormat. Clients cannot forge a wrapper, because their delivery annotations are dropped (3.2.2).
const FormatAMQP = 0

// AnnotationFormat is the delivery annotation that holds the format of a wrapped message.
const AnnotationFormat amqp.Symbol = "x-opt-posthouse-format"

// AppendWrapper appends the bytes that precede a wrapped message of the given size, with additional delivery
// annotations. size is 0 for a streamed message.
func AppendWrapper(b []byte, format uint32, size int, more ...amqp.Change) []byte {
	edit := amqp.Edit{DeliveryAnnotations: append(more, amqp.Set(AnnotationFormat, format))}
	b, err := edit.AppendHead(b, &amqp.Sections{})
	if err != nil {
		panic("wire: encode wrapper: " + err.Error()) // unreachable: the router built the annotations
	}
	b = append(b, 0x00, 0x53, byte(amqp.CodeData), 0xb0) // one data section (3.2.6)
	return binary.BigEndian.AppendUint32(b, uint32(size))
}

// Unwrap returns the format and content of a wrapped message whose head has been scanned. ok is false if the message is
// not wrapped.
func Unwrap(s *amqp.Sections) (format uint32, content []byte, ok bool, err error) {
	v, err := s.DeliveryAnnotation(AnnotationFormat)
	if v == nil || err != nil {
		return 0, nil, false, err
	}
	f, _ := v.Uint64()
	if err := s.Scan(s.Payload()); err != nil {
		return 0, nil, false, err
	}
	for body := range s.Body {
		content, ok = body.Binary()
		break
	}
	if f == FormatAMQP || f > math.MaxUint32 || !ok {
		return 0, nil, false, amqp.Errorf(amqp.ErrCondInvalidField,
			"invalid wrapped message: %s is %v, or the data section is missing", AnnotationFormat, f)
	}
	return uint32(f), content, true, nil
}

// UnwrapStream is Unwrap for a streamed message, whose data section has size 0 and extends to the end of the message.
func UnwrapStream(s *amqp.Sections) (format uint32, content []byte, wrapped bool, err error) {
	v, err := s.DeliveryAnnotation(AnnotationFormat)
	if v == nil || err != nil {
		return 0, nil, false, err
	}
	f, _ := v.Uint64()
	const section = 8 // 0x00 0x53 0x75 0xb0, and the size
	content = s.Tail()
	if f == FormatAMQP || uint64(uint32(f)) != f || len(content) < section ||
		content[2] != byte(amqp.CodeData) || binary.BigEndian.Uint32(content[4:]) != 0 {
		return 0, nil, false, amqp.Errorf(amqp.ErrCondInvalidField,
			"invalid wrapped message: %s is %v, or the data section is missing", AnnotationFormat, f)
	}
	return uint32(f), content[section:], true, nil
}
