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

// hashLen is the number of bytes of the SHA-256 that Export.Hash returns. That is enough to detect accidents, but not attacks.
const hashLen = 8

// minKeyCost is the least number of bytes that hashing a key is charged against Config.ScrubRate. Hashing takes time per key, and
// most keys are short. If they were charged only their size, the default rate would keep a core busy.
const minKeyCost = 256

// Hash returns a hexadecimal hash of the keys and values that the application has set, so that replicas can check that their
// states are equal. Replicas that have applied the same entries have the same hash. That must hold across software versions too,
// so a change to the calculation is a format change.
//
// A value can contain a Pointer to a payload, such as a message body. The hash does not depend on where a replica stores the
// payloads. Hash does not read them, because each Pointer contains the payload's checksum, and the scrub (the periodic check of
// all data on disk) verifies the files.
//
// Hash shares Config.ScrubRate with the scrub, and calls progress with the number of bytes read so far. After the export is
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
			// Disk space is low, and an open export keeps obsolete files from being deleted. So finish sooner at the expense of
			// CPU time, by charging the rate limiter only the real size instead of minKeyCost per key.
			cost = part.size
		}
		if err := e.s.scrubLimiter.WaitN(ctx, min(cost, scrubBurst)); err != nil {
			return "", err
		}
	}
	return hex.EncodeToString(h.Sum(nil)[:hashLen]), nil
}

// hashedPart describes the keys that one call of hashPart has hashed.
type hashedPart struct {
	size int    // in bytes
	cost int    // the bytes that count towards Config.ScrubRate
	next []byte // the first key that was not hashed, or nil if none remains
}

// hashPart hashes about scrubBurst bytes' worth of keys and values, beginning at the given key.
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
		// Prefix each field with its length, so that the key "ab" with the value "c" differs from the key "a" with the value
		// "bc".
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
