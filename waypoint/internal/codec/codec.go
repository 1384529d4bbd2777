// Package codec provides the primitives for the hand-written encodings of session frames, shard commands and shard records. The
// primitives are varints, and byte strings and lists that are prefixed with a varint length.
package codec

import (
	"encoding/binary"
	"errors"
	"math"
)

// Errors of a Reader.
var (
	ErrTruncated = errors.New("unexpected end of data")
	ErrBadCount  = errors.New("count exceeds the remaining data")
	ErrRange     = errors.New("value out of range")
	ErrTrailing  = errors.New("trailing bytes")
)

// AppendUints appends each value as a varint.
func AppendUints(b []byte, values ...uint64) []byte {
	for _, v := range values {
		b = binary.AppendUvarint(b, v)
	}
	return b
}

// AppendBytes appends the length of s as a varint, followed by s.
func AppendBytes[T string | []byte](b []byte, s T) []byte {
	return append(binary.AppendUvarint(b, uint64(len(s))), s...)
}

// Reader reads fields from untrusted bytes. The first error is sticky, and later reads return zero values.
type Reader struct {
	Buf []byte // the unread bytes
	Err error
}

// Fail records err, unless there is an earlier error, and discards the unread bytes.
func (r *Reader) Fail(err error) {
	if r.Err == nil {
		r.Err = err
	}
	r.Buf = nil
}

// Require fails with ErrRange unless ok is true.
func (r *Reader) Require(ok bool) {
	if !ok {
		r.Fail(ErrRange)
	}
}

// Finish returns the first error, or ErrTrailing if unread bytes remain.
func (r *Reader) Finish() error {
	if len(r.Buf) != 0 {
		r.Fail(ErrTrailing)
	}
	return r.Err
}

// Byte reads one byte.
func (r *Reader) Byte() byte {
	if len(r.Buf) == 0 {
		r.Fail(ErrTruncated)
		return 0
	}
	c := r.Buf[0]
	r.Buf = r.Buf[1:]
	return c
}

// Uint reads a varint.
func (r *Reader) Uint() uint64 {
	v, n := binary.Uvarint(r.Buf)
	if n <= 0 {
		r.Fail(ErrTruncated)
		return 0
	}
	r.Buf = r.Buf[n:]
	return v
}

// Uint32 reads a varint that must fit into 32 bits.
func (r *Reader) Uint32() uint32 {
	v := r.Uint()
	r.Require(v <= math.MaxUint32)
	return uint32(v)
}

// Int reads a zigzag-encoded varint.
func (r *Reader) Int() int64 {
	v := r.Uint()
	return int64(v>>1) ^ -int64(v&1)
}

// Count reads the length of a list whose items take at least minSize bytes each. It fails with ErrBadCount if the list cannot fit
// into the unread bytes, so that a forged count cannot make the caller allocate more than a fixed multiple of the input.
func (r *Reader) Count(minSize int) int {
	v := r.Uint()
	if v > uint64(len(r.Buf)/minSize) {
		r.Fail(ErrBadCount)
		return 0
	}
	return int(v)
}

// Bytes reads a length-prefixed byte string. The result aliases the input, and is nil for an empty string.
func (r *Reader) Bytes() []byte {
	n := r.Uint()
	if n > uint64(len(r.Buf)) {
		r.Fail(ErrTruncated)
		return nil
	}
	if n == 0 {
		return nil
	}
	b := r.Buf[:n:n]
	r.Buf = r.Buf[n:]
	return b
}

// Digest reads 16 bytes.
func (r *Reader) Digest() (d [16]byte) {
	if len(r.Buf) < len(d) {
		r.Fail(ErrTruncated)
		return d
	}
	r.Buf = r.Buf[copy(d[:], r.Buf):]
	return d
}
