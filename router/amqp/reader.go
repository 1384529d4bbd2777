package amqp

import (
	"encoding/binary"
	"fmt"
)

// reader consumes encoded values from the front of a slice. The error is sticky: after the first failure every method returns
// zero values, so a decoder needs to check err only once, at the end.
type reader struct {
	b          []byte
	err        *DecodeError
	typ, field string // names for error messages
	zeroWidth  int    // array elements seen so far whose encoding takes no bytes
	incomplete bool   // err means only that the input ended early, so more bytes might make it valid
	inKey      bool   // the input is part of a map key
	entered    int    // number of nested lists, maps and arrays that reader.enter has opened
}

// maxZeroWidth limits the total number of array elements in one input whose encoding takes no bytes (null, true, uint0 and so
// on). Without a limit, an array of ten bytes could claim four billion such elements.
const maxZeroWidth = 1024

func (r *reader) fail(condition Symbol, reason string) {
	if r.err == nil {
		r.err = &DecodeError{Condition: condition, Type: r.typ, Field: r.field, Reason: reason}
	}
	r.b = nil
}

func (r *reader) truncated() {
	if r.err == nil {
		r.incomplete = r.entered == 0
	}
	r.fail(ErrCondDecodeError, "truncated")
}

func (r *reader) tooDeep() {
	r.fail(ErrCondDecodeError, fmt.Sprintf("nested deeper than %d", MaxDepth))
}

// wrongType fails because the next value is not of the wanted type. The condition is invalid-field inside a field, and
// decode-error elsewhere.
func (r *reader) wrongType(want string) {
	if r.err != nil {
		return
	}
	if len(r.b) == 0 {
		r.truncated()
		return
	}
	condition := ErrCondDecodeError
	if r.field != "" {
		condition = ErrCondInvalidField
	}
	r.fail(condition, "expected "+want+", found "+typeName(r.b[0]))
}

func (r *reader) invalid(reason string) { r.fail(ErrCondInvalidField, reason) }

// adopt copies the error and the zeroWidth count from sub, which has read a value nested in r's input.
func (r *reader) adopt(sub *reader) {
	r.zeroWidth = sub.zeroWidth
	if sub.err != nil && r.err == nil {
		r.err = sub.err
		r.b = nil
	}
}

// take consumes and returns n bytes.
func (r *reader) take(n int) []byte {
	if len(r.b) < n {
		r.truncated()
		return nil
	}
	v := r.b[:n:n]
	r.b = r.b[n:]
	return v
}

// code peeks at the format code of the next value. On error it returns 0, which equals fcDescribed, so a caller that tests for
// fcDescribed must also check r.err.
func (r *reader) code() byte {
	if len(r.b) == 0 {
		if r.err == nil {
			r.truncated()
		}
		return 0
	}
	return r.b[0]
}

// fixed consumes a format code and n bytes of data, and returns the data.
func (r *reader) fixed(n int) []byte {
	if len(r.b) < 1+n {
		r.truncated()
		return nil
	}
	v := r.b[1 : 1+n]
	r.b = r.b[1+n:]
	return v
}

// variable consumes a format code and a variable-width value, and returns the value's data. width is the length of the size
// prefix, 1 or 4.
func (r *reader) variable(width int) []byte {
	r.b = r.b[1:]
	return r.sized(width)
}

// sized consumes a size prefix of width bytes and the data that follows, and returns the data.
func (r *reader) sized(width int) []byte {
	if len(r.b) < width {
		r.truncated()
		return nil
	}
	size := uint64(r.b[0])
	if width == 4 {
		size = uint64(binary.BigEndian.Uint32(r.b))
	}
	rest := r.b[width:]
	if size > uint64(len(rest)) {
		r.truncated()
		return nil
	}
	r.b = rest[size:]
	return rest[:size:size]
}

// compound consumes a list, map or array whose format code has been consumed. It returns the encoded items, which for an array
// include the constructor, and the item count, which has not been validated.
func (r *reader) compound(width int) (items []byte, count uint32) {
	data := r.sized(width)
	if r.err != nil {
		return nil, 0
	}
	if len(data) < width {
		r.fail(ErrCondDecodeError, "size is too small to hold the count")
		return nil, 0
	}
	if width == 1 {
		return data[1:], uint32(data[0])
	}
	return data[4:], binary.BigEndian.Uint32(data)
}

// list consumes a list, and returns the encoded items and the item count.
func (r *reader) list() (items []byte, count int) {
	switch c := r.code(); c {
	case fcList0:
		r.b = r.b[1:]
	case fcList8, fcList32:
		r.b = r.b[1:]
		return r.checkItems(r.compound(formats[c].width))
	default:
		r.wrongType("list")
	}
	return nil, 0
}

// checkItems checks the item count n against the encoded items, and returns both. It fails if n exceeds the number of bytes,
// because each item takes at least one byte. It also fails if n is 0 although there are bytes.
func (r *reader) checkItems(items []byte, n uint32) ([]byte, int) {
	if uint64(n) > uint64(len(items)) {
		r.fail(ErrCondDecodeError, "item count exceeds the available bytes")
		return nil, 0
	}
	if n == 0 && len(items) > 0 {
		r.fail(ErrCondDecodeError, "trailing bytes after the last item")
		return nil, 0
	}
	return items, int(n)
}

// mapItems consumes a map and returns its encoded keys and values. count is twice the number of entries.
func (r *reader) mapItems() (items []byte, count int) {
	c := r.code()
	if c != fcMap8 && c != fcMap32 {
		r.wrongType("map")
		return nil, 0
	}
	r.b = r.b[1:]
	items, count = r.checkItems(r.compound(formats[c].width))
	if count%2 != 0 {
		r.fail(ErrCondDecodeError, "map with an odd number of items")
		return nil, 0
	}
	return items, count
}

// descriptor consumes the descriptor of a described value and returns its numeric form. It returns codeUnknown unless
// the descriptor is a ulong or a symbol from the specification.
func (r *reader) descriptor() uint64 {
	if b := r.b; len(b) >= 3 && b[0] == fcDescribed && b[1] == fcSmallUlong {
		r.b = b[3:]
		return uint64(b[2])
	}
	if r.code() != fcDescribed || r.err != nil {
		r.wrongType("a described type")
		return codeUnknown
	}
	r.b = r.b[1:]
	switch r.code() {
	case fcSmallUlong, fcUlong, fcUlong0:
		return r.ulong()
	case fcSymbol8, fcSymbol32:
		return codeOf(r.symbolBytes())
	}
	r.skip(1)
	return codeUnknown
}

// skip consumes one value without examining the contents of lists, maps and arrays.
func (r *reader) skip(depth int) {
	for r.code() == fcDescribed && r.err == nil {
		if depth++; depth > MaxDepth {
			r.tooDeep()
			return
		}
		r.b = r.b[1:]
		r.skip(depth)
	}
	if r.err != nil {
		return
	}
	c := r.b[0]
	r.b = r.b[1:]
	switch f := formats[c]; {
	case f.name == "":
		r.unknownFormat(c)
	case c < fcBinary8: // fixed width
		r.take(f.width)
	case c < fcList8: // variable width
		r.sized(f.width)
	default:
		r.compound(f.width)
	}
}

func (r *reader) unknownFormat(code byte) {
	r.fail(ErrCondDecodeError, fmt.Sprintf("unknown format code 0x%02x", code))
}

// raw consumes one value and returns its encoding.
func (r *reader) raw() Raw {
	start := r.b
	r.skip(0)
	if r.err != nil {
		return nil
	}
	n := len(start) - len(r.b)
	return Raw(start[:n:n])
}
