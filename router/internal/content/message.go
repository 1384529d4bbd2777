// Package content holds the bytes of a message, and encodes them for each kind of receiver without copying the body.
//
// A router may change only the head of a message, which is its header and annotations (3.2). So each receiver gets a head
// of its own, followed by bytes that all receivers share:
//
//	client               ForClient: the message as published, without delivery annotations and reserved annotations
//	wildcard subscriber  ForWildcard: the same, with its address
//	another router       ForClient, after a wire.Label
//	the store            ForStore, or SplitForStore if the message is large
//	durable subscriber   StoredHead, from the store's copy
//
// A message in another format than wire.FormatAMQP cannot be edited. It is all body, and the store gets it
// inside a standard message (see wire.AppendWrapper).
package content

import (
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Message is the bytes of one message, or the first part of a streamed one, and the heads that were encoded for it.
//
// It has no lock. The methods that say so write to it, and only one goroutine may call those. Others may use the remaining
// methods meanwhile, on what was written before they got the message. Returned bytes are shared, and must not be changed.
type Message struct {
	buffer   *endpoint.Message
	format   uint32
	priority uint8 // see Priority
	trusted  bool  // it comes from a trusted router, which has removed the annotations that a client may not set

	site *string // see MarkForwarded; nil for other messages

	encoded []byte // the part of buffer that is the message, without another router's label or wrapper
	head    []byte // the rewritten header and annotations; nil if the message needs no change
	bodyAt  int    // the offset in encoded at which the annotations end

	addressedHead []byte // see AddAddress
}

// New returns a message that takes over the caller's reference to buffer. Scan or KeepUnchanged must be called next.
func New(buffer *endpoint.Message, format uint32) Message {
	return Message{buffer: buffer, format: format, priority: amqp.DefaultPriority, encoded: buffer.Bytes()}
}

// RemoveLabel decodes the label of a copy from another router into label, and leaves the message that follows it. It must be
// called before Scan. Only a trusted router may name the site that a message comes from. It writes to m.
func (m *Message) RemoveLabel(label *wire.Label, trusted bool) (err error) {
	m.encoded, err = label.Decode(m.encoded)
	m.format = label.Format
	m.trusted = trusted
	return err
}

// Share returns a message with the same bytes, and a reference of its own to the buffer.
func (m *Message) Share() Message {
	return Message{
		buffer: m.buffer.Retain(), format: m.format, trusted: m.trusted, site: m.site,
		encoded: m.encoded, head: m.head, bodyAt: m.bodyAt,
	}
}

// CopyPart returns one message of a run, in a buffer of its own that is charged like the run's. Scan must be called next.
func (m *Message) CopyPart(message []byte) Message {
	part := New(m.buffer.CopyPart(message), m.format)
	part.trusted = m.trusted
	return part
}

// Clear drops everything that refers to the bytes, and returns the buffer, which the caller must release. It writes to m.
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

// Encoded returns the message as its sender wrote it.
func (m *Message) Encoded() []byte { return m.encoded }

func (m *Message) body() []byte { return m.encoded[m.bodyAt:] }

// Scan validates the sections before the body into s, which it leaves empty for a message in another format.
// StripAnnotations must be called next. It writes to m.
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
	m.bodyAt = len(m.encoded) - len(s.Tail())
	return nil
}

// MarkForwarded says that another cluster forwards the message. It keeps its wire.AnnotationVia, and gets login as its
// wire.AnnotationSite unless that is empty. It must be called before StripAnnotations. It writes to m.
func (m *Message) MarkForwarded(login string) { m.site = &login }

// reservedChanges returns the changes that leave only those reserved annotations that a receiver can trust.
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

// StripAnnotations removes the annotations that must not be passed on. s is the result of Scan. It fails if a reserved
// annotation appears twice. It writes to m.
func (m *Message) StripAnnotations(s *amqp.Sections) error {
	if m.format != wire.FormatAMQP {
		return nil
	}
	// Delivery annotations are for the next node only (3.2.2), which is this one.
	edit := amqp.Edit{DropDeliveryAnnotations: true, MessageAnnotations: m.reservedChanges(s)}
	if !s.Has(amqp.SectionDeliveryAnnotations) && len(edit.MessageAnnotations) == 0 {
		// There is nothing to remove, so the message goes out as it came in.
		return nil
	}
	head, err := edit.AppendHead([]byte{}, s)
	if err == nil {
		m.Charge(head)
		m.head = head
	}
	return err
}

// KeepUnchanged replaces Scan for a message that gets no new head. All of it counts as the body. It writes to m.
func (m *Message) KeepUnchanged() { m.bodyAt = 0 }

// Unwrap replaces a wrapper from an edge by the message inside it, and leaves any other message alone. s is the
// result of Scan, and streamed is as in wire.Unwrap. It writes to m.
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
		_, _ = s.ScanHead(m.encoded) // Scan has validated it
	}
	return s
}

// Size returns the length of ForStore.
func (m *Message) Size() int {
	if m.format != wire.FormatAMQP {
		return len(wire.AppendWrapper(nil, m.format, 0)) + len(m.encoded)
	}
	head, tail := m.ForClient()
	return len(head) + len(tail)
}

// Footprint returns the bytes of memory that the result of Share keeps in use.
func (m *Message) Footprint() int { return len(m.head) + cap(m.buffer.Bytes()) }

// Charge charges an encoded head to the buffer's budget until the buffer is freed, unless the head is small. The methods
// that return or cache a head do that themselves, except SplitForStore, Redelivered and WithGap.
func (m *Message) Charge(head []byte) {
	const small = 256
	if cap(head) > small {
		m.buffer.ChargeExtra(int64(cap(head)))
	}
}

// ScanHead scans and fully validates the sections before the bare message, because routers and waypoints must later be
// able to read and edit them. amqp.CheckMessage validates the bare message where it enters the network.
func ScanHead(s *amqp.Sections, payload []byte) error {
	_, err := scanHead(s, payload)
	return err
}

func scanHead(s *amqp.Sections, payload []byte) (amqp.Header, error) {
	complete, err := s.ScanHead(payload)
	if err == nil && !complete {
		err = s.Scan(payload) // there is no body, or the head is truncated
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
		// Iterating over the entries is what validates them.
		entries := s.Map(x)
		for entries.Next() {
		}
		if err := entries.Err(); err != nil {
			return amqp.Header{}, err
		}
	}
	return header, nil
}
