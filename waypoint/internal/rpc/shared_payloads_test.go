package rpc

import (
	"bytes"
	"errors"
	"log/slog"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// clientEnd is a Network that decodes the packets of one session as the client's end does.
type clientEnd struct {
	Network
	t        *testing.T
	cache    payloadCache
	bytes    int
	payloads [][]byte
	packets  map[uint64]int // size by payloadCache.packetStart
}

func (c *clientEnd) Send(_ string, _ uint32, packet []byte) bool {
	c.bytes += len(packet)
	c.packets[c.cache.packetStart] = len(packet)
	_, messages, err := parsePacket(bytes.Clone(packet))
	if err == nil {
		err = c.cache.received(messages, len(packet))
	}
	if err != nil {
		c.t.Fatal(err)
	}
	for _, m := range messages {
		if _, field := sharedPayload(m); field != nil {
			c.payloads = append(c.payloads, *field)
		}
	}
	pinned, last := 0, ^uint64(0)
	for _, p := range c.cache.order {
		if p.packetStart != last {
			pinned, last = pinned+c.packets[p.packetStart], p.packetStart
		}
	}
	if pinned > int(c.cache.limit) || len(c.cache.entries) != len(c.cache.order) {
		c.t.Fatalf("%d entries (%d in order) pin %d bytes; the limit is %d",
			len(c.cache.entries), len(c.cache.order), pinned, c.cache.limit)
	}
	return true
}

func sessionWithCache(t *testing.T, limit uint64) (*Session, *clientEnd) {
	c := &clientEnd{t: t, cache: payloadCache{limit: limit}, packets: map[uint64]int{}}
	s := newSession(&Hub{cfg: Config{Now: time.Now}, net: c, log: slog.New(slog.DiscardHandler)}, "a", 1, 1, toClient)
	s.sentPayloads.limit = limit
	return s, c
}

// Whatever the limit, the sizes and the packet boundaries, the client gets every payload and stays within the limit.
func TestG07PayloadCachesAgree(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	data := make([]byte, 2*BatchBytes)
	for i := range data {
		data[i] = byte(rng.Uint32())
	}
	for _, limit := range []uint64{0, 1000, BatchBytes, 3 * BatchBytes, MaxPayloadCacheBytes} {
		s, c := sessionWithCache(t, limit)
		var want [][]byte
		for i := range uint64(1000) {
			id, offset := i/20+rng.Uint64N(5), rng.Uint64N(2)
			payload := data[id:][:[]int{1, 100, 5000, 30_000, 100, BatchBytes}[id%6]]
			switch rng.IntN(8) {
			case 0:
				s.Flush()
				continue
			case 1:
				s.Send(&pb.Credit{Sub: i})
				continue
			case 2, 3: // fetches of different ranges get chunks of different sizes at one offset
				payload = data[1000+100*offset+id:][:1000*(1+rng.IntN(2))]
				s.Send(&TailChunk{PayloadID: id, Offset: offset, Payload: payload})
			default:
				s.Send(&Deliver{PayloadID: id, Payload: payload})
			}
			want = append(want, payload)
		}
		s.Flush()
		if !slices.EqualFunc(c.payloads, want, bytes.Equal) {
			t.Errorf("limit %d: the received payloads differ from those sent", limit)
		}
	}
}

func TestPayloadIsSentAgainAfterEviction(t *testing.T) {
	const size = 10_000
	s, c := sessionWithCache(t, 5*size)
	for i, step := range []struct {
		id     uint64
		copies int
	}{{1, 1}, {1, 0}, {2, 1}, {3, 1}, {1, 0}, {0, 1}, {0, 1}, {1, 1}, {3, 0}, {1, 0}} {
		c.bytes = 0
		s.Send(&Deliver{PayloadID: step.id, Payload: make([]byte, size)})
		s.Flush()
		if c.bytes/size != step.copies {
			t.Errorf("step %d: payload %d took %d bytes, want %d copies", i, step.id, c.bytes, step.copies)
		}
	}
}

func TestReferenceToUnknownPayloadIsMalformed(t *testing.T) {
	if err := new(payloadCache).received([]Message{&Deliver{PayloadID: 7}}, 100); !errors.Is(err, ErrMalformed) {
		t.Errorf("got %v, want ErrMalformed", err)
	}
}
