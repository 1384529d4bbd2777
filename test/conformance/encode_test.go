//go:build e2e

package conformance

import "encoding/binary"

// Hand-written encoders (1.2). They let a test choose any encoding of a type, including a malformed one, and are
// independent of the codec under test.

// enc is an encoded value.
type enc = []byte

var (
	null  = enc{0x40}
	yes   = enc{0x41}
	no    = enc{0x42}
	list0 = enc{0x45}
)

func join(parts ...[]byte) []byte {
	var b []byte
	for _, p := range parts {
		b = append(b, p...)
	}
	return b
}

func be16(v uint16) []byte { return binary.BigEndian.AppendUint16(nil, v) }
func be32(v uint32) []byte { return binary.BigEndian.AppendUint32(nil, v) }
func be64(v uint64) []byte { return binary.BigEndian.AppendUint64(nil, v) }

func ubyte(v byte) enc    { return enc{0x50, v} }
func ushort(v uint16) enc { return join(enc{0x60}, be16(v)) }
func uint1(v byte) enc    { return enc{0x52, v} }
func uint4(v uint32) enc  { return join(enc{0x70}, be32(v)) }
func ulong1(v byte) enc   { return enc{0x53, v} }
func ulong8(v uint64) enc { return join(enc{0x80}, be64(v)) }

func variable(short, long byte, wide bool, v string) enc {
	if wide {
		return join(enc{long}, be32(uint32(len(v))), enc(v))
	}
	return join(enc{short, byte(len(v))}, enc(v))
}

func bin8(v string) enc  { return variable(0xa0, 0xb0, false, v) }
func bin32(v string) enc { return variable(0xa0, 0xb0, true, v) }
func str8(v string) enc  { return variable(0xa1, 0xb1, false, v) }
func str32(v string) enc { return variable(0xa1, 0xb1, true, v) }
func sym8(v string) enc  { return variable(0xa3, 0xb3, false, v) }
func sym32(v string) enc { return variable(0xa3, 0xb3, true, v) }

func compound(short, long byte, wide bool, items []enc) enc {
	body := join(items...)
	if wide {
		return join(enc{long}, be32(uint32(len(body)+4)), be32(uint32(len(items))), body)
	}
	return join(enc{short, byte(len(body) + 1), byte(len(items))}, body)
}

func list8(items ...enc) enc  { return compound(0xc0, 0xd0, false, items) }
func list32(items ...enc) enc { return compound(0xc0, 0xd0, true, items) }
func map8(items ...enc) enc   { return compound(0xc1, 0xd1, false, items) }
func map32(items ...enc) enc  { return compound(0xc1, 0xd1, true, items) }

// array8 takes the element constructor and the elements' data. array32 is its 32-bit form.
func array8(constructor enc, items ...[]byte) enc {
	body := join(constructor, join(items...))
	return join(enc{0xe0, byte(len(body) + 1), byte(len(items))}, body)
}

func array32(constructor enc, items ...[]byte) enc {
	body := join(constructor, join(items...))
	return join(enc{0xf0}, be32(uint32(len(body)+4)), be32(uint32(len(items))), body)
}

// described returns value with a descriptor.
func described(descriptor, value enc) enc { return join(enc{0}, descriptor, value) }

// composite returns a described list with a numeric descriptor, in the shortest list encoding.
func composite(code byte, fields ...enc) enc {
	switch body := join(fields...); {
	case len(fields) == 0:
		return described(ulong1(code), list0)
	case len(body) < 255 && len(fields) < 256:
		return described(ulong1(code), list8(fields...))
	}
	return described(ulong1(code), list32(fields...))
}

// rawFrame wraps body in an AMQP frame without validating it.
func rawFrame(channel uint16, body ...[]byte) []byte { return frameOf(0, channel, nil, join(body...)) }

// saslFrame wraps body in a SASL frame.
func saslFrame(body ...[]byte) []byte { return frameOf(1, 0, nil, join(body...)) }

// frameOf builds a frame. The length of the extended header must be a multiple of 4.
func frameOf(typ byte, channel uint16, extended, body []byte) []byte {
	b := be32(uint32(8 + len(extended) + len(body)))
	b = append(b, byte(2+len(extended)/4), typ)
	return join(b, be16(channel), extended, body)
}

// heartbeat returns an empty frame.
func heartbeat(channel uint16) []byte { return rawFrame(channel) }

// header returns a protocol header (2.2).
func header(id, major, minor, revision byte) []byte {
	return []byte{'A', 'M', 'Q', 'P', id, major, minor, revision}
}
