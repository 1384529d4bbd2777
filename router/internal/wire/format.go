package wire

import (
	"encoding/binary"
	"math"

	"github.com/posthouse/posthouse/router/amqp"
)

// FormatAMQP is the message-format of AMQP (3.2.16). Of another one nobody here knows what the bytes mean, so that nothing may be put in
// front of them: on their way between nodes, and where they are kept, they are the body of a message of AMQP's, with the format in a
// delivery annotation. A client's own delivery annotations never get there (3.2.2).
const FormatAMQP = 0

const AnnotationFormat amqp.Symbol = "x-opt-posthouse-format"

// AppendWrapper appends what goes in front of the bytes of another format.
func AppendWrapper(b []byte, format uint32, size int, more ...amqp.Change) []byte {
	edit := amqp.Edit{DeliveryAnnotations: append(more, amqp.Set(AnnotationFormat, format))}
	b, err := edit.AppendHead(b, &amqp.Sections{})
	if err != nil {
		panic("router: wrap a message: " + err.Error()) // there is nothing in it that could be wrong
	}
	b = append(b, 0x00, 0x53, byte(amqp.CodeData), 0xb0) // 3.2.6: one data section
	return binary.BigEndian.AppendUint32(b, uint32(size))
}

// Unwrap finds the bytes of another format in a message that has been scanned up to its body; false if it is one of AMQP's.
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
		return 0, nil, false, amqp.Errorf(amqp.ErrCondInvalidField, "%s is %v, of a message without data", AnnotationFormat, f)
	}
	return uint32(f), content, true, nil
}

// UnwrapStream is unwrap for a message that is streamed, whose data section does not say where it ends: it goes on to the end.
func UnwrapStream(s *amqp.Sections) (format uint32, content []byte, wrapped bool, err error) {
	v, err := s.DeliveryAnnotation(AnnotationFormat)
	if v == nil || err != nil {
		return 0, nil, false, err
	}
	f, _ := v.Uint64()
	const section = 8 // 0x00 0x53 0x75 0xb0, and the size
	content = s.Tail()
	if f == FormatAMQP || uint64(uint32(f)) != f || len(content) < section || content[2] != byte(amqp.CodeData) || binary.BigEndian.Uint32(content[4:]) != 0 {
		return 0, nil, false, amqp.Errorf(amqp.ErrCondInvalidField, "%s is %v, of a message without data", AnnotationFormat, f)
	}
	return uint32(f), content[section:], true, nil
}
