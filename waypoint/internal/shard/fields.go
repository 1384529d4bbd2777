package shard

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
)

var (
	errTruncated = errors.New("unexpected end of data")
	errTrailing  = errors.New("trailing bytes")
	errRange     = errors.New("value out of range")
)

// fieldReader reads hand-encoded fields from a buffer. The first error is sticky, and later reads return zero values.
type fieldReader struct {
	buf []byte // unread
	err error
}

func (f *fieldReader) fail(err error) {
	if f.err == nil {
		f.err = err
	}
	f.buf = nil
}

// require fails with errRange unless ok is true.
func (f *fieldReader) require(ok bool) {
	if !ok {
		f.fail(errRange)
	}
}

// finish returns the first error. Unread bytes are an error.
func (f *fieldReader) finish() error {
	if len(f.buf) != 0 {
		f.fail(errTrailing)
	}
	return f.err
}

func (f *fieldReader) byte() byte {
	if len(f.buf) == 0 {
		f.fail(errTruncated)
		return 0
	}
	c := f.buf[0]
	f.buf = f.buf[1:]
	return c
}

func (f *fieldReader) uvarint() uint64 {
	v, n := binary.Uvarint(f.buf)
	if n <= 0 {
		f.fail(errTruncated)
		return 0
	}
	f.buf = f.buf[n:]
	return v
}

// varint reads a zigzag-encoded integer.
func (f *fieldReader) varint() int64 {
	v := f.uvarint()
	return int64(v>>1) ^ -int64(v&1)
}

func (f *fieldReader) uint32() uint32 {
	v := f.uvarint()
	f.require(v <= math.MaxUint32)
	return uint32(v)
}

// count reads the length of a list whose items take at least minSize bytes each. It fails if the list cannot fit in
// the unread bytes, so the result is safe to allocate by.
func (f *fieldReader) count(minSize int) int {
	v := f.uvarint()
	if v > uint64(len(f.buf)/minSize) {
		f.fail(errTruncated)
		return 0
	}
	return int(v)
}

// bytes reads a length-prefixed byte string. The result aliases the buffer.
func (f *fieldReader) bytes() []byte {
	n := f.count(1)
	b := f.buf[:n:n]
	f.buf = f.buf[n:]
	return b
}

// remainder reads all unread bytes. The result aliases the buffer.
func (f *fieldReader) remainder() []byte {
	b := f.buf
	f.buf = nil
	return b
}

func (f *fieldReader) totals() Totals { return Totals{Messages: f.uvarint(), Bytes: f.uvarint()} }

func (f *fieldReader) digest() (d model.Digest) {
	if len(f.buf) < len(d) {
		f.fail(errTruncated)
		return d
	}
	f.buf = f.buf[copy(d[:], f.buf):]
	return d
}

// expiry reads an Expiry, which must not be zero.
func (f *fieldReader) expiry() Expiry {
	e := Expiry{TTL: f.uint32(), Until: int64(f.uvarint())}
	f.require(e.Until >= 0 && e != Expiry{})
	return e
}

func (f *fieldReader) cause() model.Cause { return f.checkCause(f.uvarint()) }

func (f *fieldReader) checkCause(v uint64) model.Cause {
	cause, err := parseCause(v)
	if err != nil {
		f.fail(err)
	}
	return cause
}

// parseCause converts an encoded cause. An unknown one can only come from a newer version.
func parseCause(v uint64) (model.Cause, error) {
	if v >= model.NumCauses {
		return 0, fmt.Errorf("%w: unknown cause %d", pb.ErrNewer, v)
	}
	return model.Cause(v), nil
}

func appendUvarints(b []byte, values ...uint64) []byte {
	for _, v := range values {
		b = binary.AppendUvarint(b, v)
	}
	return b
}

func appendBytes[T string | []byte](b []byte, s T) []byte {
	return append(binary.AppendUvarint(b, uint64(len(s))), s...)
}

func appendTotals(b []byte, t Totals) []byte {
	return binary.AppendUvarint(binary.AppendUvarint(b, t.Messages), t.Bytes)
}
