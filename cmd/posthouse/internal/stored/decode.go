package stored

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/transcript"
)

// NoLimit is a size limit for Decode, in bytes, that no message reaches.
const NoLimit = math.MaxInt32

// ErrTooLarge means that a body exceeds the caller's limit.
var ErrTooLarge = errors.New("the body is too large to decode")

// Field is a value in a message section other than the body. Name and Value come from the publisher, and are not escaped.
type Field struct {
	Section string `json:"section"` // the section's name in AMQP 3.2, such as application-properties
	Name    string `json:"name"`
	Value   string `json:"value"` // the text of a string, or the JSON of any other value
}

// Decode copies the body of an encoded message to w, and returns the fields of the other sections. After an error, Decode returns
// the fields that were read up to the error.
//
// A body of bytes or a string is copied unchanged, whatever the size. Any other body, such as a map, is written as JSON, or fails
// with ErrTooLarge if the body has more than limit bytes. If another section exceeds limit, a note replaces that section's
// fields.
func Decode(w io.Writer, encoded io.Reader, limit int64) (fields []Field, err error) {
	in := bufio.NewReader(encoded)
	earliest := amqp.SectionHeader // the first kind of section that may still follow
	for {
		first, err := in.Peek(amqp.MaxSectionStart)
		if err != nil && err != io.EOF {
			return fields, err
		}
		if len(first) == 0 {
			return fields, nil
		}
		start, err := amqp.ScanSectionStart(first)
		var more []Field
		switch {
		case err != nil:
		case start.Section < earliest:
			// Check the order of the sections here, because the router that accepted a large message validated only the message's
			// start. Without the check, repeated sections could add an unbounded number of fields.
			err = fmt.Errorf("the message is malformed: its %s section is repeated or out of order", start.Section)
		case start.Section != amqp.SectionBody:
			more, err = readFields(in, start, limit)
		case start.Structured:
			more, err = copyStructured(w, in, limit)
		default:
			_, _ = in.Discard(start.Prefix) // cannot fail, because Peek has buffered these bytes
			_, err = io.CopyN(w, in, start.Content)
		}
		fields = append(fields, more...)
		if err != nil {
			return fields, err
		}
		earliest = start.Section
		if start.Section != amqp.SectionBody {
			earliest++ // only the body can have several sections
		}
	}
}

// readFields reads a section other than the body.
func readFields(in io.Reader, start amqp.SectionStart, limit int64) ([]Field, error) {
	size := int64(start.Prefix) + start.Content
	if size > limit {
		_, err := io.CopyN(io.Discard, in, size)
		return []Field{{start.Section.String(), "(not shown)", fmt.Sprintf("the section has %d bytes", size)}}, err
	}
	encoded, err := io.ReadAll(io.LimitReader(in, size))
	if err != nil {
		return nil, err
	}
	return fieldsOf(start.Section, encoded)
}

func fieldsOf(section amqp.Section, encoded []byte) (fields []Field, err error) {
	decoded, err := transcript.WholeSection(section, encoded)
	if err != nil {
		return nil, err
	}
	for _, member := range decoded.Members {
		value, err := json.Marshal(member.Value)
		if err != nil {
			return nil, err
		}
		fields = append(fields, Field{section.String(), member.Name, PlainText(value)})
	}
	return fields, nil
}

// PlainText returns the unquoted content of a JSON string, and any other JSON value unchanged.
func PlainText(value json.RawMessage) string {
	var text *string
	if json.Unmarshal(value, &text) != nil || text == nil {
		return string(value)
	}
	return *text
}

// copyStructured reads the rest of a message, writes the body as JSON, and returns the footer's fields.
func copyStructured(w io.Writer, in io.Reader, limit int64) ([]Field, error) {
	rest, err := io.ReadAll(io.LimitReader(in, limit+1))
	if err != nil {
		return nil, err
	}
	if int64(len(rest)) > limit {
		return nil, ErrTooLarge
	}
	m, err := amqp.DecodeMessage(rest)
	if err != nil {
		return nil, err
	}
	body := m.Value
	if m.Sequences != nil {
		body = slices.Concat(m.Sequences...)
	}
	if err := json.NewEncoder(w).Encode(transcript.WholeValue(body)); err != nil || m.Footer == nil {
		return nil, err
	}
	var sections amqp.Sections
	_ = sections.Scan(rest) // cannot fail, because DecodeMessage has scanned the same bytes
	return fieldsOf(amqp.SectionFooter, sections.Bytes(amqp.SectionFooter))
}
