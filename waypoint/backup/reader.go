package backup

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"hash"
	"hash/crc32"
	"io"

	"github.com/klauspost/compress/zstd"

	"github.com/posthouse/posthouse/storage"
)

// Reader reads and verifies a backup. For any input, a Reader holds at most one chunk in memory, in compressed and uncompressed
// form. A Reader is not safe for concurrent use.
type Reader struct {
	Header Header

	r      io.Reader
	sum    hash.Hash
	offset int64 // bytes read
	start  int64 // offset of the record being read, for error messages
	buf    bytes.Buffer
}

// NewReader reads the header of a backup.
func NewReader(r io.Reader) (*Reader, error) {
	br := &Reader{r: r, sum: sha256.New()}
	b, err := br.read(len(magic) + 4)
	if n := min(len(b), len(magic)); string(b[:n]) != magic[:n] {
		return nil, fmt.Errorf("%w; if it is encrypted or compressed, undo that first", ErrNotBackup)
	} else if err != nil {
		return nil, err
	}
	if v := binary.BigEndian.Uint32(b[len(magic):]); v != Version {
		return nil, fmt.Errorf("%w, or is corrupt: its format is %d, but this version reads format %d", ErrNewer, v, Version)
	}
	if b, err = br.record(kindHeader, maxHeader); err != nil {
		return nil, err
	}
	if err := json.Unmarshal(b, &br.Header); err != nil {
		return nil, br.corrupt("%v", err)
	}
	return br, nil
}

// Chunk is a verified piece of the exported state of one Raft group.
type Chunk struct {
	Group  uint32
	Export storage.Header
	Data   []byte // valid until the callback of ReadAll returns
}

// ReadAll reads the rest of the backup, and passes each chunk to fn. The backup is intact only if ReadAll returns a nil error. An
// error from fn or from the underlying reader is returned unchanged.
func (r *Reader) ReadAll(fn func(Chunk) error) (Summary, error) {
	decompressor, err := zstd.NewReader(nil, zstd.WithDecoderConcurrency(1), zstd.WithDecoderMaxMemory(maxChunk))
	if err != nil {
		return Summary{}, err
	}
	defer decompressor.Close()
	s := Summary{Header: r.Header}
	var c Chunk
	for group := range r.Header.groups() {
		c.Group = group
		if c.Export, err = r.group(c.Group); err != nil {
			return Summary{}, err
		}
		verifier := storage.ChunkVerifier{Header: c.Export}
		for last := false; !last; {
			compressed, err := r.record(kindChunk, maxChunk)
			if err != nil {
				return Summary{}, err
			}
			if c.Data, err = decompressor.DecodeAll(compressed, c.Data[:0]); err == nil {
				last, err = verifier.Verify(c.Data)
			}
			if err != nil {
				return Summary{}, r.corrupt("%v", err)
			}
			s.DataBytes += int64(len(c.Data))
			if err := fn(c); err != nil {
				return Summary{}, err
			}
		}
	}
	if err := r.trailer(); err != nil {
		return Summary{}, err
	}
	s.Bytes, s.SHA256 = r.offset, hex.EncodeToString(r.sum.Sum(nil))
	return s, nil
}

func (r *Reader) group(id uint32) (h storage.Header, err error) {
	b, err := r.record(kindGroup, maxSmallBody)
	if err != nil {
		return h, err
	}
	if len(b) < 4 || binary.BigEndian.Uint32(b) != id {
		return h, r.corrupt("expected group %d", id)
	}
	if h, err = storage.ParseHeader(b[4:]); err != nil && h.Version != 0 {
		return h, fmt.Errorf("%w: %v", ErrNewer, err)
	} else if err != nil {
		return h, r.corrupt("%v", err)
	}
	return h, nil
}

func (r *Reader) trailer() error {
	want := r.sum.Sum(nil)
	got, err := r.record(kindTrailer, maxSmallBody)
	if err != nil {
		return err
	}
	if !bytes.Equal(got, want) {
		return r.corrupt("the SHA-256 of the contents does not match")
	}
	if n, err := io.ReadFull(r.r, make([]byte, 1)); n > 0 {
		return fmt.Errorf("%w: unexpected data after its end at byte %d", ErrCorrupt, r.offset)
	} else if err != io.EOF {
		return err
	}
	return nil
}

// record returns the body of the next record. The body is valid until the next read.
func (r *Reader) record(want recordKind, limit uint32) ([]byte, error) {
	r.start = r.offset
	head, err := r.read(recordHeadLen)
	if err != nil {
		return nil, err
	}
	kind, size, crc := recordKind(head[0]), binary.BigEndian.Uint32(head[1:]), crc32.Checksum(head, castagnoli)
	if size > limit {
		return nil, r.corrupt("invalid length %d", size)
	}
	b, err := r.read(int(size) + 4)
	if err != nil {
		return nil, err
	}
	switch body := b[:size]; {
	case crc32.Update(crc, castagnoli, body) != binary.BigEndian.Uint32(b[size:]):
		return nil, r.corrupt("checksum mismatch")
	case kind == kindAbort:
		return nil, fmt.Errorf("%w: %.1000s", ErrAborted, body)
	case kind != want:
		return nil, r.corrupt("its kind is %q, expected %q", kind, want)
	default:
		return body, nil
	}
}

// read returns the next n bytes, or fewer with an error. The buffer grows only as bytes arrive, so a corrupt length does not by
// itself cause a large allocation.
func (r *Reader) read(n int) ([]byte, error) {
	r.buf.Reset()
	got, err := io.CopyN(&r.buf, r.r, int64(n))
	r.offset += got
	r.sum.Write(r.buf.Bytes())
	if err == io.EOF || errors.Is(err, io.ErrUnexpectedEOF) {
		err = fmt.Errorf("%w: it ends after %d bytes", ErrTruncated, r.offset)
	}
	return r.buf.Bytes(), err
}

func (r *Reader) corrupt(format string, args ...any) error {
	return fmt.Errorf("%w: record at byte %d: %s", ErrCorrupt, r.start, fmt.Sprintf(format, args...))
}
