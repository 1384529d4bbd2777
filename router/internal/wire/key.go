package wire

import (
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"fmt"
)

// Digest is a name: a hash, of one size, whatever a client calls itself or its links.
type Digest [16]byte

func DigestOf(parts ...string) Digest {
	var room [256]byte // enough for most, so that nothing is allocated
	b := room[:0]
	for _, p := range parts {
		b = append(binary.BigEndian.AppendUint32(b, uint32(len(p))), p...)
	}
	sum := sha256.Sum256(b)
	return Digest(sum[:len(Digest{})])
}

// MarshalText makes a key short in JSON.
func (k Digest) MarshalText() ([]byte, error) {
	return base64.RawURLEncoding.AppendEncode(nil, k[:]), nil
}

// UnmarshalText reads a key.
func (k *Digest) UnmarshalText(b []byte) error {
	v, err := base64.RawURLEncoding.DecodeString(string(b))
	if err == nil && len(v) != len(k) {
		err = fmt.Errorf("%d bytes of a key of %d", len(v), len(k))
	}
	copy(k[:], v)
	return err
}
