package amqp

import (
	"bytes"
	"encoding/binary"
	"math"
)

// DecodeValue decodes the first value in b and returns the remaining bytes. v does not alias b. The package comment lists the
// possible types of v.
func DecodeValue(b []byte) (v any, rest []byte, err error) {
	r := reader{b: b}
	v = r.value(0)
	if r.err != nil {
		return nil, nil, r.err
	}
	return v, r.b, nil
}

// value decodes one value at the given nesting depth.
func (r *reader) value(depth int) any {
	if depth > MaxDepth {
		r.tooDeep()
		return nil
	}
	code := r.code()
	if r.err != nil {
		return nil
	}
	if code == fcDescribed {
		r.b = r.b[1:]
		d := r.descriptorValue(depth + 1)
		v := r.value(depth + 1)
		return Described{Descriptor: d, Value: v}
	}
	r.b = r.b[1:]
	return r.data(code, depth)
}

// descriptorValue decodes a descriptor of any type, although the specification reserves all but ulong and symbol (1.1.3). It
// rejects null, because a nil Described.Descriptor means "not described".
func (r *reader) descriptorValue(depth int) any {
	d := r.value(depth)
	if d == nil {
		r.fail(ErrCondDecodeError, "descriptor is null")
	}
	return d
}

// data decodes a value whose format code has been consumed.
func (r *reader) data(code byte, depth int) any {
	f := formats[code]
	if f.name == "" {
		r.unknownFormat(code)
		return nil
	}
	switch {
	case code < fcBinary8: // fixed width
		if d := r.take(f.width); r.err == nil {
			return r.fixedValue(code, d)
		}
	case code < fcList8: // variable width
		if d := r.sized(f.width); r.err == nil {
			return r.variableValue(code, d)
		}
	default:
		if items, n := r.compound(f.width); r.err == nil {
			return r.compoundValue(code, items, n, depth)
		}
	}
	return nil
}

func (r *reader) fixedValue(code byte, d []byte) any {
	switch code {
	case fcNull:
		return nil
	case fcTrue:
		return true
	case fcFalse:
		return false
	case fcBool:
		return r.boolData(d)
	case fcUbyte:
		return d[0]
	case fcUshort:
		return binary.BigEndian.Uint16(d)
	case fcUint0:
		return uint32(0)
	case fcSmallUint:
		return uint32(d[0])
	case fcUint:
		return binary.BigEndian.Uint32(d)
	case fcUlong0:
		return uint64(0)
	case fcSmallUlong:
		return uint64(d[0])
	case fcUlong:
		return binary.BigEndian.Uint64(d)
	case fcByte:
		return int8(d[0])
	case fcShort:
		return int16(binary.BigEndian.Uint16(d))
	case fcSmallInt:
		return int32(int8(d[0]))
	case fcInt:
		return int32(binary.BigEndian.Uint32(d))
	case fcSmallLong:
		return int64(int8(d[0]))
	case fcLong:
		return int64(binary.BigEndian.Uint64(d))
	case fcFloat:
		return math.Float32frombits(binary.BigEndian.Uint32(d))
	case fcDouble:
		return math.Float64frombits(binary.BigEndian.Uint64(d))
	case fcDecimal32:
		return Decimal32(d)
	case fcDecimal64:
		return Decimal64(d)
	case fcDecimal128:
		return Decimal128(d)
	case fcChar:
		return Char(binary.BigEndian.Uint32(d))
	case fcTimestamp:
		return Timestamp(int64(binary.BigEndian.Uint64(d)))
	case fcUUID:
		return UUID(d)
	}
	return []any{} // fcList0
}

func (r *reader) variableValue(code byte, d []byte) any {
	switch code {
	case fcBinary8, fcBinary32:
		return append([]byte{}, d...)
	case fcString8, fcString32:
		return string(r.checkText(d))
	}
	return Symbol(r.checkSymbol(d))
}

func (r *reader) compoundValue(code byte, items []byte, n uint32, depth int) any {
	sub := reader{b: items, typ: r.typ, field: r.field, zeroWidth: r.zeroWidth, inKey: r.inKey}
	var v any
	switch code {
	case fcList8, fcList32:
		v = sub.listValue(n, depth)
	case fcMap8, fcMap32:
		v = sub.mapValue(n, depth)
	default:
		v = sub.arrayValue(n, depth)
	}
	if sub.err == nil && len(sub.b) > 0 {
		sub.fail(ErrCondDecodeError, "trailing bytes after the last item")
	}
	r.adopt(&sub)
	return v
}

// initialCap returns the capacity to preallocate for count items. The capacity is capped because count comes from the peer.
// Checking count against the input's length is not enough: each of many nested lists could claim an item for every remaining
// byte.
func initialCap(count int) int { return min(count, 32) }

func (r *reader) listValue(n uint32, depth int) []any {
	_, count := r.checkItems(r.b, n)
	items := make([]any, 0, initialCap(count))
	for range count {
		items = append(items, r.value(depth+1))
		if r.err != nil {
			return nil
		}
	}
	return items
}

func (r *reader) mapValue(n uint32, depth int) Map {
	_, count := r.checkItems(r.b, n)
	if count%2 != 0 {
		r.fail(ErrCondDecodeError, "map with an odd number of items")
	}
	m := make(Map, 0, initialCap(count/2))
	inKey := r.inKey
	for range count / 2 {
		r.inKey = true
		k := r.value(depth + 1)
		r.inKey = inKey
		v := r.value(depth + 1)
		if r.err != nil {
			return nil
		}
		m = append(m, MapEntry{Key: k, Value: v})
	}
	// Skip the check for duplicates if this map is itself inside a key. hasDuplicateKey encodes each key, so with maps nested in
	// keys, the same bytes would be encoded again at every level.
	if r.err == nil && !inKey && m.hasDuplicateKey() {
		r.fail(ErrCondDecodeError, "duplicate map key")
	}
	return m
}

// hasDuplicateKey reports whether two keys are equal (1.2.26). It compares canonical encodings, because equal values can arrive
// in different encodings. A hash set avoids quadratic time, because the peer controls the number of entries.
func (m Map) hasDuplicateKey() bool {
	if len(m) < 2 {
		return false
	}
	seen := make(map[string]struct{}, len(m))
	var buf []byte
	for i := range m {
		buf = AppendValue(buf[:0], m[i].Key)
		if _, ok := seen[string(buf)]; ok {
			return true
		}
		seen[string(buf)] = struct{}{}
	}
	return false
}

func (r *reader) arrayValue(n uint32, depth int) Array {
	if n == 0 && len(r.b) == 0 {
		return Array{} // tolerate an empty array that omits its element type, although 1.2 requires it
	}
	whole := r.b
	var descriptors []any
	for r.code() == fcDescribed && r.err == nil {
		if depth++; depth >= MaxDepth {
			r.tooDeep()
			return Array{}
		}
		r.b = r.b[1:]
		descriptors = append(descriptors, r.descriptorValue(depth+1))
	}
	code := r.code()
	if r.err != nil {
		return Array{}
	}
	r.b = r.b[1:]
	if !r.checkElements(code, n) {
		return Array{}
	}
	if n == 0 {
		return Array{Constructor: bytes.Clone(whole[:len(whole)-len(r.b)])}
	}
	return Array{Items: r.elements(code, int(n), depth+1), Descriptors: descriptors}
}

// checkElements reports whether n elements of the given format can fit in the remaining input, and fails if not.
func (r *reader) checkElements(code byte, n uint32) bool {
	f := formats[code]
	if f.name == "" {
		r.unknownFormat(code)
		return false
	}
	if f.width > 0 {
		// For variable-width and compound elements, width is the length of the size prefix, and so a lower bound on an element's
		// length.
		if uint64(n)*uint64(f.width) > uint64(len(r.b)) {
			r.fail(ErrCondDecodeError, "item count exceeds the available bytes")
			return false
		}
		return true
	}
	if uint64(n) > uint64(maxZeroWidth-r.zeroWidth) {
		r.fail(ErrCondDecodeError, "too many zero-width array elements")
		return false
	}
	r.zeroWidth += int(n)
	return true
}

func (r *reader) elements(code byte, n int, depth int) []any {
	if depth > MaxDepth {
		r.tooDeep()
		return nil
	}
	items := make([]any, 0, initialCap(n))
	for range n {
		v := r.data(code, depth)
		if r.err != nil {
			return nil
		}
		items = append(items, v)
	}
	return items
}
