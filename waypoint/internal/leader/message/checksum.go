package message

import (
	"encoding/binary"

	"github.com/cespare/xxhash/v2"

	"github.com/posthouse/posthouse/router/common/model"
)

// Checksum returns the model.Stamp.Checksum of a stored message, which is the same under every leader. It covers both the time
// and the content, because either can repeat: the shard's clock after a rollback, and the content when a sensor repeats a
// reading.
func (m *Message) Checksum() uint64 {
	fields := make([]byte, 0, 64)
	for _, field := range [...]uint64{m.Seq, uint64(m.Time), m.TailSize, xxhash.Sum64String(m.Address), xxhash.Sum64(m.Payload)} {
		fields = binary.BigEndian.AppendUint64(fields, field)
	}
	return xxhash.Sum64(fields) % model.MaxStampValue
}
