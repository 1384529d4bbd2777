package transcript

import (
	"bytes"
	"unicode"
	"unicode/utf8"

	"github.com/posthouse/posthouse/router/amqp"
)

// sections lists the message sections other than the body.
var sections = map[uint64]composite{
	amqp.CodeHeader: {"header", []string{"durable", "priority", "ttl", "first-acquirer", "delivery-count"}},
	amqp.CodeProperties: {"properties", []string{"message-id", "user-id", "to", "subject", "reply-to", "correlation-id", "content-type",
		"content-encoding", "absolute-expiry-time", "creation-time", "group-id", "group-sequence", "reply-to-group-id"}},
	amqp.CodeDeliveryAnnotations:   {"delivery-annotations", nil},
	amqp.CodeMessageAnnotations:    {"message-annotations", nil},
	amqp.CodeApplicationProperties: {"application-properties", nil},
	amqp.CodeFooter:                {"footer", nil},
}

// Message converts a message payload into an Object with one member per section. payload may be truncated; if
// it ends within another section than the body, the last member is "truncated", with the name of that section. Only the
// start of the body is shown: up to maxBody bytes if it is printable text, and otherwise a few bytes in hexadecimal. The
// result does not alias payload.
func Message(payload []byte, maxBody int) Object {
	var p formatter
	o := Object{}
	add := func(name string, v any) {
		if len(o.Members) == 0 || o.Members[len(o.Members)-1].Name != name { // show only the first body section
			o.Members = append(o.Members, Member{name, v})
		}
	}
	rest := payload
	for n := 0; len(rest) > 0 && n < maxItems; n++ {
		v, next, err := amqp.DecodeValue(rest)
		d, described := v.(amqp.Described)
		if err != nil && len(rest) > 2 && rest[0] == 0 && rest[1] == 0x53 && sections[uint64(rest[2])].name != "" {
			add("truncated", word(sections[uint64(rest[2])].name))
			return o
		}
		if err != nil || !described {
			add("body", p.body(stripBodyHeader(rest), maxBody))
			return o
		}
		code, _ := d.Descriptor.(uint64)
		s, known := sections[code]
		switch value := d.Value.(type) {
		case []any:
			if known {
				add(s.name, p.composite(s, value, s.name))
			} else {
				add("body", p.items(value))
			}
		case amqp.Map:
			if known {
				add(s.name, p.entries(value))
			} else {
				add("body", p.entries(value))
			}
		case []byte:
			add("body", p.body(value, maxBody))
		case string:
			add("body", truncateTo(value, maxBody))
		default:
			add("body", p.value(value, ""))
		}
		rest = next
	}
	return o
}

// WholeSection converts an encoded section other than the body, and truncates none of its values.
func WholeSection(section amqp.Section, encoded []byte) (Object, error) {
	decoded, _, err := amqp.DecodeValue(encoded)
	described, _ := decoded.(amqp.Described)
	p := formatter{whole: true}
	switch content := described.Value.(type) {
	case []any:
		c := sections[amqp.CodeHeader+uint64(section)]
		return p.composite(c, content, c.name), nil
	case amqp.Map:
		return p.entries(content).(Object), nil
	}
	return Object{}, err
}

// WholeValue converts a decoded AMQP value into one that package json can encode, and does not truncate it.
func WholeValue(v any) any {
	p := formatter{whole: true}
	return p.value(v, "")
}

// stripBodyHeader returns the contents of a truncated data section or long string value. It returns other input unchanged.
func stripBodyHeader(b []byte) []byte {
	if text, is := bytes.CutPrefix(b, []byte{0, 0x53, byte(amqp.CodeValue), 0xb1}); is && len(text) > 4 {
		return text[4:]
	}
	content, is := bytes.CutPrefix(b, []byte{0, 0x53, byte(amqp.CodeData)})
	switch {
	case is && len(content) > 2 && content[0] == 0xa0:
		return content[2:]
	case is && len(content) > 5 && content[0] == 0xb0:
		return content[5:]
	}
	return b
}

// body formats b as text if it is printable, and otherwise in hexadecimal.
func (p *formatter) body(b []byte, maxBytes int) any {
	start := b[:min(len(b), maxBytes)]
	for i := 0; i < len(start); {
		r, n := utf8.DecodeRune(start[i:])
		split := len(start) < len(b) && i > len(start)-utf8.UTFMax // truncation may have split a character
		if (r == utf8.RuneError && n <= 1 && !split) || (unicode.IsControl(r) && !unicode.IsSpace(r)) {
			return p.bytes(b)
		}
		i += n
	}
	return truncateTo(string(b), maxBytes)
}
