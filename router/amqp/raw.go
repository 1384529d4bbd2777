package amqp

import (
	"encoding/binary"
	"math"
)

// Raw is one encoded value, usually a slice of a message payload. A nil Raw stands for an absent value and behaves like null. The
// typed accessors do not allocate for a valid value, and return ok == false if the value is malformed or of another type.
type Raw []byte

// IsNull reports whether the value is absent or null.
func (r Raw) IsNull() bool { return len(r) == 0 || r[0] == fcNull }

// Value decodes the value, or returns nil if the value is absent. The result does not alias r.
func (r Raw) Value() (any, error) {
	if len(r) == 0 {
		return nil, nil
	}
	v, _, err := DecodeValue(r)
	return v, err
}

// Text returns the contents of a string or symbol, as a slice of r.
func (r Raw) Text() (b []byte, ok bool) {
	if len(r) == 0 {
		return nil, false // An absent value is common, so return before the reader allocates an error for the empty input.
	}
	d := reader{b: r}
	switch d.code() {
	case fcString8, fcString32:
		b = d.text()
	case fcSymbol8, fcSymbol32:
		b = d.symbolBytes()
	default:
		return nil, false
	}
	return b, d.err == nil
}

// UncheckedText returns the contents and the encoded size of the string or symbol at the start of r. size is 0 if r starts with
// anything else. Unlike Text, UncheckedText does not validate the characters, and so takes constant time.
func (r Raw) UncheckedText() (b []byte, size int) {
	var start, length uint64
	switch {
	case len(r) >= 2 && (r[0] == fcString8 || r[0] == fcSymbol8):
		start = 2
		length = uint64(r[1])
	case len(r) >= 5 && (r[0] == fcString32 || r[0] == fcSymbol32):
		start = 5
		length = uint64(binary.BigEndian.Uint32(r[1:]))
	}
	end := start + length
	if end > uint64(len(r)) {
		return nil, 0
	}
	return r[start:end], int(end)
}

// Is reports whether the value is a string or symbol equal to text.
func (r Raw) Is(text string) bool {
	n := len(text)
	switch {
	case len(r) == 2+n && (r[0] == fcString8 || r[0] == fcSymbol8):
		return int(r[1]) == n && string(r[2:]) == text
	case len(r) == 5+n && (r[0] == fcString32 || r[0] == fcSymbol32):
		return int(binary.BigEndian.Uint32(r[1:])) == n && string(r[5:]) == text
	}
	return false
}

// Binary returns the contents of a binary, as a slice of r.
func (r Raw) Binary() (b []byte, ok bool) {
	d := reader{b: r}
	switch d.code() {
	case fcBinary8, fcBinary32:
		b = d.binary()
		return b, d.err == nil
	}
	return nil, false
}

// Bool returns the value of a boolean.
func (r Raw) Bool() (v, ok bool) {
	d := reader{b: r}
	switch d.code() {
	case fcTrue, fcFalse, fcBool:
		v = d.bool()
		return v, d.err == nil
	}
	return false, false
}

// Uint64 returns the value of a non-negative integer of any type.
func (r Raw) Uint64() (v uint64, ok bool) {
	d := reader{b: r}
	switch d.code() {
	case fcUlong0, fcSmallUlong, fcUlong:
		v = d.ulong()
		return v, d.err == nil
	}
	signed, ok := r.Int64()
	return uint64(signed), ok && signed >= 0
}

// Int64 returns the value of an integer of any type, if it fits in an int64.
func (r Raw) Int64() (v int64, ok bool) {
	d := reader{b: r}
	switch d.code() {
	case fcUbyte:
		v = int64(d.ubyte())
	case fcUshort:
		v = int64(d.ushort())
	case fcUint0, fcSmallUint, fcUint:
		v = int64(d.uint())
	case fcUlong0, fcSmallUlong, fcUlong:
		u := d.ulong()
		return int64(u), d.err == nil && u <= math.MaxInt64
	case fcByte, fcShort, fcSmallInt, fcInt, fcSmallLong, fcLong:
		v = d.signed()
	default:
		return 0, false
	}
	return v, d.err == nil
}

// signed reads a signed integer of any width.
func (r *reader) signed() int64 {
	d := r.fixed(formats[r.b[0]].width)
	switch len(d) {
	case 1:
		return int64(int8(d[0]))
	case 2:
		return int64(int16(binary.BigEndian.Uint16(d)))
	case 4:
		return int64(int32(binary.BigEndian.Uint32(d)))
	case 8:
		return int64(binary.BigEndian.Uint64(d))
	}
	return 0
}

// Float64 returns the value of a float or double.
func (r Raw) Float64() (v float64, ok bool) {
	d := reader{b: r}
	switch d.code() {
	case fcFloat:
		if b := d.fixed(4); b != nil {
			return float64(math.Float32frombits(binary.BigEndian.Uint32(b))), true
		}
	case fcDouble:
		if b := d.fixed(8); b != nil {
			return math.Float64frombits(binary.BigEndian.Uint64(b)), true
		}
	}
	return 0, false
}

// Timestamp returns the value of a timestamp, in milliseconds since the Unix epoch.
func (r Raw) Timestamp() (ms int64, ok bool) {
	d := reader{b: r}
	if d.code() != fcTimestamp {
		return 0, false
	}
	ms = d.timestamp()
	return ms, d.err == nil
}

// IsFloat32 reports whether the value is a float, as opposed to a double or any other type.
func (r Raw) IsFloat32() bool { return len(r) > 0 && r[0] == fcFloat }

// UUID returns the value of a uuid.
func (r Raw) UUID() (u UUID, ok bool) {
	if len(r) <= len(u) || r[0] != fcUUID {
		return u, false
	}
	return UUID(r[1:]), true
}

// Char returns the value of a char, which may not be a valid code point.
func (r Raw) Char() (c Char, ok bool) {
	if len(r) < 5 || r[0] != fcChar {
		return 0, false
	}
	return Char(binary.BigEndian.Uint32(r[1:])), true
}
