package leader

import (
	"bytes"
	"cmp"
	"errors"
	"slices"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// One read returns enough that the number of reads does not limit a replay, and little enough that many cursors can read
// at the same time.
const (
	maxReadMessages = 512
	minReadMessages = 64
	readChunkBytes  = 256 << 10
)

// readAhead supplies the dispatcher with messages. It takes them from the topic's cache if it can, and otherwise reads
// them from disk into per-cursor buffers. It also reads the tails of large messages.
//
// The buffers and the running reads together stay within Config.ReadBytes, except that one read is always allowed.
// Cursors and links that find no memory wait in FIFO order.
type readAhead struct {
	*env
	wake, retryLater func(*cursor)
	pacer            *replayPacer

	used           int64 // buffered bytes, plus readChunkBytes for each running read
	buffered       map[*cursor]struct{}
	waitingCursors ring[*cursor]
	waitingLinks   ring[*link]
}

// cursorReads is a cursor's read-ahead state.
type cursorReads struct {
	ahead        readBuffer          // new messages
	scanned      uint64              // ahead has every message between cursor.next and this seq
	redeliveries readBuffer          // waiting messages
	aside        map[uint64]*message // by seq, messages that wait for their group; see setAside
	asideSize    int64
	size         int64 // of both buffers and aside

	missing uint64 // the redelivery that dispatch needs next; 0 if it needs new messages
	running bool
	id      uint64 // of the latest read; the results of earlier ones are ignored
	waiting bool   // in readAhead.waitingCursors
}

// readBuffer holds the results of reads, in order.
type readBuffer []bufferedMessage

type bufferedMessage struct {
	message
	// charge is the size of the whole read in its last message, and 0 in the others. The payloads of a read share an
	// allocation, so their memory is freed only together.
	charge int64
}

// next returns the first message after c.next if it is in memory. Otherwise emptyThrough is a seq up to which the
// backlog has no message, or 0 if a read is needed.
func (r *readAhead) next(c *cursor) (m *message, emptyThrough uint64) {
	cr := &c.reads
	cr.missing = 0
	for len(cr.ahead) > 0 && cr.ahead[0].seq <= c.next {
		r.pop(c, &cr.ahead)
	}
	switch {
	case len(cr.ahead) > 0:
		return &cr.ahead[0].message, 0
	case cr.scanned > c.next:
		return nil, cr.scanned
	case !c.topic.recent.covers(c.next):
		return nil, 0
	}
	switch m = c.topic.recent.after(c.next); {
	case m == nil:
		return nil, c.topic.head
	case m.payload == nil:
		return nil, 0
	}
	return m, 0
}

// redelivery returns the message at seq with its current annotations, or nil if a read is needed.
func (r *readAhead) redelivery(c *cursor, seq uint64) *message {
	version := r.machine.AnnotationVersion(c.sub, seq)
	if m := c.topic.recent.at(seq); m != nil && m.payload != nil && version == 0 {
		return m
	}
	cr := &c.reads
	if m := cr.aside[seq]; m != nil && m.annotationVersion() == version {
		return m
	}
	for len(cr.redeliveries) > 0 && cr.redeliveries[0].seq < seq {
		r.pop(c, &cr.redeliveries)
	}
	if len(cr.redeliveries) > 0 && cr.redeliveries[0].seq == seq && cr.redeliveries[0].annotationVersion() == version {
		return &cr.redeliveries[0].message
	}
	cr.missing = seq
	return nil
}

// sent releases a message that next or redelivery has returned, if it came from buffer.
func (r *readAhead) sent(c *cursor, buffer *readBuffer, seq uint64) {
	if len(*buffer) > 0 && (*buffer)[0].seq == seq {
		r.pop(c, buffer)
	}
	if len(c.reads.aside) > 0 {
		r.forgetAside(c, seq)
	}
}

// maxAsideBytes bounds the messages that one cursor retains with setAside.
const maxAsideBytes = 8 << 20

// setAside retains a message that waits for its group, if there is memory. Consumers take such messages in any order, so
// each would otherwise cost a read.
func (r *readAhead) setAside(c *cursor, m *message) {
	cr, size := &c.reads, int64(m.size())+messageOverhead
	if len(cr.aside) > c.deliveries.len() {
		for seq := range cr.aside {
			if c.deliveries.find(seq) == nil { // dropped
				r.forgetAside(c, seq)
			}
		}
	}
	if cached := c.topic.recent.at(m.seq); cached != nil && cached.payload != nil ||
		cr.aside[m.seq] != nil || cr.asideSize+size > maxAsideBytes || r.used+size > r.cfg.ReadBytes/2 {
		return
	}
	if cr.aside == nil {
		cr.aside = map[uint64]*message{}
	}
	retained := *m
	retained.payload = bytes.Clone(m.payload) // it shares an allocation with the rest of its read
	cr.aside[m.seq] = &retained
	cr.asideSize += size
	cr.size += size
	r.used += size
	r.buffered[c] = struct{}{}
}

func (r *readAhead) forgetAside(c *cursor, seq uint64) {
	if m := c.reads.aside[seq]; m != nil {
		delete(c.reads.aside, seq)
		size := int64(m.size()) + messageOverhead
		c.reads.asideSize -= size
		r.free(c, size)
	}
}

// pop releases the first message of one of c's buffers.
func (r *readAhead) pop(c *cursor, buffer *readBuffer) {
	size := (*buffer)[0].charge
	(*buffer)[0] = bufferedMessage{}
	if *buffer = (*buffer)[1:]; len(*buffer) == 0 {
		*buffer = nil // an empty slice would still hold its array
	}
	r.free(c, size)
}

func (r *readAhead) free(c *cursor, size int64) {
	c.reads.size -= size
	r.used -= size
	if c.reads.size == 0 {
		delete(r.buffered, c)
	}
}

// push appends the result of one read to one of c's buffers.
func (r *readAhead) push(c *cursor, buffer *readBuffer, messages []message) {
	if len(messages) == 0 {
		return
	}
	var size int64
	b := slices.Grow(*buffer, len(messages))
	for i := range messages {
		size += int64(messages[i].size()) + messageOverhead
		b = append(b, bufferedMessage{message: messages[i]})
	}
	b[len(b)-1].charge, *buffer = size, b
	c.reads.size += size
	r.used += size
	r.buffered[c] = struct{}{}
}

// discard empties a cursor's buffers and cancels its running read.
func (r *readAhead) discard(c *cursor) {
	cr := &c.reads
	r.used -= cr.size
	delete(r.buffered, c)
	cr.ahead, cr.redeliveries, cr.scanned, cr.size = nil, nil, 0, 0
	cr.aside, cr.asideSize = nil, 0
	cr.running = false
	cr.id++
}

// yield discards the buffers of a blocked cursor if others wait for memory.
func (r *readAhead) yield(c *cursor) {
	if c.reads.size > 0 && r.hasWaiters() {
		r.discard(c)
	}
}

func (r *readAhead) hasWaiters() bool { return r.waitingCursors.len()+r.waitingLinks.len() > 0 }

// reserve reports whether there is memory for another read, after discarding the buffers of blocked cursors if necessary.
func (r *readAhead) reserve() bool {
	fits := func() bool { return r.used == 0 || r.used+readChunkBytes <= r.cfg.ReadBytes }
	if fits() {
		return true
	}
	for c := range r.buffered {
		if !c.ready {
			r.discard(c)
		}
	}
	return fits()
}

// admitWaiters hands free memory to waiting cursors and links, alternating between the two.
func (r *readAhead) admitWaiters() {
	free := r.cfg.ReadBytes - r.used
	if r.used == 0 {
		free = max(free, readChunkBytes)
	}
	for r.hasWaiters() && free >= readChunkBytes {
		if r.waitingCursors.len() > 0 {
			c := r.waitingCursors.pop()
			c.reads.waiting = false
			free -= readChunkBytes
			r.wake(c) // it requests the read again if it still needs it
		}
		if r.waitingLinks.len() > 0 && free >= readChunkBytes {
			free -= readChunkBytes
			r.readChunk(r.waitingLinks.pop())
		}
	}
}

// request reads what the last call of next or redelivery did not find, and wakes the cursor afterwards.
func (r *readAhead) request(c *cursor) {
	switch {
	case c.reads.running || c.reads.waiting:
	case !r.reserve():
		c.reads.waiting = true
		r.waitingCursors.push(c)
	case c.reads.missing > 0:
		r.readRedeliveries(c)
	default:
		r.readNew(c)
	}
}

// prefetch reads the next part of a replay while the current one is being sent, if memory is free.
func (r *readAhead) prefetch(c *cursor) {
	cr := &c.reads
	if cr.running || cr.waiting || cr.scanned <= c.next || len(cr.ahead) > maxReadMessages/2 || cr.scanned >= c.topic.head ||
		c.topic.recent.covers(cr.scanned) || uint64(len(cr.ahead)) >= c.capacity() || r.used+readChunkBytes > r.cfg.ReadBytes {
		return
	}
	r.readNew(c)
}

// beginRead reserves memory for a read and returns its ID.
func (r *readAhead) beginRead(c *cursor) (id uint64) {
	c.reads.running = true
	c.reads.id++
	r.used += readChunkBytes
	return c.reads.id
}

// endRead releases the reservation of a read, and calls use if the read succeeded and was not canceled.
func (r *readAhead) endRead(c *cursor, id uint64, err error, use func()) {
	r.used -= readChunkBytes
	switch {
	case c.reads.id != id:
		r.wake(c) // there may be no newer read that would wake it
	case err != nil:
		c.reads.running = false
		r.retryLater(c) // a storage failure is about to end the process
		r.log.Error("cannot read messages for dispatch", "subscription", c.name, "error", err)
	default:
		c.reads.running = false
		use()
		r.wake(c)
	}
	r.admitWaiters()
}

// readNew reads the messages after those that are dispatched or buffered.
func (r *readAhead) readNew(c *cursor) {
	id, sub := r.beginRead(c), c.sub
	from, head := max(c.next, c.reads.scanned)+1, c.topic.head
	n := int(min(max(minReadMessages, c.capacity()), maxReadMessages))
	if r.hasWaiters() {
		n = int(min(max(1, c.capacity()), maxQuantumMessages)) // the cursor might have to yield any more than that
	}
	paced := from <= c.replayEnd && r.pacer.active()
	if paced {
		n = min(n, pacedReadMessages)
	}
	r.pacer.read(paced, func(m *shard.Machine) {
		messages, atEnd, err := readPending(m, sub, from, n)
		scanned := from - 1
		switch {
		case atEnd:
			scanned = head // as of the start of the read
		case len(messages) > 0:
			scanned = messages[len(messages)-1].seq
		}
		r.epoch.Post(func() { r.endRead(c, id, err, func() { r.bufferNew(c, messages, scanned) }) })
	})
}

func (r *readAhead) bufferNew(c *cursor, messages []message, scanned uint64) {
	c.reads.scanned = max(c.reads.scanned, scanned)
	r.push(c, &c.reads.ahead, messages)
}

// readRedeliveries reads waiting messages, starting with the missing one.
func (r *readAhead) readRedeliveries(c *cursor) {
	id, sub, topic := r.beginRead(c), c.sub, c.topic.id
	seqs := make([]uint64, 0, min(minReadMessages, c.deliveries.count(stageWaiting)))
	c.deliveries.each(func(dl *delivery) {
		if dl.stage == stageWaiting && dl.seq >= c.reads.missing && len(seqs) < cap(seqs) {
			seqs = append(seqs, dl.seq)
		}
	})
	r.reader.do(func(m *shard.Machine) {
		messages, err := readMessages(m, sub, topic, seqs)
		r.epoch.Post(func() { r.endRead(c, id, err, func() { r.bufferRedeliveries(c, seqs, messages) }) })
	})
}

// bufferRedeliveries buffers the result of reading seqs, and takes messages that were not found out of dispatch.
func (r *readAhead) bufferRedeliveries(c *cursor, seqs []uint64, messages []message) {
	for len(c.reads.redeliveries) > 0 {
		r.pop(c, &c.reads.redeliveries)
	}
	r.push(c, &c.reads.redeliveries, messages)
	found := 0
	for _, seq := range seqs {
		if found < len(messages) && messages[found].seq == seq {
			found++
			continue
		}
		if found == len(messages) && found > 0 {
			return // the read may have stopped at its size limit
		}
		switch dl := c.deliveries.find(seq); {
		case dl == nil || dl.stage != stageWaiting:
		case r.machine.IsSettled(c.sub, seq):
			c.deliveries.setStage(dl, stageFree) // dropped during the read
		default:
			r.log.Error("a message of the backlog is missing from storage", "subscription", c.name, "seq", seq)
			c.deliveries.setStage(dl, stageParked)
		}
	}
}

// tailFetch is a byte range of a large message's tail that a router has requested and not yet received.
type tailFetch struct {
	seq         uint64
	offset, end uint64
}

// maxFetches bounds the outstanding fetches of a link.
const maxFetches = 256

// fetchTail queues a fetch. It does not need the delivery, which an earlier leader may have made.
func (r *readAhead) fetchTail(s *session, m *pb.FetchTail) {
	l := s.links.byKey[linkKey{m.Sub, m.Gen}]
	if l == nil || l.implicit {
		s.send(&rpc.TailChunk{Sub: m.Sub, Gen: m.Gen, Seq: m.Seq, Offset: m.Offset, Gone: true})
		return
	}
	if len(l.fetches) == maxFetches {
		s.reset("too many outstanding fetches on a link")
		return
	}
	l.fetches = append(l.fetches, tailFetch{m.Seq, m.Offset, m.Offset + min(m.Bytes, rpc.MaxFetchBytes)})
	r.fetchNext(l)
}

// fetchNext starts reading a link's next chunk, or queues the link for memory. A link reads one chunk at a time.
func (r *readAhead) fetchNext(l *link) {
	if l.fetching || l.state != linkAttached || len(l.fetches) == 0 {
		return
	}
	l.fetching = true
	if !r.reserve() || r.hasWaiters() {
		r.waitingLinks.push(l)
		return
	}
	r.readChunk(l)
}

func (r *readAhead) readChunk(l *link) {
	if l.state == linkClosed {
		return
	}
	r.used += readChunkBytes
	topic, f := l.cursor.topic.id, l.fetches[0]
	r.reader.do(func(m *shard.Machine) {
		chunk, last, err := readTail(m, topic, f.seq, f.offset)
		r.epoch.Post(func() {
			r.used -= readChunkBytes
			r.sendChunk(l, chunk, last, err)
			r.admitWaiters()
		})
	})
}

// sendChunk sends a chunk that has been read and starts on the next one.
func (r *readAhead) sendChunk(l *link, chunk []byte, last bool, err error) {
	if l.state == linkClosed {
		return
	}
	deleted := errors.Is(err, storage.ErrNotFound)
	if err != nil && !deleted {
		r.log.Error("cannot read the tail of a message", "subscription", l.name, "error", err)
		l.session.reset("storage failed")
		return
	}
	f := &l.fetches[0]
	chunk = chunk[:min(uint64(len(chunk)), f.end-f.offset)]
	m := cmp.Or(l.cursor.topic.recent.at(f.seq), &message{seq: f.seq})
	l.session.send(&rpc.TailChunk{
		Sub: l.sub, Gen: l.gen, Seq: f.seq, Offset: f.offset, Payload: chunk, Gone: deleted,
		PayloadID: l.cursor.payloadID(m, chunk),
	})
	f.offset += uint64(len(chunk))
	if deleted || last || f.offset == f.end {
		l.fetches = l.fetches[1:]
	}
	l.fetching = false
	r.fetchNext(l)
}
