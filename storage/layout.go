package storage

import (
	"encoding/binary"
	"errors"
)

// These are the keys of the state database. Each key starts with the 4-byte big-endian group number, so a group's keys are
// contiguous.
//
//	group | stateMeta | name                applied index, SnapshotRecord, Restored
//	group | stateUser | key                 the caller's keys, as passed to a Batch
//	group | stateSummary | index            a summary: which of the caller's keys point into the log entry at index
//	group | stateSummary | index | suffix   a supplement: further such keys, which a later entry has added
//	group | statePayload | index | offset   a payload that was imported (see Import), or moved out of the log's files
//
// The caller is the state machine that uses the Store. The value of a caller's key can point to a payload, which is a range of
// bytes in a log entry, such as a message. Summaries let the Store find the payloads that are still needed; see references.go.
// Only the caller's keys are the same on all replicas.
const (
	stateMeta    = 0x00
	stateUser    = 0x01
	stateSummary = 0x02
	statePayload = 0x03
	stateEnd     = 0x04

	metaApplied  = 'a'
	metaRecord   = 'r'
	metaRestored = 'x'

	layoutVersion = 1

	groupLen      = 4
	prefixLen     = groupLen + 1
	summaryKeyLen = prefixLen + 8
	payloadKeyLen = prefixLen + 8 + 4
)

var errRecord = errors.New("malformed record")

func putPrefix(dst []byte, group uint32, kind byte) {
	binary.BigEndian.PutUint32(dst, group)
	dst[groupLen] = kind
}

func stateKey(group uint32, kind byte, key []byte) []byte {
	b := make([]byte, prefixLen, max(prefixLen+len(key), payloadKeyLen))
	putPrefix(b, group, kind)
	return append(b, key...)
}

func metaKey(group uint32, name byte) []byte { return stateKey(group, stateMeta, []byte{name}) }

func summaryKey(group uint32, index uint64) []byte {
	return binary.BigEndian.AppendUint64(stateKey(group, stateSummary, nil), index)
}

func payloadKey(group uint32, index uint64, offset uint32) []byte {
	return binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint64(stateKey(group, statePayload, nil), index), offset)
}

// parsePayloadKey returns the index and offset of a payload's key.
func parsePayloadKey(key []byte) Pointer {
	return Pointer{Index: binary.BigEndian.Uint64(key[prefixLen:]), Offset: binary.BigEndian.Uint32(key[prefixLen+8:])}
}

// stateSpan returns the bounds of a group's keys.
func stateSpan(group uint32) (lower, upper []byte) {
	return stateKey(group, stateMeta, nil), stateKey(group, stateEnd, nil)
}

// userRange returns the bounds of the caller's keys in [lower, upper). A nil bound is unbounded.
func userRange(group uint32, lower, upper []byte) (start, end []byte) {
	if upper == nil {
		return stateKey(group, stateUser, lower), stateKey(group, stateUser+1, nil)
	}
	return stateKey(group, stateUser, lower), stateKey(group, stateUser, upper)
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

// hardState is a group's current term, vote and generation (how often the replica was reset; see Log.Generation). It must never
// be lost.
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
