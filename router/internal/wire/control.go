package wire

import (
	"encoding/json"

	"github.com/posthouse/posthouse/router/amqp"
)

// EncodeControl encodes a control message (a message about the state of routers, such as FromEdge) as JSON in the data section of
// an AMQP message.
func EncodeControl(c any) []byte {
	data, err := json.Marshal(c)
	if err != nil {
		panic("wire: encode control message: " + err.Error()) // unreachable: control messages hold only strings and numbers
	}
	m := amqp.Message{Data: [][]byte{data}}
	return m.Append(nil)
}

// DecodeControl decodes the result of EncodeControl into c.
func DecodeControl(payload []byte, c any) error {
	content, _, _, err := DecodePacket(payload)
	if err == nil {
		err = json.Unmarshal(content, c)
	}
	return err
}

// MaxNameBytes roughly bounds the total length of the addresses in each field of a control message. The bound is needed because
// clients choose the addresses, and JSON escaping can make an address six times as long.
const MaxNameBytes = 256 << 10

// Chunk returns a subset of the given map that fits into one field of a control message. It picks arbitrary entries, and stops at
// 500 entries, or once the string keys exceed MaxNameBytes in total.
func Chunk[K comparable, V any](all map[K]V) map[K]V {
	const limit = 500
	part := make(map[K]V, min(len(all), limit))
	size := 0
	for k, v := range all {
		part[k] = v
		if name, ok := any(k).(string); ok {
			size += len(name)
		}
		if len(part) == limit || size > MaxNameBytes {
			break
		}
	}
	return part
}

// DeleteChunk removes the entries of chunk from the map that Chunk took them from. Call it after the chunk has been sent.
func DeleteChunk[K comparable, V any](all, chunk map[K]V) {
	for k := range chunk {
		delete(all, k)
	}
}
