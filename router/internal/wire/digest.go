package wire

import (
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"fmt"
)

// Digest is a fixed-size hash of names that clients choose, such as container-ids and link names.
type Digest [16]byte

// DigestOf returns the digest of a sequence of strings.
func DigestOf(parts ...string) Digest {
	var buf [256]byte // avoids an allocation in most cases
	b := buf[:0]
	for _, p := range parts {
		b = append(binary.BigEndian.AppendUint32(b, uint32(len(p))), p...)
	}
	sum := sha256.Sum256(b)
	return Digest(sum[:len(Digest{})])
}

// MarshalText encodes the digest in base64, for JSON.
func (k Digest) MarshalText() ([]byte, error) {
	return base64.RawURLEncoding.AppendEncode(nil, k[:]), nil
}

// UnmarshalText decodes the result of MarshalText.
func (k *Digest) UnmarshalText(b []byte) error {
	v, err := base64.RawURLEncoding.DecodeString(string(b))
	if err == nil && len(v) != len(k) {
		err = fmt.Errorf("digest has %d bytes, want %d", len(v), len(k))
	}
	copy(k[:], v)
	return err
}
