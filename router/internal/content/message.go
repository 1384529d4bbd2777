// Package content holds the bytes of a message, and encodes the message for each kind of receiver without copying the body.
//
// A router may change only the head of a message, which is the header and the annotations (3.2). So each kind of receiver gets a
// separate head, followed by a tail that all receivers share:
//
//	client               ForClient: the message as published, without delivery annotations and reserved annotations
//	wildcard subscriber  ForWildcard: the same, plus the message's address
//	another router       ForClient, after a wire.Label
//	the store            ForStore, or SplitForStore if the message is large
//	durable subscriber   StoredHead, from the store's copy
//
// A message in a format other than wire.FormatAMQP cannot be edited. Such a message counts entirely as body, and is wrapped in a
// standard message for the store (see wire.AppendWrapper).
//
// # Terms
//
//   - tail: the bytes after the head, which are sent unchanged. Only [Message.SplitForStore] divides a message elsewhere: its
//     head includes every section before the body.
//   - scan: to validate the sections before the body and record where they are, in an amqp.Sections ([Message.Scan]).
//   - reserved annotation: an annotation whose key begins with amqp.ReservedPrefix. A client may not set such an annotation.
//   - label: the prefix of a message between routers, which tells the next router what to do with the message (wire.Label).
//   - bundle: several small, presettled messages in one buffer (see package wire).
//   - charge: to count bytes against the memory budget of the message's buffer ([Message.Charge]).
package content

import (
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Message holds the bytes of one message, or the first part of a streamed message, and the heads that were encoded for the
// message.
//
// Message has no lock. Only one goroutine may call the methods that are documented to write to m. Other goroutines may call the
// remaining methods concurrently, but may read only what was written before they received the Message. Returned bytes are shared,
// and must not be modified.
type Message struct {
	buffer   *endpoint.Message
	format   uint32
	priority uint8 // from the message's header
	durable  bool  // likewise
	trusted  bool  // The message comes from a trusted router, which has removed the annotations that a client may not set.

	site *string // The sender's login if another cluster forwarded the message, and otherwise nil; see MarkForwarded.

	encoded []byte // the part of buffer that is the message, without another router's label or wrapper
	head    []byte // the rewritten header and annotations; nil if the message needs no change
	bodyAt  int    // the offset in encoded at which the annotations end

	addressedHead []byte // the head for wildcard subscribers; nil until AddAddress
}

// New returns a message that takes over the caller's reference to buffer. Scan or KeepUnchanged must be called next.
func New(buffer *endpoint.Message, format uint32) Message {
	return Message{buffer: buffer, format: format, priority: amqp.DefaultPriority, encoded: buffer.Bytes()}
}

// RemoveLabel strips and decodes the label of a message from another router. Only a trusted router may name the site that the
// message comes from (wire.AnnotationSite). RemoveLabel writes to m, and must be called before Scan.
func (m *Message) RemoveLabel(label *wire.Label, trusted bool) (err error) {
	m.encoded, err = label.Decode(m.encoded)
	m.format = label.Format
	m.trusted = trusted
	return err
}

// Share returns a Message with the same bytes, which holds a new reference to the buffer.
func (m *Message) Share() Message {
	return Message{
		buffer: m.buffer.Retain(), format: m.format, trusted: m.trusted, site: m.site,
		encoded: m.encoded, head: m.head, bodyAt: m.bodyAt,
	}
}

// CopyPart copies one message out of the bundle m into a new buffer, which is charged to the same budget as the bundle's buffer.
// Scan must be called next.
func (m *Message) CopyPart(message []byte) Message {
	part := New(m.buffer.CopyPart(message), m.format)
	part.trusted = m.trusted
	return part
}

// Clear drops all references to the bytes, and returns the buffer, which the caller must release. Clear writes to m.
func (m *Message) Clear() *endpoint.Message {
	buffer := m.buffer
	m.buffer = nil
	m.head = nil
	m.encoded = nil
	m.bodyAt = 0
	m.addressedHead = nil
	return buffer
}

// Buffer returns the bytes as they arrived.
func (m *Message) Buffer() *endpoint.Message { return m.buffer }

// Format returns the message format that clients get (2.8.11).
func (m *Message) Format() uint32 { return m.format }

// Priority returns the priority that Scan has found in the header (3.2.1).
func (m *Message) Priority() uint8 { return m.priority }

// Durable reports whether Scan has found the field durable set in the header (3.2.1).
func (m *Message) Durable() bool { return m.durable }

// Encoded returns the message as the sender encoded it.
func (m *Message) Encoded() []byte { return m.encoded }

func (m *Message) body() []byte { return m.encoded[m.bodyAt:] }

// Scan validates the sections before the body, and scans them into s. For a message in another format, s stays empty. Scan writes
// to m. StripAnnotations must be called next.
func (m *Message) Scan(s *amqp.Sections) error {
	if m.format != wire.FormatAMQP {
		m.KeepUnchanged()
		return nil
	}
	header, err := scanHead(s, m.encoded)
	if err != nil {
		return err
	}
	m.priority = header.Priority
	m.durable = header.Durable
	m.bodyAt = len(m.encoded) - len(s.Tail())
	return nil
}

// MarkForwarded records that the message was forwarded from another cluster, whose bridge logged in as login. The message then
// keeps wire.AnnotationVia, the list of the clusters that it has left. wire.AnnotationSite is set to login, unless login is
// empty. MarkForwarded writes to m, and must be called before StripAnnotations.
func (m *Message) MarkForwarded(login string) { m.site = &login }

// reservedChanges returns the changes that remove the reserved annotations, with two exceptions. A message from a trusted router
// keeps wire.AnnotationSite. Otherwise, a message from another cluster keeps wire.AnnotationVia, and gets the sender's login, if
// any, as wire.AnnotationSite (see MarkForwarded).
func (m *Message) reservedChanges(s *amqp.Sections) []amqp.Change {
	changes := wire.RemoveReserved(s)
	switch {
	case m.trusted:
		return without(changes, wire.AnnotationSite)
	case m.site == nil:
		return changes
	case *m.site != "":
		changes = append(without(changes, wire.AnnotationSite), amqp.Set(wire.AnnotationSite, *m.site))
	}
	return without(changes, wire.AnnotationVia)
}

func without(changes []amqp.Change, key amqp.Symbol) []amqp.Change {
	return slices.DeleteFunc(changes, func(c amqp.Change) bool { return c.Key == key })
}

// StripAnnotations removes the annotations that must not be passed on. s is the result of Scan. StripAnnotations writes to m, and
// fails if a reserved annotation appears twice.
func (m *Message) StripAnnotations(s *amqp.Sections) error {
	if m.format != wire.FormatAMQP {
		return nil
	}
	// Delivery annotations are only for the next AMQP node (3.2.2), which is this router.
	edit := amqp.Edit{DropDeliveryAnnotations: true, MessageAnnotations: m.reservedChanges(s)}
	if !s.Has(amqp.SectionDeliveryAnnotations) && len(edit.MessageAnnotations) == 0 {
		return nil
	}
	head, err := edit.AppendHead([]byte{}, s)
	if err == nil {
		m.Charge(head)
		m.head = head
	}
	return err
}

// KeepUnchanged makes the whole message count as the body. Call it instead of Scan for a message that gets no new head, such as a
// marker that the router has built itself. KeepUnchanged writes to m.
func (m *Message) KeepUnchanged() { m.bodyAt = 0 }

// Unwrap extracts a message in a nonstandard format from the standard message in which an edge has wrapped it. A message without
// such a wrapper stays unchanged. s is the result of Scan, and streamed says that the message is streamed. Unwrap writes to m.
func (m *Message) Unwrap(s *amqp.Sections, streamed bool) error {
	format, inner, wrapped, err := wire.Unwrap(s, streamed)
	if wrapped {
		m.format = format
		m.head = nil
		m.encoded = inner
		m.bodyAt = 0
	}
	return err
}

// Sections scans the sections before the body, which are empty for a message in another format.
func (m *Message) Sections() (s amqp.Sections) {
	if m.format == wire.FormatAMQP {
		_, _ = s.ScanHead(m.encoded) // Scan has validated the head
	}
	return s
}

// Size returns the length of ForStore's result.
func (m *Message) Size() int {
	if m.format != wire.FormatAMQP {
		return len(wire.AppendWrapper(nil, m.format, 0)) + len(m.encoded)
	}
	head, tail := m.ForClient()
	return len(head) + len(tail)
}

// Footprint returns how many bytes of memory a copy made with Share keeps in use.
func (m *Message) Footprint() int { return len(m.head) + cap(m.buffer.Bytes()) }

// Charge counts the memory of a newly encoded head against the budget of m's buffer, until that buffer is freed. A head with a
// capacity of up to 256 bytes is not counted. The methods that return or cache a head call Charge themselves, except for
// SplitForStore, Redelivered and WithGap.
func (m *Message) Charge(head []byte) {
	const small = 256
	if cap(head) > small {
		m.buffer.ChargeExtra(int64(cap(head)))
	}
}

// ScanHead scans and fully validates the header and annotations, because routers and waypoints must later be able to read and
// edit these sections. The rest of the message (the bare message of 3.2) is validated by amqp.CheckMessage, on entry to the
// network.
func ScanHead(s *amqp.Sections, payload []byte) error {
	_, err := scanHead(s, payload)
	return err
}

func scanHead(s *amqp.Sections, payload []byte) (amqp.Header, error) {
	complete, err := s.ScanHead(payload)
	if err == nil && !complete {
		err = s.Scan(payload) // ScanHead found no body. A full scan tells a message without a body from a truncated message.
	}
	if err != nil {
		return amqp.Header{}, err
	}
	header, err := s.Header()
	if err != nil {
		return amqp.Header{}, err
	}
	for _, x := range []amqp.Section{amqp.SectionDeliveryAnnotations, amqp.SectionMessageAnnotations} {
		if !s.Has(x) {
			continue
		}
		// The iterator validates each entry.
		entries := s.Map(x)
		for entries.Next() {
		}
		if err := entries.Err(); err != nil {
			return amqp.Header{}, err
		}
	}
	return header, nil
}
