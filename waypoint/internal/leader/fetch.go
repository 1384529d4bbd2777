package leader

import (
	"errors"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/rpc"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// fetch is what a router has asked for of a large message's rest and has not got.
type fetch struct {
	seq         uint64
	offset, end uint64
}

// maxFetches bounds what a link may ask for at a time. A router needs one, and another one ahead.
const maxFetches = 256

// fetch takes a Fetch. It needs nothing that a leader remembers: what a link holds may have been sent by another one.
func (r *reign) fetch(s *session, m *pb.FetchTail) {
	k := s.links[linkKey{m.Sub, m.Gen}]
	if k == nil || k.silent {
		s.say(&rpc.TailChunk{Sub: m.Sub, Gen: m.Gen, Seq: m.Seq, Offset: m.Offset, Gone: true})
		return
	}
	if len(k.fetches) == maxFetches {
		r.reset(s, "a link asks for too much at a time")
		return
	}
	k.fetches = append(k.fetches, fetch{m.Seq, m.Offset, m.Offset + min(m.Bytes, rpc.MaxFetchBytes)})
	r.fetchNext(k)
}

// fetchNext has the next piece for a link read, or wait for memory to read it into. There is one at a time.
func (r *reign) fetchNext(k *link) {
	if k.fetching || k.state != attached || len(k.fetches) == 0 {
		return
	}
	k.fetching = true
	if r.readBytes+readBytes > r.l.cfg.ReadBytes && r.readBytes > 0 {
		r.reclaim()
	}
	if r.reads.len()+r.fetchers.len() > 0 || r.readBytes+readBytes > r.l.cfg.ReadBytes && r.readBytes > 0 {
		r.fetchers.push(k) // whoever waits already comes first
		return
	}
	r.readPiece(k)
}

func (r *reign) readPiece(k *link) {
	if k.state == over {
		return
	}
	r.readBytes += readBytes
	topic, x := k.c.topic.id, k.fetches[0]
	r.l.reader.do(func(m *shard.Machine) {
		piece, last, err := m.ReadTail(topic, x.seq, x.offset)
		r.post(func(r *reign) {
			r.readBytes -= readBytes
			r.pieceRead(k, piece, last, err)
			r.nextReads()
		})
	})
}

// pieceRead sends a piece, and goes on with the next one.
func (r *reign) pieceRead(k *link, piece []byte, last bool, err error) {
	if k.state == over {
		return
	}
	gone := errors.Is(err, storage.ErrNotFound)
	if err != nil && !gone {
		r.l.log.Error("reading a part of a message failed", "subscription", k.name, "error", err)
		r.reset(k.s, "storage failed")
		return
	}
	x := &k.fetches[0]
	piece = piece[:min(uint64(len(piece)), x.end-x.offset)]
	k.s.say(&rpc.TailChunk{Sub: k.sub, Gen: k.gen, Seq: x.seq, Offset: x.offset, Payload: piece, Gone: gone})
	x.offset += uint64(len(piece))
	if gone || last || x.offset == x.end {
		k.fetches = k.fetches[1:]
	}
	k.fetching = false
	r.fetchNext(k)
}
