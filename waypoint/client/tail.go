package client

import (
	"io"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// fetched is what follows the beginning of a large delivery: it is asked for as the consumer reads it, and as there is room. What is asked for counts as held
// from then on. It is guarded by its subscription's lock.
type fetched struct {
	delivery *delivery
	size     uint64
	parts    [][]byte
	read     uint64 // by the consumer
	got      uint64
	asked    uint64 // more than got: the leader owes it
	dry      bool   // the consumer has read all that was there, and is to be told of more
	gone     bool   // there will be no more
	more     func()
}

// starves tells whether its consumer has had all that there is and waits for memory that others hold.
func (f *fetched) starves() bool {
	return !f.gone && f.dry && f.asked == f.got && f.read == f.got && f.got < f.size
}

// leastFetch is what a link gets at a time while memory is scarce.
const leastFetch = 64 << 10

// Read reads on (Rest).
func (f *fetched) Read(b []byte) (n int, err error) {
	s := f.delivery.sub
	s.mu.Lock()
	defer s.mu.Unlock()
	if f.gone {
		return 0, errGone
	}
	for n < len(b) && len(f.parts) > 0 {
		k := copy(b[n:], f.parts[0])
		n += k
		if f.parts[0] = f.parts[0][k:]; len(f.parts[0]) == 0 {
			f.parts[0] = nil
			f.parts = f.parts[1:]
		}
	}
	f.read += uint64(n)
	if f.read == f.size {
		return n, io.EOF
	}
	f.dry = n < len(b)
	if f.wants(s.agent) > 0 {
		s.shard.markDirty(s)
	}
	return n, nil
}

// Written takes off the books what was read and is out of the consumer's memory (StoredRest).
func (f *fetched) Written(n int) {
	s := f.delivery.sub
	s.mu.Lock()
	defer s.mu.Unlock()
	s.free(int64(n))
}

// OnReadable sets what is called when there is more (Rest).
func (f *fetched) OnReadable(more func()) {
	s := f.delivery.sub
	s.mu.Lock()
	defer s.mu.Unlock()
	f.more = more
}

// Close lets go of what was not read (Rest).
func (f *fetched) Close() {
	s := f.delivery.sub
	s.mu.Lock()
	defer s.mu.Unlock()
	f.end()
}

// end is the end of it, whoever wants it. If the consumer waits for more he is told.
func (f *fetched) end() {
	if f.gone {
		return
	}
	f.gone = true
	s := f.delivery.sub
	f.forgetAsked()
	if n := f.got - f.read; n > 0 {
		s.free(int64(n))
	}
	f.parts = nil
	f.tell()
}

// tell has the consumer read on, if he waits.
func (f *fetched) tell() {
	if s := f.delivery.sub; f.dry && f.more != nil {
		f.dry = false
		s.owed.more = append(s.owed.more, f.more)
		s.shard.markReady(s)
	}
}

// forgetAsked: what was asked for does not come any more.
func (f *fetched) forgetAsked() {
	if n := f.asked - f.got; n > 0 {
		f.asked = f.got
		f.delivery.sub.agent.held.give(int64(n))
	}
}

// wants is how much is to be asked for now: when half of what there is room for is read, and one piece after the other.
func (f *fetched) wants(a *Client) uint64 {
	ahead := f.got - f.read
	most := uint64(rpc.MaxFetchBytes)
	if a.held.scarce() {
		most = leastFetch
	}
	if f.gone || f.asked > f.got || ahead > most/2 {
		return 0
	}
	return min(most-ahead, f.size-f.got)
}

// fetch asks for more of the deliveries that are being read. The lock is held.
func (s *Subscription) fetch(session *rpc.Session) {
	left := s.large[:0]
	for _, f := range s.large {
		if f.gone || f.got == f.size {
			continue
		}
		left = append(left, f)
		n := f.wants(s.agent)
		switch {
		case n == 0 || !f.dry && f.read == 0: // or nobody reads it yet
		case s.agent.held.full():
			s.shard.starve(s)
		default:
			f.asked = f.got + n
			s.agent.held.take(int64(n))
			session.Send(&pb.FetchTail{Sub: s.link.sub, Gen: s.link.gen, Seq: f.delivery.seq, Offset: f.got, Bytes: n})
		}
	}
	clear(s.large[len(left):])
	s.large = left
}

// refetch has what was asked for asked for again, in a new session. The lock is held.
func (s *Subscription) refetch() {
	for _, f := range s.large {
		f.forgetAsked()
	}
}

// piece takes a piece from the leader.
func (s *Subscription) piece(session *rpc.Session, m *rpc.TailChunk) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.in != session {
		return
	}
	for _, f := range s.large {
		if f.delivery.seq != m.Seq || f.gone || f.asked <= f.got {
			continue
		}
		n := uint64(len(m.Payload))
		switch {
		case m.Gone:
			f.end()
		case m.Offset != f.got || n == 0 || n > f.asked-f.got:
			s.agent.log.Error("a piece of a message that was not asked for", "subscription", s.info.Name, "position", m.Seq, "offset", m.Offset, "bytes", n)
			f.end()
		default:
			f.parts = append(f.parts, m.Payload)
			f.got += n
			s.bytes += int64(n)
			f.tell()
			s.shard.markDirty(s)
		}
		return
	}
}

// starve has a link look again when there is room for what it wants to fetch. Called with the subscription's lock.
func (s *shard) starve(sub *Subscription) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.starved = append(s.starved, sub)
}

// feedStarved does so. The lock is held.
func (s *shard) feedStarved() {
	if len(s.starved) == 0 || s.agent.held.full() {
		return
	}
	for _, sub := range s.starved {
		if !sub.isDirty {
			sub.isDirty = true
			s.dirty = append(s.dirty, sub)
		}
	}
	s.starved = nil
}
