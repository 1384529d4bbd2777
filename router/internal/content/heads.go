package content

import (
	"math"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// MaxHeadSize bounds the head (the header and annotations) of a message that a client publishes, in bytes. The bound is needed
// because the head is re-encoded for each delivery of a stored message, and copied for each neighboring router.
const MaxHeadSize = 64 << 10

// CheckHeadSize returns an error if the head of a scanned message exceeds MaxHeadSize.
func CheckHeadSize(s *amqp.Sections) *amqp.Error {
	size := max(s.Span(amqp.SectionHeader).End, s.Span(amqp.SectionDeliveryAnnotations).End, s.Span(amqp.SectionMessageAnnotations).End)
	if size <= MaxHeadSize {
		return nil
	}
	err := amqp.Errorf(amqp.ErrCondMessageSizeExceeded,
		"the message's header and annotations have %d bytes, and the limit is %d; move large values to the body", size, MaxHeadSize)
	err.Info = map[amqp.Symbol]any{"reason": "size"}
	return err
}

// ForClient returns the message as a client gets it: head followed by tail. If the message needed no change, head is nil and tail
// is the whole message.
func (m *Message) ForClient() (head, tail []byte) {
	if m.head == nil {
		return nil, m.encoded
	}
	return m.head, m.body()
}

// Redelivered returns the message marked as a redelivery (G4): it clears first-acquirer, and adds failures to the delivery-count.
// first is the head that ForClient or ForWildcard returned, and is not modified. The new head is nil if nothing changes, and is
// not charged to the memory budget.
func (m *Message) Redelivered(first []byte, failures uint32) (head, tail []byte) {
	var s amqp.Sections
	if !m.scanSentHead(&s, first) {
		return nil, nil
	}
	header, err := s.Header()
	if err != nil || (!header.FirstAcquirer && failures == 0) {
		return nil, nil
	}
	header.FirstAcquirer = false
	header.DeliveryCount += min(failures, math.MaxUint32-header.DeliveryCount)
	edit := amqp.Edit{Header: &header}
	if head, err = edit.AppendHead(nil, &s); err != nil {
		return nil, nil
	}
	return head, m.body()
}

// WithGap returns the message with a gap annotation, which tells the client that messages were dropped before this delivery.
// first is the head that ForClient, ForWildcard or Redelivered returned, and is not modified. The new head is nil if the message
// cannot be edited, and is not charged to the memory budget.
func (m *Message) WithGap(first []byte, gap amqp.Map) (head, tail []byte) {
	var s amqp.Sections
	if !m.scanSentHead(&s, first) {
		return nil, nil
	}
	edit := amqp.Edit{MessageAnnotations: []amqp.Change{amqp.Set(annotationGap, gap)}}
	head, err := edit.AppendHead(nil, &s)
	if err != nil {
		return nil, nil
	}
	return head, m.body()
}

// scanSentHead scans head into s. If head is nil, it scans the head as published. It returns false for a message that is not in
// the standard AMQP format.
func (m *Message) scanSentHead(s *amqp.Sections, head []byte) bool {
	if head == nil {
		head = m.encoded[:m.bodyAt]
	}
	return m.format == wire.FormatAMQP && (len(head) == 0 || s.Scan(head) == nil)
}

// AddAddress prepares the message for subscribers to a wildcard pattern, who need to know the address of each message. It encodes
// a head with an annotation that names address, caches that head for ForWildcard, and returns the head's size in bytes. Only the
// first call writes to m.
func (m *Message) AddAddress(address string) (size int) {
	if m.addressedHead != nil || m.format != wire.FormatAMQP {
		return len(m.addressedHead)
	}
	var s amqp.Sections
	if ScanHead(&s, m.encoded) != nil {
		return 0 // unreachable: Scan has validated the message
	}
	annotation := amqp.Change{Key: wire.AnnotationAddress, Value: amqp.AppendString(make([]byte, 0, 128), address)}
	edit := amqp.Edit{DropDeliveryAnnotations: true, MessageAnnotations: append(m.reservedChanges(&s), annotation)}
	room := make([]byte, 0, m.bodyAt+len(annotation.Key)+len(annotation.Value)+16)
	if head, err := edit.AppendHead(room, &s); err == nil {
		m.Charge(head)
		m.addressedHead = head
	}
	return len(m.addressedHead)
}

// ForWildcard is like ForClient, but includes the address annotation from AddAddress. A message in another format cannot be
// edited, so it has no address annotation.
func (m *Message) ForWildcard() (head, tail []byte) {
	if m.addressedHead == nil {
		return m.ForClient()
	}
	return m.addressedHead, m.body()
}

// ForStore returns the message for the store, in one piece. The bytes are copied only if the head was changed, or if the message
// has a nonstandard format and must be wrapped in a standard message.
func (m *Message) ForStore() []byte {
	switch {
	case m.format != wire.FormatAMQP:
		return append(wire.AppendWrapper(nil, m.format, len(m.encoded)), m.encoded...)
	case m.head == nil:
		return m.encoded
	}
	// The capacity limit keeps append from writing into the array of m.head, which all copies of the message share.
	return append(m.head[:len(m.head):len(m.head)], m.body()...)
}

// minStoreHead is the minimum size in bytes of the head that SplitForStore returns, unless the message is shorter.
const minStoreHead = 64 << 10

// SplitForStore splits a large message for the store. It returns a copy of the message's start, and the offset in Buffer at which
// the rest begins. The copy includes every section before the body.
func (m *Message) SplitForStore() (head []byte, from int) {
	all := m.buffer.Bytes()
	if m.format != wire.FormatAMQP {
		start := len(all) - len(m.encoded) // A message from an edge arrives in a wrapper already, so skip those bytes.
		from = min(start+minStoreHead, len(all))
		// The size 0 means that the wrapped bytes extend to the end of the message; see wire.Unwrap.
		return append(wire.AppendWrapper(nil, m.format, 0), all[start:from]...), from
	}
	var s amqp.Sections
	_, _ = s.ScanHead(all) // Scan has validated the head
	for x := range amqp.SectionBody {
		from = max(from, s.Span(x).End)
	}
	const descriptor = 16 // enough bytes to show where the body begins
	from = min(max(from+descriptor, minStoreHead), len(all))
	// If StripAnnotations has rewritten the header and annotations, m.head replaces those bytes of the buffer.
	_, tail := m.ForClient()
	skipped := len(all) - len(tail)
	return append(m.head[:len(m.head):len(m.head)], all[skipped:from]...), from
}

// BundledMessageWithGap is WithGap for one message of a bundle (several small messages in one buffer).
func BundledMessageWithGap(message []byte, gap amqp.Map) (head, tail []byte) {
	m := Message{encoded: message}
	if m.Scan(new(amqp.Sections)) != nil {
		return nil, nil
	}
	return m.WithGap(nil, gap)
}
