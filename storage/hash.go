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

// minKeyCost is the least that a key counts towards Config.ScrubRate, in bytes. Most keys are short, and the time to hash
// them depends on their number. Counted by their size, they would keep a core busy at the default rate.
const minKeyCost = 256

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
		part, err := e.hashPart(h, next)
		if err != nil {
			return "", err
		}
		next = part.next
		read += int64(part.size)
		progress(read)
		cost := part.cost
		if e.s.Space().Level >= SpaceLow {
			// The export keeps obsolete files, and publishers need their space. To finish soon is worth the CPU time.
			cost = part.size
		}
		if err := e.s.scrubLimiter.WaitN(ctx, min(cost, scrubBurst)); err != nil {
			return "", err
		}
	}
	return hex.EncodeToString(h.Sum(nil)[:hashLen]), nil
}

// hashedPart describes the keys that hashPart has added.
type hashedPart struct {
	size int    // in bytes
	cost int    // the bytes that count towards Config.ScrubRate
	next []byte // the key after them, or nil if none remains
}

// hashPart adds keys to h, from start on, until their cost reaches scrubBurst.
func (e *Export) hashPart(h hash.Hash, start []byte) (part hashedPart, err error) {
	leave, err := e.s.enter()
	if err != nil {
		return part, err
	}
	defer leave()
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.err != nil {
		return part, e.err
	}
	e.lastUsed = time.Now()
	var record []byte
	_, end := userRange(e.st.group, nil, nil)
	e.st.scan(e.snap, start, end, func(key, value []byte) (more bool, err error) {
		if part.cost >= scrubBurst {
			part.next = slices.Clone(key)
			return false, nil
		}
		// The lengths keep a byte from passing as part of its neighbor.
		record = record[:0]
		for _, field := range [...][]byte{key[prefixLen:], value} {
			record = append(binary.AppendUvarint(record, uint64(len(field))), field...)
		}
		part.size += len(record)
		part.cost += max(len(record), minKeyCost)
		_, err = h.Write(record)
		return true, err
	})
	return part, nil
}
