package transcript

import (
	"fmt"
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

// Message converts a message payload into an Object with one member per section. The result does not alias payload.
//
// payload may be truncated. If payload ends within a section other than the body, the last member is "truncated", and holds the
// name of that section.
//
// Only the start of the body is shown: up to maxBody bytes of printable text, or else a few bytes in hexadecimal. If the body has
// several sections, only the first is shown, followed by the member "more".
func Message(payload []byte, maxBody int) Object {
	var p formatter
	o := Object{}
	seen := map[string]int{}
	add := func(name string, v any) {
		seen[name]++
		switch {
		case seen[name] == 1:
			o.Members = append(o.Members, Member{name, v})
		case seen[name] == 2 && name == "body":
			o.Members = append(o.Members, Member{"more", word("...(further-body-sections)")})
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
			add("body", partialBody(rest, maxBody))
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
			add("body", formatBody(value, int64(len(value)), maxBody))
		case string:
			add("body", truncateTo(value, maxBody))
		default:
			add("body", p.value(value, ""))
		}
		rest = next
	}
	return o
}

// WholeSection converts an encoded section other than the body into an Object, without truncating any values.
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

// WholeValue converts a decoded AMQP value, without truncation, into a value that package json can encode.
func WholeValue(v any) any {
	p := formatter{whole: true}
	return p.value(v, "")
}

// partialBody formats b, the remainder of a payload that does not decode. Usually b is a body section that has been truncated.
func partialBody(b []byte, maxBytes int) any {
	start, err := amqp.ScanSectionStart(b)
	switch {
	case err != nil || start.Section != amqp.SectionBody:
		return formatBody(b, int64(len(b)), maxBytes)
	case start.Structured:
		return word(fmt.Sprintf("%#x...(not-decoded)", b[:min(len(b), maxBinaryBytes)]))
	}
	content := b[start.Prefix:]
	return formatBody(content[:min(int64(len(content)), start.Content)], start.Content, maxBytes)
}

// formatBody formats b as text if b is printable, and otherwise in hexadecimal. b is the start of a body whose full length is
// size bytes.
func formatBody(b []byte, size int64, maxBytes int) any {
	shown := b[:min(len(b), maxBytes)]
	truncated := int64(len(shown)) < size
	end := 0
	for end < len(shown) {
		if truncated && !utf8.FullRune(shown[end:]) {
			break // the truncation has split a character
		}
		r, n := utf8.DecodeRune(shown[end:])
		invalid := r == utf8.RuneError && n == 1
		if invalid || (unicode.IsControl(r) && !unicode.IsSpace(r)) {
			return formatBinary(b, size, maxBinaryBytes)
		}
		end += n
	}
	if truncated {
		return fmt.Sprintf("%s...(%d bytes)", shown[:end], size)
	}
	return string(shown)
}
