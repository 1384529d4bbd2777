package amqp

import "encoding/binary"

// Header is the header section of a message (3.2.1).
type Header struct {
	Durable       bool
	Priority      uint8            // DefaultPriority if absent
	TTL           Optional[uint32] // milliseconds
	FirstAcquirer bool
	DeliveryCount uint32
}

// DefaultHeader returns the values that apply to a message without a header section.
func DefaultHeader() Header { return Header{Priority: DefaultPriority} }

// Append appends the encoded section to b.
func (h *Header) Append(b []byte) []byte {
	w := begin(b, CodeHeader)
	w.flag(h.Durable)
	w.ubyteOr(h.Priority, DefaultPriority)
	w.optUint(h.TTL)
	w.flag(h.FirstAcquirer)
	w.uintOr(h.DeliveryCount, 0)
	return w.end()
}

func (h *Header) decode(r *reader) {
	f := r.composite("header", CodeHeader)
	h.Durable = f.flag("durable")
	h.Priority = DefaultPriority
	if f.has("priority") {
		h.Priority = f.ubyte()
	}
	h.TTL = f.optUint("ttl")
	h.FirstAcquirer = f.flag("first-acquirer")
	h.DeliveryCount = f.uintOr("delivery-count", 0)
	f.done(r)
}

// decodeCommon is a fast path for Header.decode, because a router reads the header of every message. It handles the encodings
// that clients usually send. h must be DefaultHeader(). For any other encoding, valid or not, decodeCommon returns false, and the
// caller must use Header.decode, which overwrites every field of h.
func (h *Header) decodeCommon(section []byte) bool {
	const durable, priority, ttl, firstAcquirer, deliveryCount = 0, 1, 2, 3, 4 // positions in the list
	b, count, ok := commonHeaderFields(section)
	if !ok {
		return false
	}
	for field := range count {
		if len(b) == 0 {
			return false
		}
		size := 1
		switch code := b[0]; {
		case code == fcNull, field == deliveryCount && code == fcUint0:
			// The field keeps its default value.
		case field == durable && (code == fcTrue || code == fcFalse):
			h.Durable = code == fcTrue
		case field == priority && code == fcUbyte && len(b) >= 2:
			h.Priority, size = b[1], 2
		case field == ttl && code == fcUint && len(b) >= 5:
			h.TTL, size = Some(binary.BigEndian.Uint32(b[1:])), 5
		case field == firstAcquirer && (code == fcTrue || code == fcFalse):
			h.FirstAcquirer = code == fcTrue
		default:
			return false
		}
		b = b[size:]
	}
	return len(b) == 0
}

// commonHeaderFields returns the encoded fields of a header section, and the field count. ok is false unless the descriptor is a
// smallulong, and a list fills the rest of section.
func commonHeaderFields(section []byte) (encoded []byte, count uint32, ok bool) {
	if len(section) < 4 || section[0] != fcDescribed || section[1] != fcSmallUlong || section[2] != byte(CodeHeader) {
		return nil, 0, false
	}
	switch code, b := section[3], section[4:]; {
	case code == fcList8 && len(b) >= 2:
		return b[2:], uint32(b[1]), int(b[0]) == len(b)-1
	case code == fcList32 && len(b) >= 8:
		return b[8:], binary.BigEndian.Uint32(b[4:]), int64(binary.BigEndian.Uint32(b)) == int64(len(b)-4)
	default:
		return b, 0, code == fcList0
	}
}
