package amqp

import (
	"encoding/binary"
	"math"
	"strings"
	"unicode/utf8"
)

// AppendNull appends an AMQP null to b.
func AppendNull(b []byte) []byte { return append(b, fcNull) }

// AppendBool appends v to b as an AMQP boolean.
func AppendBool(b []byte, v bool) []byte {
	if v {
		return append(b, fcTrue)
	}
	return append(b, fcFalse)
}

// AppendUbyte appends v to b as an AMQP ubyte.
func AppendUbyte(b []byte, v uint8) []byte { return append(b, fcUbyte, v) }

// AppendUshort appends v to b as an AMQP ushort.
func AppendUshort(b []byte, v uint16) []byte { return append(b, fcUshort, byte(v>>8), byte(v)) }

// AppendUint appends v to b as an AMQP uint, in its shortest encoding.
func AppendUint(b []byte, v uint32) []byte {
	switch {
	case v == 0:
		return append(b, fcUint0)
	case v <= math.MaxUint8:
		return append(b, fcSmallUint, byte(v))
	}
	return binary.BigEndian.AppendUint32(append(b, fcUint), v)
}

// AppendUlong appends v to b as an AMQP ulong, in its shortest encoding.
func AppendUlong(b []byte, v uint64) []byte {
	switch {
	case v == 0:
		return append(b, fcUlong0)
	case v <= math.MaxUint8:
		return append(b, fcSmallUlong, byte(v))
	}
	return binary.BigEndian.AppendUint64(append(b, fcUlong), v)
}

// AppendInt appends v to b as an AMQP int, in its shortest encoding.
func AppendInt(b []byte, v int32) []byte {
	if v >= math.MinInt8 && v <= math.MaxInt8 {
		return append(b, fcSmallInt, byte(v))
	}
	return binary.BigEndian.AppendUint32(append(b, fcInt), uint32(v))
}

// AppendLong appends v to b as an AMQP long, in its shortest encoding.
func AppendLong(b []byte, v int64) []byte {
	if v >= math.MinInt8 && v <= math.MaxInt8 {
		return append(b, fcSmallLong, byte(v))
	}
	return binary.BigEndian.AppendUint64(append(b, fcLong), uint64(v))
}

// AppendTimestamp appends ms, in milliseconds since the Unix epoch, to b as an AMQP timestamp.
func AppendTimestamp(b []byte, ms int64) []byte {
	return binary.BigEndian.AppendUint64(append(b, fcTimestamp), uint64(ms))
}

// AppendBinary appends v to b as an AMQP binary. A nil v encodes as an empty binary.
func AppendBinary(b []byte, v []byte) []byte {
	return append(appendSize(b, fcBinary8, fcBinary32, len(v)), v...)
}

// AppendString appends v to b as an AMQP string, replacing invalid UTF-8 with U+FFFD.
func AppendString(b []byte, v string) []byte {
	v = cleanString(v)
	return append(appendSize(b, fcString8, fcString32, len(v)), v...)
}

// AppendSymbol appends v to b as an AMQP symbol, replacing non-ASCII characters with '?'.
func AppendSymbol(b []byte, v Symbol) []byte {
	v = cleanSymbol(v)
	return append(appendSize(b, fcSymbol8, fcSymbol32, len(v)), v...)
}

func appendSize(b []byte, code8, code32 byte, n int) []byte {
	if n <= math.MaxUint8 {
		return append(b, code8, byte(n))
	}
	return binary.BigEndian.AppendUint32(append(b, code32), uint32(n))
}

// cleanString makes v valid UTF-8. Otherwise an error description that quotes invalid bytes from one client could cause a
// decoding error at the client that receives the description.
func cleanString(v string) string {
	if utf8.ValidString(v) {
		return v
	}
	return strings.ToValidUTF8(v, string(utf8.RuneError))
}

// cleanSymbol makes v valid ASCII.
func cleanSymbol(v Symbol) Symbol {
	for i := range len(v) {
		if v[i] >= utf8.RuneSelf {
			return Symbol(strings.Map(func(r rune) rune {
				if r >= utf8.RuneSelf {
					return '?'
				}
				return r
			}, string(v)))
		}
	}
	return v
}
