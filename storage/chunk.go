package storage

import (
	"encoding/binary"
	"fmt"

	"github.com/cespare/xxhash/v2"
)

// An export (a copy of one group's state; see Export) is a sequence of checksummed chunks with this layout (sizes in bytes):
//
//	version 1 | export ID 16 | number 8 | flags 1 | chain 8 | count 4
//	count times: key length, key, value length, value (lengths are uvarints)
//	last chunk only: total keys 8, total bytes 8
//	checksum 8
//
// chain is a hash of the checksums of all earlier chunks, so a chunk is valid only after the chunks that preceded it in the
// export. Keys are in ascending order and omit the group's number; see layout.go.
const (
	chunkHeaderLen = 1 + 16 + 8 + 1 + 8 + 4
	chunkBytes     = 1 << 20 // target size of a chunk
	chunkLast      = 1 << 0
)

// Header describes an Export, and is all that an Import needs before the first chunk. A Header contains no secrets and does not
// refer to the sender's files.
type Header struct {
	Version uint32
	ID      [16]byte // random, so that chunks of different exports are never mixed
	Index   uint64   // applied index of the exported state
}

const headerLen = 4 + 16 + 8

// Append appends the encoding of h to b.
func (h Header) Append(b []byte) []byte {
	p := binary.BigEndian.AppendUint32(make([]byte, 0, headerLen+8), h.Version)
	p = append(p, h.ID[:]...)
	p = binary.BigEndian.AppendUint64(p, h.Index)
	return append(b, noSeed.seal(p)...)
}

// ParseHeader decodes a Header. It returns ErrChunk for damaged bytes or an unknown version.
func ParseHeader(b []byte) (h Header, err error) {
	p, err := noSeed.unseal(b)
	if err != nil || len(p) != headerLen {
		return h, fmt.Errorf("%w: damaged header", ErrChunk)
	}
	r := reader{b: p}
	h.Version = r.uint32()
	copy(h.ID[:], r.take(len(h.ID)))
	h.Index = r.uint64()
	return h, h.validate()
}

func (h Header) validate() error {
	if h.Version != layoutVersion {
		return fmt.Errorf("%w: export has version %d, want %d", ErrChunk, h.Version, layoutVersion)
	}
	return nil
}

// exportPosition is the position in an export at which a chunk starts.
type exportPosition struct {
	number uint64
	chain  uint64
	keys   uint64 // number of keys in earlier chunks
	bytes  uint64 // size of the keys and values in earlier chunks
	key    []byte // When exporting, key is the chunk's first key. When importing, key is the last key of the previous chunk.
}

// after returns the position that follows a chunk with the given checksum and totals.
func (p exportPosition) after(sum, keys, bytes uint64, key []byte) exportPosition {
	var b [16]byte
	binary.BigEndian.PutUint64(b[:], p.chain)
	binary.BigEndian.PutUint64(b[8:], sum)
	return exportPosition{
		number: p.number + 1, chain: xxhash.Sum64(b[:]),
		keys: p.keys + keys, bytes: p.bytes + bytes, key: key,
	}
}

// chunkWriter builds one chunk.
type chunkWriter struct {
	b     []byte
	count uint32
	bytes uint64
}

func newChunk(h Header, p exportPosition) *chunkWriter {
	b := make([]byte, 0, chunkBytes+chunkBytes/8)
	b = append(b, layoutVersion)
	b = append(b, h.ID[:]...)
	b = binary.BigEndian.AppendUint64(b, p.number)
	b = append(b, 0)
	b = binary.BigEndian.AppendUint64(b, p.chain)
	b = binary.BigEndian.AppendUint32(b, 0)
	return &chunkWriter{b: b}
}

func (c *chunkWriter) add(key, value []byte) {
	c.b = binary.AppendUvarint(c.b, uint64(len(key)))
	c.b = append(c.b, key...)
	c.b = binary.AppendUvarint(c.b, uint64(len(value)))
	c.b = append(c.b, value...)
	c.count++
	c.bytes += uint64(len(key) + len(value))
}

// finish completes the chunk that starts at p, and returns the encoded chunk and its checksum.
func (c *chunkWriter) finish(p exportPosition, last bool) (chunk []byte, sum uint64) {
	binary.BigEndian.PutUint32(c.b[chunkHeaderLen-4:], c.count)
	if last {
		c.b[1+16+8] = chunkLast // the flags
		c.b = binary.BigEndian.AppendUint64(c.b, p.keys+uint64(c.count))
		c.b = binary.BigEndian.AppendUint64(c.b, p.bytes+c.bytes)
	}
	c.b = noSeed.seal(c.b)
	return c.b, binary.BigEndian.Uint64(c.b[len(c.b)-8:])
}

// chunkReader reads a chunk whose checksum and position have been verified.
type chunkReader struct {
	r         reader
	remaining uint32
	last      bool
	sum       uint64
	bytes     uint64
}

func openChunk(chunk []byte, h Header, p exportPosition) (*chunkReader, error) {
	b, err := noSeed.unseal(chunk)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrChunk, err)
	}
	c := &chunkReader{r: reader{b: b}, sum: binary.BigEndian.Uint64(chunk[len(chunk)-8:])}
	version := c.r.byte()
	id := c.r.take(len(h.ID))
	number := c.r.uint64()
	c.last = c.r.byte()&chunkLast != 0
	chain := c.r.uint64()
	c.remaining = c.r.uint32()
	switch {
	case c.r.err != nil || version != layoutVersion:
		return nil, fmt.Errorf("%w: damaged header", ErrChunk)
	case string(id) != string(h.ID[:]):
		return nil, fmt.Errorf("%w: it belongs to another export", ErrChunk)
	case number != p.number:
		return nil, fmt.Errorf("%w: got number %d, want %d", ErrChunk, number, p.number)
	case chain != p.chain:
		return nil, fmt.Errorf("%w: chunk %d does not follow the previous chunk", ErrChunk, number)
	}
	return c, nil
}

// next returns the next key and value, which alias the chunk. It returns false at the end or on an error.
func (c *chunkReader) next() (key, value []byte, ok bool) {
	if c.remaining == 0 || c.r.err != nil {
		return nil, nil, false
	}
	c.remaining--
	key = c.r.take(int(c.r.uvarint()))
	value = c.r.take(int(c.r.uvarint()))
	c.bytes += uint64(len(key) + len(value))
	return key, value, c.r.err == nil
}

// verify checks the whole chunk before any key is used: the keys must ascend, no bytes may be left over, and the last chunk of an
// export must have the right totals. It returns the position after the chunk.
func (c chunkReader) verify(p exportPosition) (exportPosition, error) {
	// c is passed by value, so the caller's chunkReader stays at the start of the chunk.
	var count uint64
	prev := p.key
	for key, _, ok := c.next(); ok; key, _, ok = c.next() {
		// The order also holds across chunks. Only the export's first key has no predecessor.
		if p.keys+count > 0 && string(key) <= string(prev) {
			return p, fmt.Errorf("%w: keys are out of order", ErrChunk)
		}
		if !isExported(key) {
			return p, fmt.Errorf("%w: invalid key %x", ErrChunk, key)
		}
		prev = key
		count++
	}
	next := p.after(c.sum, count, c.bytes, append([]byte(nil), prev...))
	if c.last {
		if keys, bytes := c.r.uint64(), c.r.uint64(); keys != next.keys || bytes != next.bytes {
			return p, fmt.Errorf("%w: received %d keys of %d bytes, but the export has %d keys of %d bytes", ErrChunk,
				next.keys, next.bytes, keys, bytes)
		}
	}
	if c.r.err != nil || len(c.r.b) > 0 {
		return p, fmt.Errorf("%w: damaged records", ErrChunk)
	}
	return next, nil
}

// ChunkVerifier checks the chunks of one export as Import.Put does, but writes nothing.
type ChunkVerifier struct {
	Header Header
	pos    exportPosition
}

// Verify checks the next chunk, and reports whether the chunk is the last of the export. Any error wraps ErrChunk.
func (v *ChunkVerifier) Verify(chunk []byte) (last bool, err error) {
	c, err := openChunk(chunk, v.Header, v.pos)
	if err != nil {
		return false, err
	}
	v.pos, err = c.verify(v.pos)
	return c.last && err == nil, err
}

// isExported reports whether an export can contain key, which is given without the group's number.
func isExported(key []byte) bool {
	if len(key) == 0 {
		return false
	}
	n := groupLen + len(key)
	switch key[0] {
	case stateUser:
		return true
	case stateSummary:
		return n >= summaryKeyLen // A supplement has a longer key than a plain summary; see references.go.
	case statePayload:
		return n == payloadKeyLen
	}
	return false // Metadata, such as the applied index, is not exported, because the importing node writes its own; see Import.stageMeta.
}
