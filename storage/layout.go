package storage

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"time"
)

// The keys that package storage writes. Each starts with the 4-byte big-endian group number, so a group's keys are
// contiguous. Each value starts with a version byte.
//
//	log database:    group | logTail             last index, its term, cumulative bytes
//	                 group | logHead             first index, cumulative bytes before it
//	                 group | logEntry | index    entry
//	state database:  group | stateMeta | name    applied index, snapshot record, Restored marker
//	                 group | stateUser | key     the caller's keys
const (
	logTail  = 0x02
	logHead  = 0x03
	logEntry = 0x10

	stateMeta = 0x00
	stateUser = 0x01
	stateEnd  = 0x02

	metaApplied  = 'a'
	metaRecord   = 'r'
	metaRestored = 'x'

	layoutVersion = 1

	groupLen  = 4
	prefixLen = groupLen + 1 // of a state key
)

var errRecord = errors.New("malformed record")

func logKey(group uint32, kind byte) []byte {
	return append(binary.BigEndian.AppendUint32(make([]byte, 0, groupLen+1), group), kind)
}

func entryKey(b []byte, group uint32, index uint64) []byte {
	b = binary.BigEndian.AppendUint32(b[:0], group)
	b = append(b, logEntry)
	return binary.BigEndian.AppendUint64(b, index)
}

// entriesEnd returns the exclusive upper bound of a group's entry keys.
func entriesEnd(group uint32) []byte { return logKey(group, logEntry+1) }

const entryKeyLen = groupLen + 1 + 8

func putPrefix(dst []byte, group uint32, kind byte) {
	binary.BigEndian.PutUint32(dst, group)
	dst[groupLen] = kind
}

func stateKey(group uint32, kind byte, key []byte) []byte {
	b := make([]byte, prefixLen, prefixLen+len(key))
	putPrefix(b, group, kind)
	return append(b, key...)
}

func metaKey(group uint32, name byte) []byte { return stateKey(group, stateMeta, []byte{name}) }

// stateSpan returns the bounds of a group's keys in the state database.
func stateSpan(group uint32) (lower, upper []byte) {
	return stateKey(group, stateMeta, nil), stateKey(group, stateEnd, nil)
}

// storedEntry is an entry with the log's cumulative size up to and including it. The size of any run of entries is then
// a subtraction.
type storedEntry struct {
	Entry
	cum uint64
}

const entryHeaderLen = 1 + 1 + 8 + 8 + 8 + 4

// entrySize returns what an entry contributes to Log.Bytes.
func entrySize(e *Entry) uint64 {
	return uint64(entryKeyLen + entryHeaderLen + len(e.Extensions) + len(e.Data))
}

func putEntry(b []byte, e *Entry, cum uint64) {
	b[0] = layoutVersion
	b[1] = e.Type
	binary.BigEndian.PutUint64(b[2:], e.Term)
	at := int64(math.MinInt64)
	if !e.AppendedAt.IsZero() {
		at = e.AppendedAt.UnixNano()
	}
	binary.BigEndian.PutUint64(b[10:], uint64(at))
	binary.BigEndian.PutUint64(b[18:], cum)
	binary.BigEndian.PutUint32(b[26:], uint32(len(e.Extensions)))
	n := copy(b[entryHeaderLen:], e.Extensions)
	copy(b[entryHeaderLen+n:], e.Data)
}

// parseEntryHeader decodes an entry without its data, and returns the length of its extensions.
func parseEntryHeader(key, b []byte) (e storedEntry, extensions int, err error) {
	if len(key) != entryKeyLen || len(b) < entryHeaderLen {
		return e, 0, errRecord
	}
	if b[0] != layoutVersion {
		return e, 0, fmt.Errorf("entry has version %d: %w", b[0], errRecord)
	}
	e.Index = binary.BigEndian.Uint64(key[groupLen+1:])
	e.Type = b[1]
	e.Term = binary.BigEndian.Uint64(b[2:])
	if at := int64(binary.BigEndian.Uint64(b[10:])); at != math.MinInt64 {
		e.AppendedAt = time.Unix(0, at)
	}
	e.cum = binary.BigEndian.Uint64(b[18:])
	extensions = int(binary.BigEndian.Uint32(b[26:]))
	if extensions < 0 || extensions > len(b)-entryHeaderLen {
		return e, 0, errRecord
	}
	return e, extensions, nil
}

// parseEntry decodes an entry and copies its data.
func parseEntry(key, b []byte) (storedEntry, error) {
	e, n, err := parseEntryHeader(key, b)
	if err != nil {
		return e, err
	}
	data := append([]byte(nil), b[entryHeaderLen:]...)
	if n > 0 {
		e.Extensions = data[:n:n]
	}
	if len(data) > n {
		e.Data = data[n:]
	}
	return e, nil
}

// parseEntryMeta decodes an entry without its data.
func parseEntryMeta(key, b []byte) (storedEntry, error) {
	e, _, err := parseEntryHeader(key, b)
	return e, err
}

// encodeFixed encodes a version byte followed by 64-bit numbers.
func encodeFixed(numbers ...uint64) []byte {
	b := make([]byte, 1, 1+8*len(numbers))
	b[0] = layoutVersion
	for _, n := range numbers {
		b = binary.BigEndian.AppendUint64(b, n)
	}
	return b
}

func parseFixed(b []byte, numbers ...*uint64) error {
	if len(b) != 1+8*len(numbers) || b[0] != layoutVersion {
		return errRecord
	}
	for i, n := range numbers {
		*n = binary.BigEndian.Uint64(b[1+8*i:])
	}
	return nil
}

// hardState is a group's generation, current term and vote, which must never be lost.
type hardState struct {
	generation uint64
	term       uint64
	voteTerm   uint64
	voted      bool
	candidate  string
}

func (h hardState) encode() []byte {
	b := encodeFixed(h.generation, h.term, h.voteTerm)
	if h.voted {
		b = append(b, 1)
	} else {
		b = append(b, 0)
	}
	return append(b, h.candidate...)
}

func parseHardState(b []byte) (h hardState, err error) {
	const n = 1 + 3*8
	if len(b) < n+1 {
		return h, errRecord
	}
	err = parseFixed(b[:n], &h.generation, &h.term, &h.voteTerm)
	h.voted = b[n] == 1
	h.candidate = string(b[n+1:])
	return h, err
}

func (r SnapshotRecord) encode() []byte {
	return append(encodeFixed(r.Index, r.Term, uint64(r.Version)), r.Configuration...)
}

func parseSnapshotRecord(b []byte) (r SnapshotRecord, err error) {
	const n = 1 + 3*8
	if len(b) < n {
		return r, errRecord
	}
	var version uint64
	err = parseFixed(b[:n], &r.Index, &r.Term, &version)
	r.Version = uint32(version)
	r.Configuration = append([]byte(nil), b[n:]...)
	return r, err
}

func (r Restored) encode() []byte { return append(encodeFixed(r.Index), r.ID[:]...) }

func parseRestored(b []byte) (r Restored, err error) {
	if len(b) != 1+8+len(r.ID) {
		return r, errRecord
	}
	err = parseFixed(b[:9], &r.Index)
	copy(r.ID[:], b[9:])
	return r, err
}
