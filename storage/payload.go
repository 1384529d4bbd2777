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

// Pointer identifies a payload: a range of bytes in the Data of an applied log entry. It is the same on every replica,
// and stays valid after the entry has left the log, for as long as a key refers to it (see Batch.SetReference).
//
// Where the bytes are is local to a replica. They stay in their segment, unless the collector has moved them into the
// state database or they arrived there with a snapshot.
type Pointer struct {
	Index    uint64 // of the entry
	Offset   uint32 // in the entry's Data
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

// CutPointer splits a stored value that Batch.SetReference has written into the pointer and the caller's value, which
// aliases stored. The error wraps ErrCorrupt.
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

// ReadPayloads reads payloads and verifies their checksums. The caller owns the results, and neighbors may share an
// allocation. It reads fastest if the pointers ascend.
//
// A result is nil only if the last key that referred to the payload has been deleted, which can happen at any time
// after the caller has read the pointer. A payload that is needed but damaged or missing terminates the process.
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
			// The first n payloads were read, and the error concerns the next one.
			payloads[i+n] = st.retryPayload(view, pointers[i+n])
			n++
		}
		i += n
	}
	return payloads
}

// retryPayload handles a payload that was not where it was expected. Reads pin nothing, so the collector may have moved
// or deleted it, or an import may have replaced the state. Otherwise it is lost.
func (st *State) retryPayload(view pebble.Reader, p Pointer) []byte {
	st.mu.Lock() // excludes an import that is about to finish
	defer st.mu.Unlock()
	r := payloadReader{st: st, view: view}
	defer r.close()
	var payload [1][]byte
	_, err := r.read([]Pointer{p}, payload[:])
	if _, listed := st.log.segmentOf(p.Index); err != nil && !listed {
		// The collector may have deleted the segment during this attempt. It moves the live payloads first, so one more
		// attempt finds them in the state database.
		r.close()
		_, err = r.read([]Pointer{p}, payload[:])
	}
	// A payload without a reference may be gone, and the result is then nil. Only the loss of a live one is corruption.
	if err == nil || !slices.Contains(st.readWindow(view, p.Index, p.Index).live, p) {
		return payload[0]
	}
	// Blame the place that the last attempt read, because the remedies differ.
	c := &CorruptError{Path: st.s.path(disk.StateDir), Remedy: remedyState, Err: err}
	if r.segment.number != 0 {
		c = st.log.segmentError(r.segment, err)
	}
	st.s.fatal("corrupt data", c)
	return nil
}

// payloadReader reads payloads, and keeps the last segment open. That needs no cache of open files, and a segment can
// be deleted at any time.
type payloadReader struct {
	st   *State
	view pebble.Reader

	segment   segment // zero while reading from the state database
	file      vfs.File
	table     []byte // part of a retired segment's offset table
	tableFrom uint64 // the index of the entry that table starts with
}

const (
	// maxReadGap is the largest distance between two payloads that one read covers. Copying that many bytes costs less
	// than another system call.
	maxReadGap = 4 << 10
	// maxReadWaste bounds the sum of the gaps in one read, and so its temporary memory.
	maxReadWaste = 256 << 10
	// maxRetainedGap is the largest average gap that stays in the allocation which the caller retains.
	maxRetainedGap = 160
	// tableReadEntries is how many offsets are read from a table at a time.
	tableReadEntries = 256
)

// read reads at least the first payload, or fails. It returns the number of payloads that it has stored in out.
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
	// Missing or invalid data can result from a race, which the caller resolves. An I/O error cannot.
	if err != nil && !isDamage(err) {
		r.st.s.fatal("cannot read log", err)
	}
	return n, err
}

// open opens the segment that holds the payloads of the entry at index, if there is one.
func (r *payloadReader) open(index uint64) (err error) {
	// The log's entries up to an imported snapshot were never applied here, and may even be uncommitted.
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

// readSegment reads the first payload, and those that follow it closely, with one system call.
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
		// This payload starts the next read, which also reports the error. The first payload always passes.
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

// position returns the position of a payload in the open segment.
func (r *payloadReader) position(p Pointer) (int64, error) {
	g := &r.segment
	within := recordHeaderLen + int64(p.Offset) // from the start of the entry's record
	if !g.retired() {
		return int64(g.offsets[p.Index-g.first]) + within, nil
	}
	// A retired segment has no offsets in memory, so they are read from its table, several at a time.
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
