package wire

import (
	"encoding/binary"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/store"
)

// PropSubscription is the link property that names a durable subscription.
const PropSubscription amqp.Symbol = "posthouse:subscription"

// tagVersion begins a tag: shard, position and count follow, and a number that makes it the only one on its link.
const tagVersion = 1

func AppendDeliveryTag(b []byte, h store.Handle, n uint64) []byte {
	b = binary.AppendUvarint(append(b, tagVersion), uint64(h.Shard))
	b = binary.AppendUvarint(b, h.Seq)
	b = binary.AppendUvarint(b, uint64(h.Count))
	return binary.AppendUvarint(b, n)
}

// ParseDeliveryTag reads a tag that a client names, which may be anything.
func ParseDeliveryTag(b []byte) (h store.Handle, ok bool) {
	if len(b) == 0 || b[0] != tagVersion {
		return h, false
	}
	b = b[1:]
	var v [4]uint64
	for i := range v {
		var n int
		if v[i], n = binary.Uvarint(b); n <= 0 {
			return h, false
		}
		b = b[n:]
	}
	h = store.Handle{Shard: uint32(v[0]), Seq: v[1], Count: uint32(v[2])}
	return h, len(b) == 0 && uint64(h.Shard) == v[0] && uint64(h.Count) == v[2]
}

func PropertyText(v any) string {
	switch v := v.(type) {
	case string:
		return v
	case amqp.Symbol:
		return string(v)
	}
	return ""
}

// who names a client's subscription in the whole network: by the name that it has, or else by its container's and link's.
func SubscriptionID(r *store.SubscribeRequest) Digest {
	if name := PropertyText(r.Properties[PropSubscription]); name != "" {
		return DigestOf(r.Owner, name)
	}
	return DigestOf(r.Owner, r.ContainerID, r.LinkName)
}
