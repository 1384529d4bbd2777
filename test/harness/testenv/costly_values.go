package testenv

import (
	"bytes"
	"encoding/binary"
	"slices"
)

// CostlyValues returns encoded AMQP values on which a careless walk costs far more than their size. They are seeds for
// fuzz targets.
func CostlyValues() [][]byte {
	const list, dictionary, array = 0xd0, 0xd1, 0xf0
	null := []byte{0x40}
	compound := func(code byte, count uint32, items ...[]byte) []byte {
		content := slices.Concat(items...)
		b := binary.BigEndian.AppendUint32([]byte{code}, uint32(4+len(content)))
		return append(binary.BigEndian.AppendUint32(b, count), content...)
	}
	nest := func(depth int, v []byte, wrap func([]byte) []byte) []byte {
		for range depth {
			v = wrap(v)
		}
		return v
	}
	asDescriptor := func(v []byte) []byte { return compound(array, 50, []byte{0}, v, null) }
	asKey := func(v []byte) []byte { return compound(dictionary, 4, v, null, null, null) }
	asElement := func(v []byte) []byte { return compound(array, 1, v) }
	wide := compound(list, 10_000, bytes.Repeat([]byte{0x45}, 10_000))
	var entries []byte
	for key := range uint16(10_000) {
		entries = append(binary.BigEndian.AppendUint16(append(entries, 0x60), key), null...)
	}
	return [][]byte{
		nest(10, []byte{0x53, 1}, asDescriptor),
		compound(array, 10_000, []byte{0}, wide, []byte{0x50}, make([]byte, 10_000)), // a large descriptor for many items
		nest(28, []byte{0xa1, 1, '"'}, asKey),                                        // quoting doubles a key at each level
		nest(28, wide, asKey),
		nest(28, wide, asElement),
		nest(1000, null, asElement),
		compound(dictionary, 20_000, entries),
		compound(array, 1<<32-1, null),
		compound(list, 1<<32-1, null),
		compound(list, 1000, bytes.Repeat(compound(array, 1000, null), 1000)),
	}
}

// CostlyMessages returns AMQP messages with each of CostlyValues as the delivery delay, the message-id and the body.
func CostlyMessages() (messages [][]byte) {
	for _, v := range CostlyValues() {
		messages = append(messages,
			described(0x72, 0xd1, 2, append([]byte("\xa3\x14x-opt-delivery-delay"), v...)),
			described(0x73, 0xd0, 1, v),
			described(0x76, 0xd0, 1, v))
	}
	thousandNulls := []byte{0xf0, 0, 0, 0, 5, 0, 0, 0x03, 0xe8, 0x40}
	return append(messages, bytes.Repeat(described(0x76, 0xd0, 1, thousandNulls), 1000))
}

// CostlyBegins returns AMQP begin performatives with each of CostlyValues as a property.
func CostlyBegins() (bodies [][]byte) {
	for _, v := range CostlyValues() {
		properties := described(0, 0xd1, 2, append([]byte("\xa3\x01p"), v...))[3:]
		bodies = append(bodies, described(0x11, 0xd0, 8, append([]byte{0x40, 0x43, 0x43, 0x43, 0x40, 0x40, 0x40}, properties...)))
	}
	return bodies
}

// described encodes a described list32 or map32.
func described(descriptor, code byte, count uint32, items []byte) []byte {
	b := binary.BigEndian.AppendUint32([]byte{0, 0x53, descriptor, code}, uint32(4+len(items)))
	return append(binary.BigEndian.AppendUint32(b, count), items...)
}
