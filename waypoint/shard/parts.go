package shard

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/posthouse/posthouse/storage"
)

// Large messages. What follows the beginning of a message lies in parts, under an id that the shard gives to an upload with its first part.
// The publish that names the upload gives the id to the message: no byte moves. An id therefore belongs to one upload or to one message at
// any time (to several if selectors select it, see selecting.go), and its parts go with that.

const (
	// maxPartRecordBytes is the most that one record has of an upload. A block of the database has whole records, and each flush or merge has a dozen blocks
	// in memory. Its buffers for blocks as large as a whole part are not used again, either: they are garbage each time.
	maxPartRecordBytes = 32 << 10
	// maxTailReadBytes is what Rest reads at once, unless a single record has more.
	maxTailReadBytes = 256 << 10
)

// partsRef refers to the part records of an upload or of a message's tail.
type partsRef struct {
	id   uint64 // the first number of their keys; a seq, so it is never reused
	size uint64 // in bytes
}

// partsEntry is something that lies in parts.
type partsEntry struct {
	number uint64 // an upload's in its lane, or a message's seq
	partsRef
}

// partsList is what lies in parts of a lane or of a topic, by number.
type partsList []partsEntry

func (l partsList) find(number uint64) (int, bool) {
	return slices.BinarySearchFunc(l, number, func(x partsEntry, number uint64) int { return cmp.Compare(x.number, number) })
}

// Upload is a large message of which not everything has come, or whose publish has not.
type Upload struct {
	Number uint64
	Bytes  uint64 // kept of it, from its beginning
}

// Uploads lists the uploads of a lane, by number; Upload says how much of one is kept, 0 if there is none.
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

// UploadUsage is how many uploads there are in all lanes, and what is kept of them.
func (m *Machine) UploadUsage() (n int, bytes uint64) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	for _, l := range m.streams {
		for _, u := range l.uploads {
			n++
			bytes += u.size
		}
	}
	return n, bytes
}

// ReadTail reads what follows a large message's payload, from offset on: up to 256 KiB, or all that was set apart for several selectors. What it returns is the
// caller's own, and last says that the message ends there. It is storage.ErrNotFound if the message is not there, or not large.
func (m *Machine) ReadTail(topic, seq, offset uint64) (chunk []byte, last bool, err error) {
	parts, ok := m.tailOf(topic, seq)
	if !ok {
		return nil, false, storage.ErrNotFound
	}
	if offset >= parts.size {
		return nil, true, nil
	}
	it, err := m.config.State.Iter(appendKey(nil, keyPart, parts.id), appendKeyAfter(nil, keyPart, parts.id))
	if err != nil {
		return nil, false, err
	}
	chunk, err = readTailChunk(it, parts, offset)
	if failed := it.Close(); failed != nil {
		return nil, false, failed
	}
	return chunk, offset+uint64(len(chunk)) == parts.size, err
}

func (m *Machine) tailOf(topic, seq uint64) (partsRef, bool) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	if t := m.topicsByID[topic]; t != nil {
		if i, ok := t.tails.find(seq); ok {
			return t.tails[i].partsRef, true
		}
	}
	return partsRef{}, false
}

// readTailChunk joins what the records of parts have from offset on, as far as they fit into a piece. What it returns counts only if the iterator has no error.
func readTailChunk(it *storage.Iter, parts partsRef, offset uint64) ([]byte, error) {
	ok := it.SeekLT(appendKeyAfter(nil, keyPart, parts.id, offset))
	if !ok {
		return nil, storage.ErrNotFound // deleted meanwhile
	}
	chunk := make([]byte, 0, min(parts.size-offset, maxTailReadBytes))
	for ; ok; ok = it.Next() {
		payload, err := partFrom(it, offset+uint64(len(chunk)))
		if err != nil {
			return nil, err
		}
		if len(chunk) > 0 && len(chunk)+len(payload) > maxTailReadBytes {
			break
		}
		chunk = append(chunk, payload...)
	}
	return chunk, nil
}

// partFrom is what the record that the iterator is on has from offset on. It is valid until the iterator moves.
func partFrom(it *storage.Iter, offset uint64) ([]byte, error) {
	_, id, at, ok := parseKey(it.Key())
	var record partRecord
	err := record.decode(it.Value())
	payload := record.payload
	if err == nil && (!ok || offset-at >= uint64(len(payload))) {
		err = fmt.Errorf("%w: of the parts %d the one at %d is missing", storage.ErrCorrupt, id, offset)
	}
	if err != nil {
		return nil, err
	}
	return payload[offset-at:], nil
}

// check: numbers rise, something is there, and no id belongs to more than are said to share it.
func (l partsList) check(ids, refs map[uint64]int, last counters) error {
	for i, x := range l {
		if ids[x.id] >= max(refs[x.id], 1) || x.id == 0 || x.id > last.seq || x.size == 0 || i > 0 && l[i-1].number >= x.number {
			return fmt.Errorf("%d lies in parts %d of %d bytes, which are another's, or out of order, or not there", x.number, x.id, x.size)
		}
		ids[x.id]++
	}
	return nil
}
