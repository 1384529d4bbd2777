package rpc

import "fmt"

// Several subscriptions at the same router often receive the same message. To save bandwidth, a session sends the payload once,
// and later deliveries carry only the PayloadID. Only this package sees these references: the leader passes every payload to
// Session.Send, and the client receives every payload. For example, a message of 10 KiB for 100 subscriptions at one router costs
// 10 KiB of payload instead of 1,000 KiB.
//
// Each end of a session has a payloadCache of the recent payloads that carried a PayloadID. Both ends apply the same operations
// to their caches in the same order, because a session delivers a prefix of its packets. So the leader knows which payloads the
// client has, without acknowledgements or eviction messages. The caches are discarded with the session, so a lost packet or a new
// leader needs no recovery. If a subscription lags behind the others by more than the cache holds, the leader sends the payload
// again.
//
// The alternative of listing several links in one Deliver would need no state, but works only for links that are at the same
// message and have credit at the same instant.

const (
	// MaxPayloadCacheBytes bounds pb.Hello.PayloadCacheBytes. Both ends clamp a larger value to this maximum.
	MaxPayloadCacheBytes = 8 << 20
	// payloadEntryBytes is the overhead that each cache entry counts towards the cache's limit. It is deliberately more than the
	// real size of an entry. The leader's cache holds only entries and no payload bytes, so the leader's real memory use stays
	// well below the limit.
	payloadEntryBytes = 512
)

// payloadKey identifies the bytes of a payload within a session.
type payloadKey struct {
	id   uint64 // the PayloadID; 0 if the payload is not shared
	part uint64 // 0 for a Deliver; 1 + Offset for a TailChunk (a piece of a large message)
}

// sharedPayload returns the key of m's payload, and a pointer to m's Payload field. It returns zero values for a type without
// shared payloads.
func sharedPayload(m Message) (payloadKey, *[]byte) {
	switch m := m.(type) {
	case *Deliver:
		return payloadKey{m.PayloadID, 0}, &m.Payload
	case *TailChunk:
		return payloadKey{m.PayloadID, 1 + m.Offset}, &m.Payload
	}
	return payloadKey{}, nil
}

// payloadCache holds the shared payloads of a session's most recent packets to the client. A received payload keeps its whole
// packet in memory, so the limit applies to the sizes of packets and not of payloads. The zero value retains nothing beyond the
// current packet.
type payloadCache struct {
	limit   uint64
	entries map[payloadKey]cachedPayload
	order   []cachePosition // the keys of entries, oldest first

	charged     uint64 // the running total of the packet sizes, plus payloadEntryBytes per entry; never decreases
	packetStart uint64 // the value of charged when the current packet began
}

type cachedPayload struct {
	size int
	data []byte // nil at the leader
}

type cachePosition struct {
	key         payloadKey
	packetStart uint64
}

// has reports whether the cache has a payload of the given size under key. The key alone is not enough: two subscriptions may
// request different ranges of a large message, and so get TailChunks with the same offset but different sizes.
func (c *payloadCache) has(key payloadKey, size int) bool {
	p, ok := c.entries[key]
	return ok && p.size == size
}

// add records a payload of the current packet, unless its key is in use.
func (c *payloadCache) add(key payloadKey, p cachedPayload) {
	if _, ok := c.entries[key]; ok {
		return
	}
	if c.entries == nil {
		c.entries = map[payloadKey]cachedPayload{}
	}
	c.entries[key] = p
	c.order = append(c.order, cachePosition{key, c.packetStart})
	c.charged += payloadEntryBytes
}

// endPacket ends the current packet, which has the given size. It evicts the payloads of the oldest packets until the rest fit
// into the limit.
func (c *payloadCache) endPacket(size int) {
	c.charged += uint64(size)
	c.packetStart = c.charged
	for len(c.order) > 0 && c.charged-c.order[0].packetStart > c.limit {
		delete(c.entries, c.order[0].key)
		c.order = c.order[1:]
	}
}

// encode appends m to packet, and omits the payload if the client has it cached. encode does not change the cache, because the
// caller may still take m out of this packet. Once m is certain to stay in the packet, the caller must call payloadCache.sent.
func (c *payloadCache) encode(packet []byte, m Message) ([]byte, error) {
	if key, field := sharedPayload(m); key.id != 0 && c.has(key, len(*field)) {
		// m belongs to the caller, so the payload is removed only while m is encoded.
		payload := *field
		*field = nil
		defer func() { *field = payload }()
	}
	return appendMessage(packet, m)
}

// sent records at the leader that m is in the current packet, so that later messages can omit m's payload if it is shared.
func (c *payloadCache) sent(m Message) {
	if key, field := sharedPayload(m); key.id != 0 {
		c.add(key, cachedPayload{size: len(*field)})
	}
}

// received fills in the payloads that the leader omitted from the messages of a packet, and caches the other shared payloads.
func (c *payloadCache) received(messages []Message, packetSize int) error {
	for _, m := range messages {
		switch key, field := sharedPayload(m); {
		case key.id == 0:
		case len(*field) > 0:
			c.add(key, cachedPayload{len(*field), *field})
		default:
			// A shared payload is never empty, so the leader has omitted this payload.
			*field = c.entries[key].data
			if *field == nil {
				return fmt.Errorf("%w: %s refers to payload %d, which is not cached", ErrMalformed, Name(m), key.id)
			}
		}
	}
	c.endPacket(packetSize)
	return nil
}
