package message

import (
	"crypto/sha256"
	"encoding/binary"
	"strconv"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
)

// These application properties hold a message's last-value key: with last-value, a new message replaces the older message that
// has the same key. Both names are valid JMS property names, so JMS clients can set them. If a message has both, keyProperty
// wins.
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

// hashKey returns the hash that identifies a last-value key on an address (shard.StreamPublish.ValueKey), or zero if the key is
// null or empty. The hash is stored, so the hash function must never change. The function is cryptographic, because after a
// collision a message would replace an unrelated message.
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
	// No UTF-8 text starts with 0xff, so a key of another type cannot collide with a text or an integer.
	return append([]byte{0xff}, key...)
}
