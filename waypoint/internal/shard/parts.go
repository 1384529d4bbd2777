package shard

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/posthouse/posthouse/storage"
)

// A large message is stored as a payload, which is the start of the message, and a tail, which is the rest:
//  1. The router uploads the tail in chunks, called parts, ahead of the publish. When the first part arrives, the shard assigns a
//     parts ID, under which it stores all part records of the tail.
//  2. The publish transfers the parts ID from the upload to the message, so no bytes move.
//
// For example, a tail of 1 MiB takes at least 32 part records of 32 KiB, and at least four calls to ReadTail, which returns up to
// 256 KiB.
//
// A parts ID normally belongs to one upload or one message, and the parts are deleted with that owner. The exception is a message
// in several feeds, whose tail is reference counted; see selectors.go.

const (
	// maxPartRecordBytes bounds the payload of a part record, which storage verifies, reads and moves as a whole.
	maxPartRecordBytes = 32 << 10
	// maxTailReadBytes bounds the result of ReadTail.
	maxTailReadBytes = 256 << 10
)

// partsRef refers to the part records of an upload or of a message's tail.
type partsRef struct {
	// id is the parts ID, with which the keys of the part records start. It is taken from the shard's counter of sequence
	// numbers, and so is never reused.
	id   uint64
	size uint64 // in bytes
}

// partsEntry is an upload or the tail of a message.
type partsEntry struct {
	number uint64 // the upload's number, or the message's seq
	partsRef
}

// partsList holds the uploads of a stream or the tails of a feed, sorted by number.
type partsList []partsEntry

func (l partsList) find(number uint64) (int, bool) {
	return slices.BinarySearchFunc(l, number, func(x partsEntry, number uint64) int { return cmp.Compare(x.number, number) })
}

// hasAll reports whether the list has an entry for each of numbers.
func (l partsList) hasAll(numbers []uint64) bool {
	for _, number := range numbers {
		if _, ok := l.find(number); !ok {
			return false
		}
	}
	return true
}

// Upload describes the tail of a large message that has not been published yet.
type Upload struct {
	Number uint64
	Bytes  uint64 // stored so far
}

// Uploads returns a stream's uploads in order of number.
func (m *Machine) Uploads(stream uint64) []Upload {
	m.mu.RLock()
	defer m.mu.RUnlock()
	l := m.streams[stream]
	if l == nil {
		return nil
	}
	var list []Upload
	for _, u := range l.uploads {
		list = append(list, Upload{u.number, u.size})
	}
	return list
}

// UploadedBytes returns the stored size of an upload, or 0 if the upload does not exist.
func (m *Machine) UploadedBytes(stream, number uint64) uint64 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	if l := m.streams[stream]; l != nil {
		if i, ok := l.uploads.find(number); ok {
			return l.uploads[i].size
		}
	}
	return 0
}

// UploadUsage returns the number and total size of the uploads of all streams and prepared transactions.
func (m *Machine) UploadUsage() (n int, bytes uint64) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	for _, l := range m.streams {
		for _, u := range l.uploads {
			n++
			bytes += u.size
		}
	}
	for _, p := range m.Transactions.prepared {
		for _, u := range p.Uploads {
			n++
			bytes += u.Bytes
		}
	}
	return n, bytes
}

// ReadTail reads a chunk of a message's tail, starting at offset. The caller owns the chunk, which has at most 256 KiB. last
// reports whether the chunk ends the message. The error is storage.ErrNotFound if the message does not exist or has no tail.
func (m *Machine) ReadTail(feed, seq, offset uint64) (chunk []byte, last bool, err error) {
	parts, ok := m.tailOf(feed, seq)
	if !ok {
		return nil, false, storage.ErrNotFound
	}
	if offset >= parts.size {
		return nil, true, nil
	}
	chunk, err = m.readParts(parts.id, offset)
	return chunk, err == nil && offset+uint64(len(chunk)) == parts.size, err
}

// readParts reads up to maxTailReadBytes of the part records with the given ID, starting at offset.
func (m *Machine) readParts(id, offset uint64) ([]byte, error) {
	it, err := m.config.State.Iter(appendKey(nil, keyPart, id), appendKeyAfter(nil, keyPart, id))
	if err != nil {
		return nil, err
	}
	pointers, skip, err := findParts(it, id, offset)
	if err = cmp.Or(it.Close(), err); err != nil {
		return nil, err
	}
	payloads, err := m.config.State.ReadPayloads(pointers)
	if err != nil {
		return nil, err
	}
	if slices.ContainsFunc(payloads, func(b []byte) bool { return b == nil }) {
		return nil, storage.ErrNotFound // deleted concurrently
	}
	payloads[0] = payloads[0][skip:]
	return slices.Concat(payloads...), nil
}

func (m *Machine) tailOf(feed, seq uint64) (partsRef, bool) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	if t := m.feedsByID[feed]; t != nil {
		if i, ok := t.tails.find(seq); ok {
			return t.tails[i].partsRef, true
		}
	}
	return partsRef{}, false
}

// findParts returns the pointers to the part records that hold a tail's bytes from offset on, up to maxTailReadBytes. The first
// record may begin before offset, and the result skip says by how many bytes. The results are valid only if the caller then
// closes the iterator without an error.
func findParts(it *storage.Iter, id, offset uint64) (pointers []storage.Pointer, skip uint64, err error) {
	end := offset
	// A record's key holds the offset of the record's first byte, so start at the last key at or before offset.
	for ok := it.SeekLT(appendKeyAfter(nil, keyPart, id, offset)); ok; ok = it.Next() {
		_, _, at, _ := parseKey(it.Key())
		p, _, err := storage.CutPointer(it.Value())
		if len(pointers) == 0 {
			skip = offset - at
			end = at
		}
		// Each record must start where the previous record ends, and the first record must contain offset.
		if err != nil || at != end || at+uint64(p.Length) <= offset {
			return nil, 0, fmt.Errorf("%w: parts %d: no record for offset %d", storage.ErrCorrupt, id, max(end, offset))
		}
		if end += uint64(p.Length); end-offset > maxTailReadBytes {
			break
		}
		pointers = append(pointers, p)
	}
	if len(pointers) == 0 {
		return nil, 0, storage.ErrNotFound // deleted concurrently
	}
	return pointers, skip, nil
}

// check verifies that the entries are ordered and non-empty, and that no parts ID has more references than are recorded for it.
//
// Both maps are keyed by parts ID. The map refs is Machine.partRefs, the recorded reference counts, in which a missing ID stands
// for one reference. The map ids is a running count of the actual references: Machine.check passes the same map for every list,
// and each entry of this list adds 1 to it.
func (l partsList) check(ids, refs map[uint64]int, last counters) error {
	for i, x := range l {
		tooManyRefs := ids[x.id] >= max(refs[x.id], 1)
		validID := x.id != 0 && x.id <= last.seq
		outOfOrder := i > 0 && l[i-1].number >= x.number
		if tooManyRefs || !validID || x.size == 0 || outOfOrder {
			return fmt.Errorf("upload or tail %d (parts %d, %d bytes) is empty, out of order or wrongly shared", x.number, x.id, x.size)
		}
		ids[x.id]++
	}
	return nil
}
