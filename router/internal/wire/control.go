package wire

import (
	"encoding/json"

	"github.com/posthouse/posthouse/router/amqp"
)

// EncodeControl makes a message of what nodes tell each other.
func EncodeControl(c any) []byte {
	data, err := json.Marshal(c)
	if err != nil {
		panic("control: " + err.Error()) // strings and numbers always marshal
	}
	m := amqp.Message{Data: [][]byte{data}}
	return m.Append(nil)
}

// DecodeControl undoes it.
func DecodeControl(payload []byte, c any) error {
	content, _, _, err := DecodePacket(payload)
	if err == nil {
		err = json.Unmarshal(content, c)
	}
	return err
}

// MaxNameBytes is how many bytes of addresses there are of each kind in a message, about. In JSON they may be six times as many, and clients make them up.
const MaxNameBytes = 256 << 10

// Chunk are at most so many of them.
func Chunk[K comparable, V any](all map[K]V, most int) map[K]V {
	part, size := make(map[K]V, min(len(all), most)), 0
	for k, v := range all {
		part[k] = v
		if name, ok := any(k).(string); ok {
			size += len(name)
		}
		if len(part) == most || size > MaxNameBytes {
			break
		}
	}
	return part
}
