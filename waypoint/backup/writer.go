package backup

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"hash"
	"hash/crc32"
	"io"

	"github.com/klauspost/compress/zstd"

	"github.com/posthouse/posthouse/storage"
)

// Writer writes a backup. For each group in order, call Group and then Chunk for each chunk. End with Finish or Abort. A Writer
// does not buffer, and is not safe for concurrent use.
type Writer struct {
	w          io.Writer
	sum        hash.Hash
	compressor *zstd.Encoder
	buf        []byte
}

// NewWriter writes the beginning of a backup to w.
func NewWriter(w io.Writer, h Header) (*Writer, error) {
	compressor, err := zstd.NewWriter(nil, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithEncoderConcurrency(1),
		zstd.WithWindowSize(1<<20), zstd.WithLowerEncoderMem(true), zstd.WithEncoderCRC(false))
	if err != nil {
		return nil, err
	}
	header, err := json.Marshal(h)
	if err != nil {
		return nil, err
	}
	bw := &Writer{w: w, sum: sha256.New(), compressor: compressor}
	if err := bw.write(binary.BigEndian.AppendUint32([]byte(magic), Version)); err != nil {
		return nil, err
	}
	return bw, bw.record(kindHeader, append(bw.begin(), header...))
}

// Group starts the exported state of a Raft group, whose chunks must follow.
func (w *Writer) Group(id uint32, h storage.Header) error {
	return w.record(kindGroup, h.Append(binary.BigEndian.AppendUint32(w.begin(), id)))
}

// Chunk writes the next chunk of the current group's export.
func (w *Writer) Chunk(chunk []byte) error {
	b := w.compressor.EncodeAll(chunk, w.begin())
	if max(len(chunk), len(b)-recordHeadLen) > maxChunk {
		return fmt.Errorf("a chunk of %d bytes exceeds the limit of %d", len(chunk), maxChunk)
	}
	return w.record(kindChunk, b)
}

// State writes a group record and all chunks of the group's current state, and calls progress with the size of each chunk.
func (w *Writer) State(ctx context.Context, store *storage.Store, id uint32, progress func(bytes int)) error {
	state, err := store.State(id)
	if err != nil {
		return err
	}
	export, err := state.Export(ctx)
	if err != nil {
		return err
	}
	defer export.Close()
	if err := w.Group(id, export.Header()); err != nil {
		return err
	}
	for n := uint64(0); ctx.Err() == nil; n++ {
		chunk, last, err := export.Chunk(n)
		if err != nil {
			return err
		}
		progress(len(chunk))
		if err := w.Chunk(chunk); err != nil || last {
			return err
		}
	}
	return context.Cause(ctx)
}

// Finish writes the trailer, which makes the backup valid.
func (w *Writer) Finish() error { return w.record(kindTrailer, w.sum.Sum(w.begin())) }

// Abort ends an incomplete backup, and records the reason. A Reader returns the reason in an error that wraps ErrAborted.
func (w *Writer) Abort(reason error) error {
	return w.record(kindAbort, fmt.Appendf(w.begin(), "%.1000s", reason.Error()))
}

// begin returns a buffer with room for a record's kind and length, to which the caller appends the record's body.
func (w *Writer) begin() []byte { return append(w.buf[:0], make([]byte, recordHeadLen)...) }

// record fills in the kind, length and CRC of the record in b, and writes the record. b must come from Writer.begin.
func (w *Writer) record(kind recordKind, b []byte) error {
	b[0] = byte(kind)
	binary.BigEndian.PutUint32(b[1:], uint32(len(b)-recordHeadLen))
	w.buf = binary.BigEndian.AppendUint32(b, crc32.Checksum(b, castagnoli))
	return w.write(w.buf)
}

func (w *Writer) write(b []byte) error {
	w.sum.Write(b)
	_, err := w.w.Write(b)
	return err
}
