package storage

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"hash"
	"slices"
	"time"
)

// hashLen is the number of bytes of a SHA-256 that Export.Hash returns. It guards against accidents only.
const hashLen = 8

// Hash returns a hash of the caller's keys and values, in hexadecimal. Replicas that have applied the same entries have the
// same hash, wherever they keep their payloads. It reads no payload: each Pointer has its checksum, and the scrub verifies
// the files. Replicas of different versions compare their hashes, so the calculation is a format.
//
// It shares Config.ScrubRate with the scrub, and passes the number of bytes read so far to progress. After the export is
// closed, the error is ErrExportGone.
func (e *Export) Hash(ctx context.Context, progress func(read int64)) (string, error) {
	h := sha256.New()
	var read int64
	for next := stateKey(e.st.group, stateUser, nil); next != nil; {
		var n int
		var err error
		if next, n, err = e.hashPart(h, next); err != nil {
			return "", err
		}
		read += int64(n)
		progress(read)
		if err := e.s.scrubLimiter.WaitN(ctx, min(n, scrubBurst)); err != nil {
			return "", err
		}
	}
	return hex.EncodeToString(h.Sum(nil)[:hashLen]), nil
}

// hashPart adds about scrubBurst bytes to h, from the key start on. next is nil if no key remains.
func (e *Export) hashPart(h hash.Hash, start []byte) (next []byte, n int, err error) {
	leave, err := e.s.enter()
	if err != nil {
		return nil, 0, err
	}
	defer leave()
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.err != nil {
		return nil, 0, e.err
	}
	e.lastUsed = time.Now()
	var record []byte
	_, end := userRange(e.st.group, nil, nil)
	e.st.scan(e.snap, start, end, func(key, value []byte) (more bool, err error) {
		if n >= scrubBurst {
			next = slices.Clone(key)
			return false, nil
		}
		// The lengths keep a byte from passing as part of its neighbor.
		record = record[:0]
		for _, field := range [...][]byte{key[prefixLen:], value} {
			record = append(binary.AppendUvarint(record, uint64(len(field))), field...)
		}
		n += len(record)
		_, err = h.Write(record)
		return true, err
	})
	return next, n, nil
}
