package wire

import (
	"encoding/binary"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// FormatLabeled is the message-format (AMQP 2.8.11) of a copy. A copy is a direct message (one that routers forward to receivers
// without going through the store) on its way to one neighboring router. The payload is a Label, followed by the message as a
// client receives it.
const FormatLabeled = 0x50480100

// NumClasses is the number of priority classes of copies between routers. Order is preserved only within a class.
const NumClasses = int(endpoint.PriorityHigh-endpoint.PriorityLow) + 1

// ClassIndex returns the index of a priority class in arrays such as DirectLinks.
func ClassIndex(class endpoint.Priority) int { return int(class - endpoint.PriorityLow) }

// DirectLinks holds the names of the links for direct messages, from the lowest priority to the highest.
var DirectLinks = [NumClasses]string{LinkDirect + ".low", LinkDirect, LinkDirect + ".high"}

// StateNotSelected settles a copy that matched none of the selectors at the receiving router. The sending router treats the copy
// as if no receiver had existed. Settling without a state means something else: there were receivers, but they have left.
var StateNotSelected = amqp.Rejected{Error: &amqp.Error{Condition: "posthouse:not-selected"}}

// IsNotSelected reports whether state is StateNotSelected.
func IsNotSelected(state amqp.DeliveryState) bool {
	r, is := state.(amqp.Rejected)
	return is && r.Error != nil && r.Error.Condition == StateNotSelected.Error.Condition
}

// NoPath is the Label.Path of a copy that is not multicast between interior routers.
const NoPath = ""

// A Label tells the next router what to do with a copy of a direct message.
//
// Delivery annotations (3.2.2) could carry the same information, but they are part of the message. Each hop would have to
// re-encode the message's head twice, once to add the annotations and once to remove them.
type Label struct {
	// Address is the message's address. It is empty for a flush marker, which a router sends only to learn, from the marker's
	// settlement, that its earlier copies have arrived or are lost.
	Address string
	// Path names the routers that get a multicast copy. It is empty on the link of an edge router, for a temporary address, and
	// for an address that gives each message to one consumer (the distributions balanced and closest).
	Path   string
	User   uint64 // a hash of the publisher's user; 0 without a login
	Format uint32 // the message-format that the publisher used

	// Publisher distinguishes the clients of one user, so that one client's large message does not delay the other clients. The
	// value need not be unique.
	Publisher uint32
	Priority  endpoint.Priority

	ToQueue    bool // the address is a queue, so only wildcard subscribers get the copy
	OnEnqueue  bool // OnEnqueue accepts the copy as soon as it is queued for a subscriber, whatever the subscriber answers.
	Presettled bool // the publisher sent the message settled
	Bundle     bool // Bundle means that several messages follow instead of one (bundle.go).
}

// Offsets in an encoded label. The fixed fields come first, in big-endian order. The address and the path follow, each preceded
// by its length as a uvarint.
const (
	labelFlagsAt     = 0
	labelFormatAt    = 1
	labelUserAt      = 5
	labelPublisherAt = 13
	labelClassAt     = 17
	labelFixedSize   = 18
)

const (
	labelToQueue = 1 << iota
	labelOnEnqueue
	labelPresettled
	labelBundle
)

// Append appends the encoded label to b.
func (l *Label) Append(b []byte) []byte {
	var flags byte
	if l.ToQueue {
		flags |= labelToQueue
	}
	if l.OnEnqueue {
		flags |= labelOnEnqueue
	}
	if l.Presettled {
		flags |= labelPresettled
	}
	if l.Bundle {
		flags |= labelBundle
	}
	b = append(b, flags)
	b = binary.BigEndian.AppendUint32(b, l.Format)
	b = binary.BigEndian.AppendUint64(b, l.User)
	b = binary.BigEndian.AppendUint32(b, l.Publisher)
	b = append(b, byte(ClassIndex(l.Priority)))
	b = append(binary.AppendUvarint(b, uint64(len(l.Address))), l.Address...)
	return append(binary.AppendUvarint(b, uint64(len(l.Path))), l.Path...)
}

// Bounds in bytes, far above what a correct router sends. The bounds are needed because the strings of a decoded label are not
// charged to any memory budget.
const (
	maxLabelAddress = 2 << 10
	maxLabelPath    = 60 << 10
)

var errTruncatedLabel = amqp.Errorf(amqp.ErrCondDecodeError, "the label of a copy between routers is truncated")

// Decode overwrites l with the label at the start of payload, and returns the rest of payload. l does not alias payload. Decode
// allocates only if the address or path differs from the value already in l, so a link should reuse one Label for all its copies.
func (l *Label) Decode(payload []byte) (message []byte, err error) {
	if len(payload) < labelFixedSize {
		return nil, errTruncatedLabel
	}
	flags := payload[labelFlagsAt]
	l.ToQueue = flags&labelToQueue != 0
	l.OnEnqueue = flags&labelOnEnqueue != 0
	l.Presettled = flags&labelPresettled != 0
	l.Bundle = flags&labelBundle != 0
	l.Format = binary.BigEndian.Uint32(payload[labelFormatAt:])
	l.User = binary.BigEndian.Uint64(payload[labelUserAt:])
	l.Publisher = binary.BigEndian.Uint32(payload[labelPublisherAt:])
	l.Priority = endpoint.PriorityLow + endpoint.Priority(min(int(payload[labelClassAt]), NumClasses-1))
	rest, err := decodeLabelString(&l.Address, payload[labelFixedSize:], maxLabelAddress)
	if err != nil {
		return nil, err
	}
	return decodeLabelString(&l.Path, rest, maxLabelPath)
}

func decodeLabelString(s *string, b []byte, limit uint64) (rest []byte, err error) {
	length, n := binary.Uvarint(b)
	if n <= 0 || length > uint64(len(b)-n) {
		return nil, errTruncatedLabel
	}
	if length > limit {
		return nil, amqp.Errorf(amqp.ErrCondDecodeError, "the address or path of a copy has %d bytes; the limit is %d", length, limit)
	}
	end := n + int(length)
	if text := b[n:end]; *s != string(text) {
		*s = string(text)
	}
	return b[end:], nil
}
