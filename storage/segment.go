package storage

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"math"
	"slices"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// A segment is a file with consecutive entries of one log (sizes in bytes, numbers big endian):
//
//	segment:  magic 8 | record ... | offset table
//	record:   checksum 4 | index 8 | term 8 | time 8 | type 1 | flags 1 | data length 4 | extensions length 4 |
//	          data | extensions
//	table:    the offset of each record, 4 bytes each
//
// A segment goes through three stages:
//  1. Unsealed. Only the last segment of a log is appended to, and only by the process that created the segment.
//  2. Sealed. The offset table has been added, and the file never changes again.
//  3. Retired. All entries have left the log, and the file remains only for the payloads (the bytes that the State points to). A
//     background task deletes the file; see collect.go.
//
// Entries that a truncation or a crash has cut off stay in the file, but the segment list (a separate file that records the valid
// entries) excludes them. Nothing is ever appended after such entries, so they cannot reappear.
//
// The checksum covers the rest of the record and a checksumSeed, which identifies the data directory, the group and the segment's
// number. So a record in the wrong file fails its checksum, and a record in the wrong position has the wrong index. The offset
// table needs no checksum, because a damaged offset leads to bytes that fail these checks.
const (
	segmentMagic    = "PHSEG001"
	recordHeaderLen = 4 + 8 + 8 + 8 + 1 + 1 + 4 + 4
	offsetLen       = 4

	// recordEndsAppend flags the last record of an Append. After a crash, the records after the last such flag are dropped, which
	// makes an Append atomic.
	recordEndsAppend = 1 << 0
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

func checksum(b []byte) uint32 { return crc32.Checksum(b, castagnoli) }

// segment describes a segment file. Log.mu guards its fields.
type segment struct {
	number      uint64 // never reused within a group
	first, last uint64 // the valid entries; last is first-1 if there are none
	table       int64  // file offset of the offset table; 0 until the segment is sealed
	size        int64  // bytes of the file that are in use

	// offsets has the file offset of each valid record, followed by the end of the last record. The slice is nil once the segment
	// is retired, which means that all entries of the segment have left the log.
	offsets []uint32
}

func (g *segment) sealed() bool  { return g.table != 0 }
func (g *segment) retired() bool { return g.offsets == nil }
func (g *segment) empty() bool   { return g.last < g.first }

// bytesFrom returns the size of the records from index i on. The segment must not be retired.
func (g *segment) bytesFrom(i uint64) int64 {
	i = min(max(i, g.first), g.last+1)
	return int64(g.offsets[len(g.offsets)-1] - g.offsets[i-g.first])
}

// entrySize returns the size of an entry's record.
func entrySize(e *Entry) int { return recordHeaderLen + len(e.Data) + len(e.Extensions) }

// appendRecordHeader appends the part of an entry's record that precedes its data.
func appendRecordHeader(b []byte, p checksumSeed, e *Entry, flags byte) []byte {
	// UnixNano is undefined for the zero time, so the zero time is encoded as MinInt64.
	at := int64(math.MinInt64)
	if !e.AppendedAt.IsZero() {
		at = e.AppendedAt.UnixNano()
	}
	start := len(b)
	b = append(b, 0, 0, 0, 0) // the checksum, filled in below
	b = binary.BigEndian.AppendUint64(b, e.Index)
	b = binary.BigEndian.AppendUint64(b, e.Term)
	b = binary.BigEndian.AppendUint64(b, uint64(at))
	b = append(b, e.Type, flags)
	b = binary.BigEndian.AppendUint32(b, uint32(len(e.Data)))
	b = binary.BigEndian.AppendUint32(b, uint32(len(e.Extensions)))
	sum := crc32.Update(p.checksum(b[start+4:]), castagnoli, e.Data)
	binary.BigEndian.PutUint32(b[start:], crc32.Update(sum, castagnoli, e.Extensions))
	return b
}

// recordLen returns the size of the record that starts with header.
func recordLen(header []byte) int64 {
	lengths := header[recordHeaderLen-8:]
	return recordHeaderLen + int64(binary.BigEndian.Uint32(lengths)) + int64(binary.BigEndian.Uint32(lengths[4:]))
}

// errInvalidRecord indicates a record that is incomplete or fails its checks, as opposed to an I/O error.
var errInvalidRecord = errors.New("invalid record")

// parseRecord verifies and decodes the record of the entry at index. The entry aliases b.
func parseRecord(b []byte, p checksumSeed, index uint64) (e Entry, flags byte, err error) {
	r := reader{b: b}
	if len(b) < recordHeaderLen || recordLen(b) != int64(len(b)) || r.uint32() != p.checksum(b[4:]) {
		return e, 0, fmt.Errorf("entry %d: %w: %w", index, errInvalidRecord, errChecksum)
	}
	e.Index, e.Term = r.uint64(), r.uint64()
	if at := int64(r.uint64()); at != math.MinInt64 {
		e.AppendedAt = time.Unix(0, at)
	}
	e.Type, flags = r.byte(), r.byte()
	data, extensions := int(r.uint32()), int(r.uint32())
	if data > 0 {
		e.Data = slices.Clip(r.take(data))
	}
	if extensions > 0 {
		e.Extensions = r.take(extensions)
	}
	if e.Index != index {
		return e, 0, fmt.Errorf("entry %d: %w: it has index %d", index, errInvalidRecord, e.Index)
	}
	return e, flags, nil
}

func appendOffsets(b []byte, offsets []uint32) []byte {
	for _, offset := range offsets {
		b = binary.BigEndian.AppendUint32(b, offset)
	}
	return b
}

// readAt fills b from f at offset. If the file is too short, the error wraps errInvalidRecord.
func readAt(f io.ReaderAt, b []byte, offset int64) error {
	n, err := f.ReadAt(b, offset)
	if n == len(b) {
		return nil
	}
	return invalidAtEOF(err)
}

func invalidAtEOF(err error) error {
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		return fmt.Errorf("%w: the file is too short", errInvalidRecord)
	}
	return err
}

// isDamage reports whether an error from reading a segment implies that data is lost.
func isDamage(err error) bool { return errors.Is(err, errInvalidRecord) || isNotExist(err) }

// scanSegment verifies the records of the entries first to last in a file of the given size. For each record, visit receives the
// entry, the flags, and the file offset of the record's end. The entry is valid only during the call.
func scanSegment(f io.ReaderAt, p checksumSeed, size int64, first, last uint64, visit func(e *Entry, flags byte, end uint32)) error {
	r := bufio.NewReaderSize(io.NewSectionReader(f, 0, size), int(min(size, 256<<10)))
	b := make([]byte, len(segmentMagic))
	if _, err := io.ReadFull(r, b); err != nil {
		return invalidAtEOF(err)
	}
	if string(b) != segmentMagic {
		return fmt.Errorf("%w: the file is not a segment", errInvalidRecord)
	}
	end := int64(len(segmentMagic))
	for i := first; i <= last; i++ {
		header, err := r.Peek(recordHeaderLen)
		// The record's checksum is not verified yet, so check the lengths against the file's size before allocating a buffer.
		if err != nil || recordLen(header) > size-end {
			// The file is too short if the record extends past its end, or if the whole file is smaller than a header
			// (ErrBufferFull).
			if err == nil || err == bufio.ErrBufferFull {
				err = io.EOF
			}
			return fmt.Errorf("entry %d: %w", i, invalidAtEOF(err))
		}
		n := int(recordLen(header))
		b = slices.Grow(b[:0], n)[:n]
		if _, err := io.ReadFull(r, b); err != nil {
			return fmt.Errorf("entry %d: %w", i, invalidAtEOF(err))
		}
		e, flags, err := parseRecord(b, p, i)
		if err != nil {
			return err
		}
		end += int64(n)
		visit(&e, flags, uint32(end))
	}
	return nil
}

// verify checks all valid records of a segment, and the offset table if the segment is sealed. It returns the records' offsets
// and the last entry's term.
func (g segment) verify(f io.ReaderAt, p checksumSeed) (offsets []uint32, lastTerm uint64, err error) {
	offsets = []uint32{uint32(len(segmentMagic))}
	err = scanSegment(f, p, g.size, g.first, g.last, func(e *Entry, _ byte, end uint32) {
		offsets = append(offsets, end)
		lastTerm = e.Term
	})
	if err != nil || !g.sealed() {
		return offsets, lastTerm, err
	}
	want := appendOffsets(nil, offsets[:len(offsets)-1])
	got := make([]byte, len(want))
	if err = readAt(f, got, g.table); err == nil && !bytes.Equal(got, want) {
		err = fmt.Errorf("%w: the offset table does not match the records", errInvalidRecord)
	}
	return offsets, lastTerm, err
}

// recover finds the end of an unsealed segment, which is the end of the last complete Append, and returns the last entry's term.
// It cannot tell a torn write from damage to synced entries. The caller does that with the watermarks, which record how far the
// log was synced.
func (g *segment) recover(f io.ReaderAt, p checksumSeed, size int64) (lastTerm uint64, err error) {
	offsets := []uint32{uint32(len(segmentMagic))}
	err = scanSegment(f, p, size, g.first, math.MaxUint64, func(e *Entry, flags byte, end uint32) {
		offsets = append(offsets, end)
		if flags&recordEndsAppend != 0 {
			g.last = e.Index
			lastTerm = e.Term
		}
	})
	// Drop the records of an incomplete Append. One offset per valid entry remains, and one for the end.
	g.offsets = offsets[:g.last+2-g.first]
	g.size = int64(g.offsets[len(g.offsets)-1])
	if isDamage(err) {
		// The error is expected, because the scan has no last index, and so always ends at an invalid record or at the end of the
		// file.
		err = nil
	}
	return lastTerm, err
}

// segmentWriter appends to the last segment of a log.
type segmentWriter struct {
	number    uint64 // the segment's number
	file      vfs.File
	seed      checksumSeed
	tail      vfs.File // the file that records the last synced entry; see tailWatermark
	tailSeed  checksumSeed
	size      int64
	allocated int64
	buffer    []byte // reused by writeRecords
}

// maxCopiedData limits how far writeRecords fills its buffer with entries' data. Up to this size, copying an entry's data into
// the buffer is cheaper than writing the data with a separate system call.
const maxCopiedData = 32 << 10

// writeRecords appends the records of one Append.
func (w *segmentWriter) writeRecords(entries []Entry) error {
	b := w.buffer[:0]
	for i := range entries {
		e := &entries[i]
		var flags byte
		if i == len(entries)-1 {
			flags = recordEndsAppend
		}
		b = appendRecordHeader(b, w.seed, e, flags)
		if len(b)+len(e.Data) <= maxCopiedData {
			b = append(b, e.Data...)
		} else {
			// Write the buffered bytes, and then the data without copying it.
			if err := w.write(b, e.Data); err != nil {
				return err
			}
			b = b[:0]
		}
		b = append(b, e.Extensions...)
	}
	w.buffer = b
	return w.write(b)
}

// markSynced records the given entry, which must already be synced, in the tail watermark file.
func (w *segmentWriter) markSynced(last *Entry) error {
	_, err := w.tail.WriteAt(tailWatermark{segment: w.number, index: last.Index, term: last.Term}.encode(w.tailSeed), 0)
	return err
}

// write appends parts to the file, and preallocates an eighth of the file's size at a time. Preallocation keeps the segments of
// different groups from fragmenting each other, and the small step wastes little space if a segment is sealed early.
func (w *segmentWriter) write(parts ...[]byte) error {
	for _, b := range parts {
		if end := w.size + int64(len(b)); end > w.allocated {
			w.allocated = end + end/8
			_ = w.file.Preallocate(w.size, w.allocated-w.size) // best effort; WriteAt handles a full disk
		}
		if _, err := w.file.WriteAt(b, w.size); err != nil { // WriteAt, because vfs allows Write to modify b
			return err
		}
		w.size += int64(len(b))
	}
	return nil
}
