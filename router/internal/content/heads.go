package content

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// ForClient returns the message as a client gets it. head is nil unless the message had to be changed.
func (m *Message) ForClient() (head, tail []byte) { return m.head, m.bare }

// MarkRedelivered changes the header that ForClient returns: the message is no longer first-acquired, and its
// delivery-count is failures more than it was published with. It returns the new head without charging it, or nil if
// nothing has changed. It writes to m.
func (m *Message) MarkRedelivered(failures uint32) []byte {
	if m.format != wire.FormatAMQP {
		return nil
	}
	var s amqp.Sections
	if ScanHead(&s, m.buffer.Bytes()) != nil {
		return nil // unreachable: Scan has validated the message
	}
	header, err := s.Header()
	if err != nil || (!header.FirstAcquirer && failures == 0) {
		return nil
	}
	header.FirstAcquirer = false
	header.DeliveryCount += failures
	edit := amqp.Edit{Header: &header, DropDeliveryAnnotations: true, MessageAnnotations: wire.RemoveReserved(&s)}
	head, err := edit.AppendHead(nil, &s)
	if err != nil {
		return nil
	}
	m.head = head
	m.bare = m.body
	return head
}

// HeadWithAddress returns the bytes that precede Body for a wildcard subscriber: the header and annotations, with the
// address that is the value of to. It returns nil for a message in another format, which cannot be edited. The first call
// writes to m. With a nil to it only returns the result of that call.
func (m *Message) HeadWithAddress(to *amqp.Change) []byte {
	if m.addressedHead != nil || to == nil || m.format != wire.FormatAMQP {
		return m.addressedHead
	}
	var s amqp.Sections
	if ScanHead(&s, m.buffer.Bytes()) != nil {
		return nil // unreachable: Scan has validated the message
	}
	address := amqp.Change{Key: wire.AnnotationAddress, Value: to.Value}
	edit := amqp.Edit{DropDeliveryAnnotations: true, MessageAnnotations: append(wire.RemoveReserved(&s), address)}
	room := make([]byte, 0, len(m.buffer.Bytes())-len(m.body)+len(address.Key)+len(address.Value)+16)
	if head, err := edit.AppendHead(room, &s); err == nil {
		m.Charge(head)
		m.addressedHead = head
	}
	return m.addressedHead
}

// EncodeHead returns the bytes that precede Body on a link to another router, with the given delivery annotations. s is the
// result of Scan, or nil to scan again.
func (m *Message) EncodeHead(s *amqp.Sections, annotations ...amqp.Change) ([]byte, error) {
	if m.format != wire.FormatAMQP {
		size := len(m.body)
		if m.streamed {
			size = 0 // see wire.Unwrap
		}
		return wire.AppendWrapper(nil, m.format, size, annotations...), nil
	}
	if s == nil {
		s = &amqp.Sections{}
		if err := ScanHead(s, m.buffer.Bytes()); err != nil {
			return nil, err
		}
	}
	edit := amqp.Edit{DropDeliveryAnnotations: true, DeliveryAnnotations: annotations}
	if m.head != nil { // StripAnnotations has changed them
		edit.MessageAnnotations = wire.RemoveReserved(s)
	}
	head, err := edit.AppendHead(nil, s)
	m.Charge(head)
	return head, err
}

// SetRemoteHead caches a result of EncodeHead, so that all copies with the same path annotation can share it. path may be
// nil. A nil head empties the cache. It writes to m.
func (m *Message) SetRemoteHead(head []byte, path *amqp.Change) {
	m.remoteHead = head
	m.remotePath = path
}

// HasRemoteHead reports whether a head is cached for path, which is compared by identity.
func (m *Message) HasRemoteHead(path *amqp.Change) bool {
	return m.remoteHead != nil && m.remotePath == path
}

// RemoteHead returns the head that SetRemoteHead has cached.
func (m *Message) RemoteHead() []byte { return m.remoteHead }

// ForStore returns the message in one piece, as the store gets it. It copies only a message that was changed or is wrapped.
func (m *Message) ForStore() []byte {
	switch {
	case m.format != wire.FormatAMQP:
		return append(wire.AppendWrapper(nil, m.format, len(m.bare)), m.bare...)
	case m.head == nil:
		return m.bare
	}
	// The capacity limit keeps append from writing into the array of head, which the copies share.
	return append(m.head[:len(m.head):len(m.head)], m.bare...)
}

// minStoreHead is the minimum size in bytes of the head that SplitForStore returns, unless the message is shorter.
const minStoreHead = 64 << 10

// SplitForStore returns a copy of the start of a large message as the store gets it, with every section before the body,
// and the offset in Buffer at which the rest begins.
func (m *Message) SplitForStore() (head []byte, from int) {
	all := m.buffer.Bytes()
	if m.format != wire.FormatAMQP {
		from = min(minStoreHead, len(all))
		return append(wire.AppendWrapper(nil, m.format, 0), all[:from]...), from // see wire.Unwrap
	}
	var s amqp.Sections
	_, _ = s.ScanHead(all) // Scan has validated it
	for x := range amqp.SectionBody {
		from = max(from, s.Span(x).End)
	}
	const descriptor = 16 // enough of the body to show where it begins
	from = min(max(from+descriptor, minStoreHead), len(all))
	// If StripAnnotations has rewritten the header and annotations, m.head replaces those bytes of the buffer.
	skipped := len(all) - len(m.bare)
	return append(m.head[:len(m.head):len(m.head)], all[skipped:from]...), from
}
