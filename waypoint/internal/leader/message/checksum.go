package message

import (
	"encoding/binary"

	"github.com/cespare/xxhash/v2"

	"github.com/posthouse/posthouse/router/common/model"
)

// Checksum returns the model.Stamp.Checksum of a stored message, which is the same under every leader. The checksum tells apart
// two different messages that got the same seq, as can happen after the shard has been rolled back to older data.
//
// It covers both the storage time and the content, because neither is enough alone. The shard's clock can repeat a time after a
// rollback, and a sensor can publish the same reading twice.
func (m *Message) Checksum() uint64 {
	fields := make([]byte, 0, 64)
	for _, field := range [...]uint64{m.Seq, uint64(m.Time), m.TailSize, xxhash.Sum64String(m.Address), xxhash.Sum64(m.Payload)} {
		fields = binary.BigEndian.AppendUint64(fields, field)
	}
	return xxhash.Sum64(fields) % model.MaxStampValue
}
