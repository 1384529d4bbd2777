package raftstore

import (
	"encoding/binary"
	"errors"
	"fmt"

	hraft "github.com/hashicorp/raft"
)

// ErrConfiguration is wrapped by every error of DecodeConfiguration.
var ErrConfiguration = errors.New("invalid Raft configuration")

// DecodeConfiguration wraps hashicorp/raft's decoder, which panics on malformed input and allocates whatever length a
// MessagePack extension declares.
func DecodeConfiguration(b []byte) (c hraft.Configuration, err error) {
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("%w: %v", ErrConfiguration, p)
		}
	}()
	if !validMsgpack(b) {
		return c, fmt.Errorf("%w: %d bytes are not a single well-formed MessagePack value", ErrConfiguration, len(b))
	}
	return hraft.DecodeConfiguration(b), nil
}

// validMsgpack reports whether b is exactly one MessagePack value without extensions.
func validMsgpack(b []byte) bool {
	for left := uint64(1); left > 0; left-- { // values still to read
		if len(b) == 0 {
			return false
		}
		kind := b[0]
		b = b[1:]
		var size, values uint64 // the value's length in bytes, and the number of nested values
		ok := true
		switch {
		case kind <= 0x7f, kind >= 0xe0, kind == 0xc0, kind == 0xc2, kind == 0xc3: // fixint, nil, false, true
		case kind <= 0x8f: // fixmap
			values = 2 * uint64(kind&0x0f)
		case kind <= 0x9f: // fixarray
			values = uint64(kind & 0x0f)
		case kind <= 0xbf: // fixstr
			size = uint64(kind & 0x1f)
		case kind >= 0xc4 && kind <= 0xc6: // bin
			size, b, ok = readLength(b, 1<<(kind-0xc4))
		case kind == 0xca, kind == 0xcb: // float
			size = 4 << (kind - 0xca)
		case kind >= 0xcc && kind <= 0xcf: // uint
			size = 1 << (kind - 0xcc)
		case kind >= 0xd0 && kind <= 0xd3: // int
			size = 1 << (kind - 0xd0)
		case kind >= 0xd9 && kind <= 0xdb: // str
			size, b, ok = readLength(b, 1<<(kind-0xd9))
		case kind == 0xdc, kind == 0xdd: // array
			values, b, ok = readLength(b, 2<<(kind-0xdc))
		case kind == 0xde, kind == 0xdf: // map
			values, b, ok = readLength(b, 2<<(kind-0xde))
			values *= 2
		default: // an extension, or the unused 0xc1
			return false
		}
		if !ok || size > uint64(len(b)) {
			return false
		}
		b = b[size:]
		if left += values; left-1 > uint64(len(b)) { // each value takes at least one byte
			return false
		}
	}
	return len(b) == 0
}

// readLength reads a big-endian length of n bytes (1, 2 or 4) from the start of b.
func readLength(b []byte, n int) (size uint64, rest []byte, ok bool) {
	if len(b) < n {
		return 0, nil, false
	}
	var full [8]byte
	copy(full[8-n:], b[:n])
	return binary.BigEndian.Uint64(full[:]), b[n:], true
}
