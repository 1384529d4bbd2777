package wire

import (
	"encoding/binary"

	"github.com/posthouse/posthouse/router/amqp"
)

// FormatLabeled is the message-format (2.8.11) of a copy of a direct message between routers. Its payload is a Label, followed by
// the message as a client gets it.
const FormatLabeled = 0x50480100

// A Label tells the next router what to do with a copy of a direct message.
//
// Delivery annotations (3.2.2) could say the same, but they lie inside the message. Each hop would have to encode the message's
// head again, once to add them and once to remove them.
type Label struct {
	Address string // empty for a flush marker
	Path    string // the routers that get a multicast copy; empty for an anycast or temporary address, and for an edge
	User    uint64 // a hash of the publisher's user; 0 without a login
	Format  uint32 // the message-format that the publisher used

	ToQueue    bool // the address is a queue, so only wildcard subscribers get the copy
	OnEnqueue  bool // the copy is accepted when it is enqueued, instead of by its subscribers
	Presettled bool // the publisher sent the message settled
}

// The encoding of a label is its fixed fields, in big-endian order, and then the address and the path, each after its length as a uvarint.
const (
	labelFlagsAt   = 0
	labelFormatAt  = 1
	labelUserAt    = 5
	labelFixedSize = 13
)

const (
	labelToQueue = 1 << iota
	labelOnEnqueue
	labelPresettled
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
	b = append(b, flags)
	b = binary.BigEndian.AppendUint32(b, l.Format)
	b = binary.BigEndian.AppendUint64(b, l.User)
	b = append(binary.AppendUvarint(b, uint64(len(l.Address))), l.Address...)
	return append(binary.AppendUvarint(b, uint64(len(l.Path))), l.Path...)
}

// Bounds in bytes, far above what a working router sends. Nothing is charged for the strings of a decoded label.
const (
	maxLabelAddress = 2 << 10
	maxLabelPath    = 60 << 10
)

var errTruncatedLabel = amqp.Errorf(amqp.ErrCondDecodeError, "the label of a copy between routers is truncated")

// Decode replaces l by the label at the start of payload, and returns the rest. l does not alias payload. Decode allocates only for
// a string that differs from the one in l, so a link should keep one Label for all its copies.
func (l *Label) Decode(payload []byte) (message []byte, err error) {
	if len(payload) < labelFixedSize {
		return nil, errTruncatedLabel
	}
	flags := payload[labelFlagsAt]
	l.ToQueue = flags&labelToQueue != 0
	l.OnEnqueue = flags&labelOnEnqueue != 0
	l.Presettled = flags&labelPresettled != 0
	l.Format = binary.BigEndian.Uint32(payload[labelFormatAt:])
	l.User = binary.BigEndian.Uint64(payload[labelUserAt:])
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
