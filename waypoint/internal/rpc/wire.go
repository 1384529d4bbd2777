package rpc

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
)

// This file has the primitives of the hand-written frames: varints, and byte strings and lists prefixed with a varint
// length.

var (
	errTruncated = errors.New("truncated")
	errBadCount  = errors.New("count exceeds the remaining data")
)

func appendUint(b []byte, v uint64) []byte { return binary.AppendUvarint(b, v) }

func appendBytes[T string | []byte](b []byte, s T) []byte {
	return append(appendUint(b, uint64(len(s))), s...)
}

// flag returns bit if set is true, and 0 otherwise.
func flag(set bool, bit byte) byte {
	if set {
		return bit
	}
	return 0
}

// reader decodes fields from a frame. After the first error every read returns zero.
type reader struct {
	b   []byte
	err error
	// last is the previous string. Consecutive publishes and deliveries often have the same address, so reusing it saves
	// an allocation per message.
	last string
}

func (r *reader) fail(err error) {
	if r.err == nil {
		r.err = err
	}
	r.b = nil
}

func (r *reader) byte() byte {
	if len(r.b) < 1 {
		r.fail(errTruncated)
		return 0
	}
	v := r.b[0]
	r.b = r.b[1:]
	return v
}

func (r *reader) uint() uint64 {
	v, n := binary.Uvarint(r.b)
	if n <= 0 {
		r.fail(errTruncated)
		return 0
	}
	r.b = r.b[n:]
	return v
}

func (r *reader) uint32() uint32 {
	v := r.uint()
	if v > math.MaxUint32 {
		r.fail(fmt.Errorf("%d overflows 32 bits", v))
		return 0
	}
	return uint32(v)
}

// bytes returns a slice of the packet, not a copy.
func (r *reader) bytes() []byte {
	n := r.uint()
	if n > uint64(len(r.b)) {
		r.fail(errTruncated)
		return nil
	}
	if n == 0 {
		return nil
	}
	v := r.b[:n:n]
	r.b = r.b[n:]
	return v
}

// fill copies the next len(dst) bytes into dst.
func (r *reader) fill(dst []byte) {
	if len(r.b) < len(dst) {
		r.fail(errTruncated)
		return
	}
	r.b = r.b[copy(dst, r.b):]
}

func (r *reader) string() string {
	if v := r.bytes(); string(v) != r.last {
		r.last = string(v)
	}
	return r.last
}

// makeList reads a count and allocates that many items. Each item takes at least minSize bytes on the wire, so a forged
// count cannot allocate more than a fixed multiple of the packet's size.
func makeList[T any](r *reader, minSize int) []T {
	n := r.uint()
	if n > uint64(len(r.b)/minSize) {
		r.fail(errBadCount)
		return nil
	}
	if n == 0 {
		return nil
	}
	return make([]T, n)
}
