package storeclient

import (
	"io"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// deliveryTail is the store.DeliveryTail of a large delivery: the part of the message that the shard's leader did not send with
// the delivery. The tail is fetched in chunks as the consumer reads, so that the router need not hold the whole message. A chunk
// counts against the node's memory limit for deliveries (deliveryMemory) from the moment it is requested. subscription.mu guards
// all fields.
type deliveryTail struct {
	delivery      *delivery
	size          uint64
	chunks        [][]byte
	read          uint64 // bytes read by the consumer
	received      uint64
	requested     uint64 // exceeds received while a fetch is outstanding
	readerWaiting bool   // the consumer has read everything buffered and waits for onReadable
	closed        bool
	onReadable    func()
}

// starved reports whether the consumer has read every byte that has arrived and waits for more, while no fetch is outstanding. A
// tail stays in that state while fetchTails lacks the delivery memory to request the next chunk.
func (f *deliveryTail) starved() bool {
	return !f.closed && f.readerWaiting && f.requested == f.received && f.read == f.received && f.received < f.size
}

// minFetch is the chunk size while memory is scarce.
const minFetch = 64 << 10

// Read implements store.Tail.
func (f *deliveryTail) Read(b []byte) (n int, err error) {
	s := f.delivery.sub
	s.mu.Lock()
	defer s.mu.Unlock()
	if f.closed {
		return 0, errTailClosed
	}
	for n < len(b) && len(f.chunks) > 0 {
		k := copy(b[n:], f.chunks[0])
		n += k
		if f.chunks[0] = f.chunks[0][k:]; len(f.chunks[0]) == 0 {
			f.chunks[0] = nil
			f.chunks = f.chunks[1:]
		}
	}
	f.read += uint64(n)
	if f.read == f.size {
		return n, io.EOF
	}
	// If Read could not fill b, the consumer waits for the onReadable callback before reading again.
	f.readerWaiting = n < len(b)
	if f.nextFetchSize() > 0 {
		s.shard.markDirty(s)
	}
	return n, nil
}

// Written implements store.DeliveryTail.
func (f *deliveryTail) Written(n int) {
	s := f.delivery.sub
	s.mu.Lock()
	defer s.mu.Unlock()
	s.free(int64(n))
}

// OnReadable implements store.Tail.
func (f *deliveryTail) OnReadable(more func()) {
	s := f.delivery.sub
	s.mu.Lock()
	defer s.mu.Unlock()
	f.onReadable = more
}

// Close implements store.Tail.
func (f *deliveryTail) Close() {
	s := f.delivery.sub
	s.mu.Lock()
	defer s.mu.Unlock()
	f.end()
}

// end releases the tail's memory and wakes a waiting consumer, whose next Read fails.
func (f *deliveryTail) end() {
	if f.closed {
		return
	}
	f.closed = true
	s := f.delivery.sub
	f.cancelFetch()
	// Free only the unread bytes. Written frees the bytes that the consumer has read.
	if n := f.received - f.read; n > 0 {
		s.free(int64(n))
	}
	f.chunks = nil
	f.wakeReader()
}

// wakeReader schedules the onReadable callback if the consumer waits for it.
func (f *deliveryTail) wakeReader() {
	if s := f.delivery.sub; f.readerWaiting && f.onReadable != nil {
		f.readerWaiting = false
		s.pending.readable = append(s.pending.readable, f.onReadable)
		s.shard.markReady(s)
	}
}

// cancelFetch releases the memory reserved for an outstanding fetch.
func (f *deliveryTail) cancelFetch() {
	if n := f.requested - f.received; n > 0 {
		f.requested = f.received
		f.delivery.sub.memory.release(int64(n))
	}
}

// nextFetchSize returns the number of bytes to request now, or 0. The tail buffers up to rpc.MaxFetchBytes (1 MiB), or minFetch
// while memory is scarce. Only one fetch is outstanding at a time, and the next fetch starts when the buffer is half empty. For
// example, with 400 KiB of the 1 MiB unread, the result is at most 624 KiB.
func (f *deliveryTail) nextFetchSize() uint64 {
	ahead := f.received - f.read
	limit := uint64(rpc.MaxFetchBytes)
	if f.delivery.sub.memory.scarce() {
		limit = minFetch
	}
	if f.closed || f.requested > f.received || ahead > limit/2 {
		return 0
	}
	return min(limit-ahead, f.size-f.received)
}

// fetchTails requests the next chunk of each tail that is being read. The caller holds s.mu.
func (s *subscription) fetchTails(session *rpc.Session) {
	left := s.deliveries.tails[:0]
	for _, f := range s.deliveries.tails {
		if f.closed || f.received == f.size {
			continue
		}
		left = append(left, f)
		n := f.nextFetchSize()
		switch {
		case n == 0 || (!f.readerWaiting && f.read == 0): // nothing to fetch, or the consumer has not started reading
		case s.client.memory.mustWait(s.memory.full):
			// The node or this user is out of delivery memory. wakeStarved schedules another attempt when memory is available.
			s.shard.awaitMemory(s)
		default:
			f.requested = f.received + n
			s.memory.acquire(int64(n))
			session.Send(&pb.FetchTail{Sub: s.link.sub, Gen: s.link.gen, Seq: f.delivery.seq, Offset: f.received, Bytes: n})
		}
	}
	clear(s.deliveries.tails[len(left):])
	s.deliveries.tails = left
}

// cancelFetches forgets the outstanding fetches, so that the next session with the leader repeats them.
func (l *linkDeliveries) cancelFetches() {
	for _, f := range l.tails {
		f.cancelFetch()
	}
}

// handleTailChunk buffers a chunk from the leader.
func (s *subscription) handleTailChunk(session *rpc.Session, m *rpc.TailChunk) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.leader.session != session {
		// Ignore a chunk from an old session. The link repeats the fetch in the new session; see cancelFetches.
		return
	}
	for _, f := range s.deliveries.tails {
		if f.delivery.seq != m.Seq || f.closed || f.requested <= f.received {
			continue
		}
		n := uint64(len(m.Payload))
		switch {
		case m.Gone:
			// The leader can no longer supply the tail, so the consumer's next Read fails.
			f.end()
		case m.Offset != f.received || n == 0 || n > f.requested-f.received:
			s.client.log.Error("received a message chunk that was not requested", "subscription", s.info.Name, "position", m.Seq,
				"offset", m.Offset, "bytes", n)
			f.end()
		default:
			f.chunks = append(f.chunks, m.Payload)
			f.received += n
			// fetchTails charged the chunk to the user's delivery memory (s.memory) when it sent the request. The link's own
			// count, s.usage, includes only bytes that have arrived, so add the chunk there now.
			s.usage.bytes += int64(n)
			f.wakeReader()
			s.shard.markDirty(s)
		}
		return
	}
}

// awaitMemory registers a link to be rescheduled when delivery memory is available. The caller holds sub.mu.
func (s *shard) awaitMemory(sub *subscription) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.starved[sub] = struct{}{}
}

// wakeStarved reschedules each link that awaitMemory registered, once the node and the link's user have delivery memory again.
// The caller holds s.mu.
func (s *shard) wakeStarved() {
	for sub := range s.starved {
		if s.client.memory.mustWait(sub.memory.full) {
			continue
		}
		delete(s.starved, sub)
		if !sub.marks.isDirty {
			sub.marks.isDirty = true
			s.dirty = append(s.dirty, sub)
		}
	}
}
