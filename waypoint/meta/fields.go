package meta

import (
	"encoding/binary"
	"errors"
)

// Fields reads the fields of a record one after the other. The first error sticks: what is read after it is
// zero. It never allocates by a length that the bytes claim.
type Fields struct {
	rest []byte
	err  error
}

var (
	errFieldShort    = errors.New("it ends too early")
	errFieldTrailing = errors.New("bytes are left over")
	errFieldNumber   = errors.New("a number is out of range")
)

// ReadFields begins reading b.
func ReadFields(b []byte) Fields { return Fields{rest: b} }

// Fail sets the error, unless there is one.
func (f *Fields) Fail(err error) {
	if f.err == nil {
		f.err = err
	}
	f.rest = nil
}

// Err is the first error.
func (f *Fields) Err() error { return f.err }

// Len is how many bytes are left.
func (f *Fields) Len() int { return len(f.rest) }

// Done is the first error; bytes that are left over are one.
func (f *Fields) Done() error {
	if f.err == nil && len(f.rest) != 0 {
		f.err = errFieldTrailing
	}
	return f.err
}

// Byte reads one byte.
func (f *Fields) Byte() byte {
	if len(f.rest) == 0 {
		f.Fail(errFieldShort)
		return 0
	}
	c := f.rest[0]
	f.rest = f.rest[1:]
	return c
}

// Uint reads a varint.
func (f *Fields) Uint() uint64 {
	v, n := binary.Uvarint(f.rest)
	if n <= 0 {
		f.Fail(errFieldShort)
		return 0
	}
	f.rest = f.rest[n:]
	return v
}

// Int reads a signed (zigzag) varint.
func (f *Fields) Int() int64 {
	v, n := binary.Varint(f.rest)
	if n <= 0 {
		f.Fail(errFieldShort)
		return 0
	}
	f.rest = f.rest[n:]
	return v
}

// Uint32 reads a varint of at most 32 bits.
func (f *Fields) Uint32() uint32 {
	v := f.Uint()
	if v > 1<<32-1 {
		f.Fail(errFieldNumber)
		return 0
	}
	return uint32(v)
}

// Count reads the number of items that follow, each of which takes at least size bytes: a number that the bytes
// that are left can't hold is an error.
func (f *Fields) Count(size int) int {
	v := f.Uint()
	if v > uint64(len(f.rest)/size) {
		f.Fail(errFieldShort)
		return 0
	}
	return int(v)
}

// Bytes reads a length and as many bytes, which are a part of what is being read.
func (f *Fields) Bytes() []byte {
	n := f.Count(1)
	b := f.rest[:n:n]
	f.rest = f.rest[n:]
	return b
}

// Rest reads all that is left.
func (f *Fields) Rest() []byte {
	b := f.rest
	f.rest = nil
	return b
}

// Text reads a string.
func (f *Fields) Text() string { return string(f.Bytes()) }

// AppendText appends what Text and Bytes read.
func AppendText[T string | []byte](b []byte, s T) []byte {
	b = binary.AppendUvarint(b, uint64(len(s)))
	return append(b, s...)
}
