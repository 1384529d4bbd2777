package storage

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/posthouse/posthouse/storage/internal/disk"
)

// Pointer identifies a payload: a range of bytes in the Data of an applied log entry. A State stores the Pointer instead of a
// second copy of the bytes. A Pointer is the same on every replica, and stays valid after the entry has left the log, for as long
// as the payload is live. A payload is live while it has a reference, which is a key that stores the Pointer (see
// Batch.SetReference).
//
// The location of the bytes can differ between replicas. A payload normally stays in its segment, the log file that holds the
// entry. It is in the state database instead if it was imported with a Raft snapshot, or if the collector (collect.go) has moved
// it there in order to delete the segment.
type Pointer struct {
	Index    uint64 // index of the entry
	Offset   uint32 // byte offset in Entry.Data
	Length   uint32
	Checksum uint32 // CRC-32C of the payload
}

// NewPointer returns the pointer to payload, which starts at offset in the Data of the entry at index.
func NewPointer(index uint64, offset int, payload []byte) Pointer {
	return Pointer{Index: index, Offset: uint32(offset), Length: uint32(len(payload)), Checksum: checksum(payload)}
}

// maxPointerLen is the maximum size of an encoded Pointer.
const maxPointerLen = binary.MaxVarintLen64 + 2*binary.MaxVarintLen32 + 4

// Append appends the encoding of p to b.
func (p Pointer) Append(b []byte) []byte {
	b = binary.AppendUvarint(b, p.Index)
	b = binary.AppendUvarint(b, uint64(p.Offset))
	b = binary.AppendUvarint(b, uint64(p.Length))
	return binary.BigEndian.AppendUint32(b, p.Checksum)
}

// CutPointer splits a value that Batch.SetReference has stored into the pointer and the caller's value. The returned value shares
// memory with the argument. Any error wraps ErrCorrupt.
func CutPointer(stored []byte) (p Pointer, value []byte, err error) {
	r := reader{b: stored}
	p = Pointer{Index: r.uvarint(), Offset: uint32(r.uvarint()), Length: uint32(r.uvarint()), Checksum: r.uint32()}
	if r.err != nil {
		return Pointer{}, nil, fmt.Errorf("%w: invalid payload pointer", ErrCorrupt)
	}
	return p, r.b, nil
}

func (p Pointer) matches(payload []byte) bool {
	return len(payload) == int(p.Length) && checksum(payload) == p.Checksum
}

// ReadPayloads reads payloads and verifies the checksums. The caller owns the results, and adjacent results may share an
// allocation. Reading is fastest if the pointers ascend.
//
// A result is nil only if the last reference to the payload has been deleted, which can happen at any time after the caller has
// read the pointer. If a payload that still has a reference is damaged or missing, the process terminates.
func (st *State) ReadPayloads(pointers []Pointer) ([][]byte, error) {
	leave, err := st.s.enter()
	if err != nil {
		return nil, err
	}
	defer leave()
	return st.readPayloads(st.s.stateDB, pointers), nil
}

// readPayloads implements ReadPayloads for a view of the state database.
func (st *State) readPayloads(view pebble.Reader, pointers []Pointer) [][]byte {
	r := payloadReader{st: st, view: view}
	defer r.close()
	payloads := make([][]byte, len(pointers))
	for i := 0; i < len(pointers); {
		n, err := r.read(pointers[i:], payloads[i:])
		if err != nil {
			// The first n payloads were read, and the error concerns pointers[i+n].
			payloads[i+n] = st.retryPayload(view, pointers[i+n])
			n++
		}
		i += n
	}
	return payloads
}

// retryPayload reads a payload again after a failed read. Reads do not pin segments, so the collector may have moved or deleted
// the payload, or an import may have replaced the state. If a live payload still cannot be read, the process terminates.
func (st *State) retryPayload(view pebble.Reader, p Pointer) []byte {
	st.mu.Lock() // keeps an import from replacing the state meanwhile
	defer st.mu.Unlock()
	r := payloadReader{st: st, view: view}
	defer r.close()
	var payload [1][]byte
	_, err := r.read([]Pointer{p}, payload[:])
	if _, listed := st.log.segmentOf(p.Index); err != nil && !listed {
		// The read has failed, and the log now lists no segment for the entry, so the collector may have deleted the segment
		// during the read. The collector moves the live payloads first, so another attempt finds a live payload in the state
		// database.
		r.close()
		_, err = r.read([]Pointer{p}, payload[:])
	}
	// A payload without a reference may be gone, and the result is then nil. Only the loss of a live payload is corruption.
	if err == nil || !slices.Contains(st.readWindow(view, p.Index, p.Index).live, p) {
		return payload[0]
	}
	// Report the file that the last attempt read, because a segment and the state database have different remedies.
	c := &CorruptError{Path: st.s.path(disk.StateDir), Remedy: remedyState, Err: err}
	if r.segment.number != 0 {
		c = st.log.segmentError(r.segment, err)
	}
	st.s.fatal("corrupt data", c)
	return nil
}

// payloadReader reads payloads for a single call, and keeps only the most recently used segment open. So no cache of open files
// is needed, and a segment can be deleted at any time.
type payloadReader struct {
	st   *State
	view pebble.Reader

	segment segment // zero while reading from the state database
	file    vfs.File
	// table caches part of the file's table of entry offsets. It is used only for a retired segment, whose entries have all left
	// the log.
	table     []byte
	tableFrom uint64 // the index of the entry whose offset is first in table
}

const (
	// maxReadGap is the largest distance between two payloads that one read covers. Copying that many bytes costs less
	// than another system call.
	maxReadGap = 4 << 10
	// maxReadWaste limits the sum of the gaps in one read, and so the temporary memory that the read needs.
	maxReadWaste = 256 << 10
	// maxRetainedGap is the largest average gap, in bytes, at which the payloads are returned as slices of the read buffer. With
	// larger gaps the payloads are copied out, so that the caller does not keep a mostly unused buffer in memory.
	maxRetainedGap = 160
	// tableReadEntries is how many offsets are read from a segment's offset table at a time.
	tableReadEntries = 256
)

// read reads one or more payloads from the start of pointers, and returns the number of payloads stored in out. An error concerns
// pointers[n].
func (r *payloadReader) read(pointers []Pointer, out [][]byte) (n int, err error) {
	p := pointers[0]
	if p.Length == 0 {
		out[0] = []byte{}
		return 1, nil
	}
	if err = r.open(p.Index); err == nil && r.file != nil {
		n, err = r.readSegment(pointers, out)
	} else if err == nil {
		n, err = r.readMoved(p, out)
	}
	// Missing or invalid data (isDamage) may only mean that the payload was just moved or deleted, so return the error, and the
	// caller retries with retryPayload. An I/O error has no such explanation, and is fatal.
	if err != nil && !isDamage(err) {
		r.st.s.fatal("cannot read log", err)
	}
	return n, err
}

// open opens the segment that holds the payloads of the entry at index. If no segment does, r.file is nil afterwards.
func (r *payloadReader) open(index uint64) (err error) {
	// If the state was imported from a Raft snapshot, the payloads of the entries up to restored.Index are in the state database.
	// A segment may also have entries with those indexes, but they must not be read: this replica never applied them, and they
	// may even be uncommitted.
	restored, _ := r.st.Restored()
	if r.file != nil && index > restored.Index && index >= r.segment.first && index <= r.segment.last {
		return nil // the open segment has the entry
	}
	r.close()
	if g, ok := r.st.log.segmentOf(index); ok && index > restored.Index {
		r.segment = g
		if r.file, err = r.st.s.fs.Open(r.st.log.segmentPath(g.number)); err != nil {
			r.file = nil
		}
	}
	return err
}

func (r *payloadReader) close() {
	if r.file != nil {
		r.st.s.fail("cannot read log", r.file.Close())
	}
	r.segment = segment{}
	r.file = nil
	r.table = nil
}

// readSegment reads the first payload, and the payloads that follow closely in the file, with one system call.
func (r *payloadReader) readSegment(pointers []Pointer, out [][]byte) (n int, err error) {
	start, err := r.position(pointers[0])
	if err != nil {
		return 0, err
	}
	var starts []int64
	var waste int64
	end := start
	for _, p := range pointers {
		if p.Index < pointers[0].Index || p.Index > r.segment.last {
			break // the payload may be in another segment
		}
		at, err := r.position(p)
		gap := at - end
		isNearby := gap >= 0 && gap <= maxReadGap && waste+gap <= maxReadWaste
		// A distant payload, or one that could not be located, is left to the next call. That never happens to the first payload,
		// so every call makes progress.
		if err != nil || !isNearby {
			break
		}
		starts = append(starts, at-start)
		waste += gap
		end = at + int64(p.Length)
	}
	b := make([]byte, end-start)
	if err := readAt(r.file, b, start); err != nil {
		return 0, err
	}
	for i, at := range starts {
		payload := slices.Clip(b[at : at+int64(pointers[i].Length)])
		if !pointers[i].matches(payload) {
			return i, payloadError(pointers[i], errChecksum)
		}
		out[i] = payload
	}
	if waste > maxRetainedGap*int64(len(starts)) {
		// The payloads alias b, so the caller would keep the gaps in memory too.
		pack(out[:len(starts)])
	}
	return len(starts), nil
}

// pack moves payloads into one new allocation that holds nothing else.
func pack(payloads [][]byte) {
	packed := bytes.Join(payloads, nil)
	for i, payload := range payloads {
		payloads[i] = slices.Clip(packed[:len(payload)])
		packed = packed[len(payload):]
	}
}

// position returns the file offset of a payload in the open segment.
func (r *payloadReader) position(p Pointer) (int64, error) {
	g := &r.segment
	within := recordHeaderLen + int64(p.Offset) // from the start of the entry's record
	if !g.retired() {
		return int64(g.offsets[p.Index-g.first]) + within, nil
	}
	// A retired segment has no offsets in memory, so read a batch of offsets from the table in the file.
	haveOffset := p.Index >= r.tableFrom && p.Index < r.tableFrom+uint64(len(r.table)/offsetLen)
	if !haveOffset {
		table := make([]byte, offsetLen*min(g.last+1-p.Index, tableReadEntries))
		if err := readAt(r.file, table, g.table+offsetLen*int64(p.Index-g.first)); err != nil {
			return 0, err
		}
		r.table = table
		r.tableFrom = p.Index
	}
	return int64(binary.BigEndian.Uint32(r.table[offsetLen*(p.Index-r.tableFrom):])) + within, nil
}

// readMoved reads a payload from the state database.
func (r *payloadReader) readMoved(p Pointer, out [][]byte) (n int, err error) {
	err = r.st.s.view(r.view, payloadKey(r.st.group, p.Index, p.Offset), func(payload []byte) error {
		if !p.matches(payload) {
			return errChecksum
		}
		out[0] = slices.Clone(payload)
		return nil
	})
	if err != nil {
		return 0, payloadError(p, err)
	}
	return 1, nil
}

func payloadError(p Pointer, cause error) error {
	return fmt.Errorf("payload at byte %d of entry %d: %w: %w", p.Offset, p.Index, errInvalidRecord, cause)
}
