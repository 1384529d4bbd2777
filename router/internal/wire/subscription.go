package wire

import (
	"encoding/binary"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/store"
)

// PropSubscription is the link property that names a durable subscription.
const PropSubscription amqp.Symbol = "posthouse:subscription"

// tagVersion is the first byte of the tag of a stored delivery.
const tagVersion = 1

// AppendDeliveryTag appends the tag of a stored delivery: its handle, and a number n that makes the tag unique on its
// link.
func AppendDeliveryTag(b []byte, h store.Handle, n uint64) []byte {
	b = binary.AppendUvarint(append(b, tagVersion), uint64(h.Shard))
	b = binary.AppendUvarint(b, h.Seq)
	b = binary.AppendUvarint(b, uint64(h.Count))
	b = binary.AppendUvarint(b, n)
	if h.Recovery != 0 {
		b = binary.AppendUvarint(b, h.Recovery)
	}
	return b
}

// ParseDeliveryTag returns the handle in a tag. b comes from a client, and may hold anything.
func ParseDeliveryTag(b []byte) (h store.Handle, ok bool) {
	if len(b) == 0 || b[0] != tagVersion {
		return h, false
	}
	b = b[1:]
	var v [5]uint64 // the last is optional
	for i := 0; i < 4 || i == 4 && len(b) > 0; i++ {
		var n int
		if v[i], n = binary.Uvarint(b); n <= 0 || i == 4 && v[i] == 0 {
			return h, false
		}
		b = b[n:]
	}
	h = store.Handle{Shard: uint32(v[0]), Seq: v[1], Count: uint32(v[2]), Recovery: v[4]}
	return h, len(b) == 0 && uint64(h.Shard) == v[0] && uint64(h.Count) == v[2]
}

// PropertyText returns the value of a link property, and whether it is a string or a symbol.
func PropertyText(v any) (text string, ok bool) {
	if s, ok := v.(amqp.Symbol); ok {
		return string(s), true
	}
	text, ok = v.(string)
	return text, ok
}

// SubscriptionID identifies a durable subscription in the whole network: by its owner and its name, or else by its
// owner, container-id and link name.
func SubscriptionID(r *store.SubscribeRequest) Digest {
	if name, _ := PropertyText(r.Properties[PropSubscription]); name != "" {
		return DigestOf(r.Owner, name)
	}
	return DigestOf(r.Owner, r.ContainerID, r.LinkName)
}
