package message

import (
	"crypto/sha256"
	"encoding/binary"
	"strconv"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
)

// The application properties that hold a message's last-value key. Both are JMS identifiers.
const (
	keyProperty        = "last_value_key"
	artemisKeyProperty = "_AMQ_LVQ_NAME"
)

// keyOf returns a message's encoded last-value key, or nil.
func keyOf(s *amqp.Sections) (key amqp.Raw) {
	if !s.Has(amqp.SectionApplicationProperties) {
		return nil
	}
	for entries := s.Map(amqp.SectionApplicationProperties); entries.Next(); {
		switch name := entries.Key(); {
		case name.Is(keyProperty):
			return entries.Value()
		case name.Is(artemisKeyProperty):
			key = entries.Value()
		}
	}
	return key
}

// hashKey returns the shard.StreamPublish.ValueKey of a message that is published to address, or zero if the key is null or
// empty. The hash is stored, so the hash function must never change. The function is cryptographic, because a collision would
// lose a message.
func hashKey(address string, encoded amqp.Raw) model.Digest {
	if encoded.IsNull() {
		return model.Digest{}
	}
	key := keyBytes(encoded)
	if len(key) == 0 {
		return model.Digest{}
	}
	input := binary.AppendUvarint(make([]byte, 0, 128), uint64(len(address)))
	input = append(input, address...)
	sum := sha256.Sum256(append(input, key...))
	return model.Digest(sum[:])
}

// keyBytes returns the canonical form of a key, because clients encode the same text or integer in different ways.
func keyBytes(key amqp.Raw) []byte {
	if text, ok := key.Text(); ok {
		return text
	}
	if n, ok := key.Int64(); ok {
		return strconv.AppendInt(nil, n, 10)
	}
	if n, ok := key.Uint64(); ok {
		return strconv.AppendUint(nil, n, 10)
	}
	return append([]byte{0xff}, key...) // no UTF-8 text starts with this byte
}
