package amqp

import (
	"encoding/binary"
	"fmt"
	"maps"
	"math"
	"slices"
	"time"
)

// AppendValue appends the encoding of v to b. It panics if v, or a value inside it, is not of a type listed in the
// package comment, or if the items of an [Array] differ in type or are [Described].
func AppendValue(b []byte, v any) []byte {
	switch v := v.(type) {
	case nil:
		return AppendNull(b)
	case bool:
		return AppendBool(b, v)
	case uint8:
		return AppendUbyte(b, v)
	case uint16:
		return AppendUshort(b, v)
	case uint32:
		return AppendUint(b, v)
	case uint64:
		return AppendUlong(b, v)
	case int8:
		return append(b, fcByte, byte(v))
	case int16:
		return append(b, fcShort, byte(v>>8), byte(v))
	case int32:
		return AppendInt(b, v)
	case int64:
		return AppendLong(b, v)
	case int:
		return AppendLong(b, int64(v))
	case time.Time:
		return AppendTimestamp(b, v.UnixMilli())
	case []byte:
		return AppendBinary(b, v)
	case string:
		return AppendString(b, v)
	case Symbol:
		return AppendSymbol(b, v)
	case Described:
		if v.Descriptor == nil {
			return AppendValue(b, v.Value)
		}
		return AppendValue(AppendValue(append(b, fcDescribed), v.Descriptor), v.Value)
	case []any:
		b, at := beginCompound(b, fcList8)
		for _, x := range v {
			b = AppendValue(b, x)
		}
		return endCompound(b, at, len(v), fcList32)
	case Map:
		b, at := beginCompound(b, fcMap8)
		for i := range v {
			b = AppendValue(AppendValue(b, v[i].Key), v[i].Value)
		}
		return endCompound(b, at, 2*len(v), fcMap32)
	case map[Symbol]any:
		return appendSymbolMap(b, v)
	case map[string]any:
		b, at := beginCompound(b, fcMap8)
		for _, k := range slices.Sorted(maps.Keys(v)) {
			b = AppendValue(AppendString(b, k), v[k])
		}
		return endCompound(b, at, 2*len(v), fcMap32)
	case Array:
		return appendArray(b, v)
	case []Symbol:
		return appendSymbols(b, v)
	case []string:
		return appendArray(b, arrayOf(v, fcString8))
	}
	// The remaining types have a single fixed-width encoding.
	code := constructorOf(v)
	return appendData(append(b, code), code, v)
}

// appendSymbolMap appends m with sorted keys, so that the encoding is deterministic.
func appendSymbolMap(b []byte, m map[Symbol]any) []byte {
	b, at := beginCompound(b, fcMap8)
	for _, k := range slices.Sorted(maps.Keys(m)) {
		b = AppendValue(AppendSymbol(b, k), m[k])
	}
	return endCompound(b, at, 2*len(m), fcMap32)
}

// appendSymbols appends v as an array even if v has only one element. Section 1.3 allows a single symbol in place of the array,
// but some peers reject that.
func appendSymbols(b []byte, v []Symbol) []byte {
	b, at := beginCompound(b, fcArray8)
	code := byte(fcSymbol8)
	for _, s := range v {
		if len(s) > math.MaxUint8 {
			code = fcSymbol32
		}
	}
	b = append(b, code)
	for _, s := range v {
		s = cleanSymbol(s)
		b = append(appendWidth(b, code, len(s)), s...)
	}
	return endCompound(b, at, len(v), fcArray32)
}

func arrayOf[T any](v []T, empty byte) Array {
	a := Array{Items: make([]any, len(v)), Constructor: []byte{empty}}
	for i := range v {
		a.Items[i] = v[i]
	}
	return a
}

// beginCompound reserves the 8-bit header of a list, map or array, and returns the offset at which the items start.
func beginCompound(b []byte, code8 byte) (_ []byte, at int) {
	b = append(b, code8, 0, 0)
	return b, len(b)
}

// endCompound fills in the header that beginCompound reserved. If the size or the count does not fit in 8 bits, endCompound moves
// the items to make room for the 32-bit header.
func endCompound(b []byte, at, count int, code32 byte) []byte {
	size := len(b) - at
	if size+1 <= math.MaxUint8 && count <= math.MaxUint8 {
		if count == 0 && code32 == fcList32 {
			b[at-3] = fcList0
			return b[:at-2]
		}
		b[at-2] = byte(size + 1)
		b[at-1] = byte(count)
		return b
	}
	const growth = 6 // the 32-bit header takes 9 bytes, the 8-bit header 3
	b = append(b, make([]byte, growth)...)
	copy(b[at+growth:], b[at:at+size])
	b[at-3] = code32
	binary.BigEndian.PutUint32(b[at-2:], uint32(size+4))
	binary.BigEndian.PutUint32(b[at+2:], uint32(count))
	return b
}

func unencodable(v any) string { return fmt.Sprintf("amqp: no AMQP type for %T", v) }
