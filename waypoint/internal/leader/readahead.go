package leader

import (
	"bytes"
	"cmp"
	"errors"

	"github.com/posthouse/posthouse/router/common/queue"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/dispatch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/leader/replay"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// minReadMessages is the least that a read for dispatch asks for, unless others wait for memory.
const minReadMessages = 64

// readAhead supplies the dispatcher with messages. It takes them from the topic's cache if it can, and otherwise reads
// them from disk into per-cursor buffers. It also reads the tails of large messages.
//
// The buffers and the running reads together stay within Config.ReadBytes, except that one read is always allowed.
// Cursors and links that find no memory wait, their users take turns, and no read overtakes them (G15). A paced replay
// asks for memory only when its turn has come, because it may wait for seconds.
type readAhead struct {
	*env
	wake, retryLater func(*cursor)
	pacer            *replay.Pacer

	used           int64 // buffered bytes, plus message.ChunkBytes for each running read and each admitted cursor
	buffered       map[*cursor]struct{}
	waitingCursors queue.Fair[string, *cursor] // by payer
	waitingLinks   queue.Fair[string, *link]   // by the payer of the cursor
	linkIsNext     bool                        // the last waiter to get memory was a cursor
}

// cursorReads is a cursor's read-ahead state.
type cursorReads struct {
	// For the scan.
	ahead   readBuffer
	after   uint64 // the scan has passed this seq
	scanned uint64 // ahead has every unsettled message between after and this seq
	running bool
	id      uint64 // of the latest read; the results of earlier ones are ignored
	turn    replay.Turn
	skipped int // messages that were read and passed over since the scan last sent one

	// waitingCache holds waiting messages by seq. Consumers take those in any order, so each would otherwise cost a read.
	waitingCache     map[uint64]*message.Message
	waitingCacheSize int64

	size      int64        // of ahead and aside
	waiting   bool         // in readAhead.waitingCursors
	admitted  bool         // it has waited, and the memory for one read is kept for it until it is served
	postponed *waitingRead // the core has asked for it, and there was no memory; may be nil
}

// waitingRead is a read of waiting messages: the one at wanted, and as many of the others as fit.
type waitingRead struct {
	seqs   []uint64
	wanted uint64
}

// readBuffer holds the results of reads, in order. None of them is empty.
type readBuffer []readResult

type readResult struct {
	messages []message.Message // those that the scan has not passed
	// size is that of the whole read. Its payloads share an allocation, so their memory is freed only together.
	size int64
}

// len returns the number of messages.
func (b readBuffer) len() (n int) {
	for _, read := range b {
		n += len(read.messages)
	}
	return n
}

// next returns the first message after a seq if it is in memory. Otherwise atEnd is false if a read is needed.
func (r *readAhead) next(c *cursor, after uint64) (m *message.Message, atEnd bool) {
	cr := &c.reads
	if after < cr.after {
		r.discardAhead(c) // the scan has started again
	}
	r.passed(c, after)
	// Reads have covered the backlog up to scanned. If ahead is empty, no unsettled message is left there.
	from := max(after, cr.scanned)
	switch {
	case len(cr.ahead) > 0:
		m = &cr.ahead[0].messages[0]
	case from >= min(c.feed.head, c.end):
		return nil, true
	case !c.feed.recent.Covers(from):
		// The cache begins later, so its first message may not be the next one.
		return nil, false
	default:
		m = c.feed.recent.After(from)
	}
	switch {
	case m == nil || m.Seq > c.end:
		// The topic continues beyond the end of a suspended backlog.
		return nil, true
	case m.Payload == nil:
		// The cache has only the position, as for a message that was stored while the topic had no link.
		return nil, false
	}
	return m, false
}

// passed releases the messages up to seq, which the scan has passed.
func (r *readAhead) passed(c *cursor, seq uint64) {
	cr := &c.reads
	cr.after = seq
	for len(cr.ahead) > 0 && cr.ahead[0].messages[0].Seq <= seq {
		r.pop(c)
	}
}

// waiting returns a waiting message with its current annotations, or nil if a read is needed.
func (r *readAhead) waiting(c *cursor, seq uint64) *message.Message {
	for _, m := range [...]*message.Message{c.feed.recent.At(seq), c.reads.waitingCache[seq]} {
		// An outcome may have changed the annotations since the message was read.
		if m != nil && m.Payload != nil && m.AnnotationVersion() == r.machine.AnnotationVersion(c.sub, seq) {
			return m
		}
	}
	return nil
}

// sent releases a message that has been sent, and reads ahead if that is worthwhile.
func (r *readAhead) sent(c *cursor, seq uint64) {
	if c.backlog.scanned != nil {
		// The message came straight from the scan. Otherwise it was a waiting one.
		r.passed(c, seq)
		c.reads.skipped = 0
		r.prefetch(c)
	} else {
		r.removeFromWaitingCache(c, seq)
	}
}

// maxWaitingCacheBytes bounds cursorReads.aside, which may exceed it by one read.
const maxWaitingCacheBytes = 8 << 20

// waitingCacheHasRoom reports whether a cursor may keep size more bytes aside.
func (r *readAhead) waitingCacheHasRoom(c *cursor, size int64) bool {
	return c.reads.waitingCacheSize+size <= maxWaitingCacheBytes && r.used+size <= r.cfg.ReadBytes/2
}

// cacheIfRoom retains a message that the scan has just passed over, if there is memory. If there is none, the older messages
// stay, because they are needed first.
func (r *readAhead) cacheIfRoom(c *cursor, m *message.Message) {
	cached := c.feed.recent.At(m.Seq)
	// The cache serves all subscriptions of the topic, so it has no annotations.
	isCached := cached != nil && cached.Payload != nil && m.Annotations == nil
	if !isCached && r.waitingCacheHasRoom(c, m.Memory()) {
		r.addToWaitingCache(c, m)
	}
	r.passed(c, m.Seq)
}

func (r *readAhead) addToWaitingCache(c *cursor, m *message.Message) {
	r.removeFromWaitingCache(c, m.Seq)
	cr := &c.reads
	if cr.waitingCache == nil {
		cr.waitingCache = map[uint64]*message.Message{}
	}
	retained := *m
	retained.Payload = bytes.Clone(m.Payload) // it shares an allocation with the rest of its read
	cr.waitingCache[m.Seq] = &retained
	cr.waitingCacheSize += m.Memory()
	cr.size += m.Memory()
	r.used += m.Memory()
	r.buffered[c] = struct{}{}
}

func (r *readAhead) removeFromWaitingCache(c *cursor, seq uint64) {
	if m := c.reads.waitingCache[seq]; m != nil {
		delete(c.reads.waitingCache, seq)
		c.reads.waitingCacheSize -= m.Memory()
		r.free(c, m.Memory())
	}
}

// pop releases the first message of a cursor's ahead buffer.
func (r *readAhead) pop(c *cursor) {
	cr := &c.reads
	cr.skipped++
	first := &cr.ahead[0]
	first.messages = first.messages[1:]
	if len(first.messages) > 0 {
		return
	}
	size := first.size
	*first = readResult{}
	cr.ahead = cr.ahead[1:]
	if len(cr.ahead) == 0 {
		cr.ahead = nil // an empty slice would still hold its array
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

// push appends the result of one read to a cursor's ahead buffer.
func (r *readAhead) push(c *cursor, messages []message.Message) {
	if len(messages) == 0 {
		return
	}
	var size int64
	for i := range messages {
		size += messages[i].Memory()
	}
	c.reads.ahead = append(c.reads.ahead, readResult{messages, size})
	c.reads.size += size
	r.used += size
	r.buffered[c] = struct{}{}
}

// discard empties a cursor's buffers.
func (r *readAhead) discard(c *cursor) {
	r.clearWaitingCache(c)
	r.discardAhead(c)
}

// discardAhead empties the buffer of a cursor's scan, and cancels the read for it.
func (r *readAhead) discardAhead(c *cursor) {
	cr := &c.reads
	r.free(c, cr.size-cr.waitingCacheSize)
	cr.ahead = nil
	cr.scanned = 0
	cr.running = false
	cr.id++
}

func (r *readAhead) clearWaitingCache(c *cursor) {
	if cr := &c.reads; cr.waitingCache != nil {
		r.free(c, cr.waitingCacheSize)
		cr.waitingCache = nil
		cr.waitingCacheSize = 0
	}
}

// yield discards the buffers of a blocked cursor if others wait for memory.
func (r *readAhead) yield(c *cursor) {
	if c.reads.size > 0 && r.hasWaiters() {
		r.discard(c)
	}
}

func (r *readAhead) hasWaiters() bool {
	return !r.waitingCursors.IsEmpty() || !r.waitingLinks.IsEmpty()
}

// hasRoom reports whether there is memory for another read. One read is always allowed.
func (r *readAhead) hasRoom() bool {
	return r.used == 0 || r.used+message.ChunkBytes <= r.cfg.ReadBytes
}

// makeRoom reports whether a read may start without waiting. If memory is short, it discards the buffers of blocked cursors.
func (r *readAhead) makeRoom() bool {
	if !r.hasRoom() {
		for c := range r.buffered {
			if !c.ready {
				r.discard(c)
			}
		}
	}
	// Free memory goes to the waiters first, or a long backlog or tail would starve them.
	return r.hasRoom() && !r.hasWaiters()
}

// mayRead reports whether there is memory for a read that the cursor starts now.
func (r *readAhead) mayRead(c *cursor) bool {
	if c.reads.admitted {
		r.cancelAdmission(c) // the read takes that memory
		return true
	}
	return r.makeRoom()
}

// cancelAdmission frees the memory that is kept for a cursor, if any.
func (r *readAhead) cancelAdmission(c *cursor) {
	if c.reads.admitted {
		c.reads.admitted = false
		r.used -= message.ChunkBytes
	}
}

// admitWaiters hands free memory to waiting cursors and links, alternating between the two.
func (r *readAhead) admitWaiters() {
	for r.hasWaiters() && r.hasRoom() {
		// Memory usually becomes free for one read at a time, so the alternation has to last from call to call.
		admitLink := !r.waitingLinks.IsEmpty() && (r.linkIsNext || r.waitingCursors.IsEmpty())
		r.linkIsNext = !admitLink
		if admitLink {
			r.readChunk(r.waitingLinks.Pop())
		} else {
			r.admit(r.waitingCursors.Pop())
		}
	}
}

// admit keeps the memory for one read for a cursor that has waited, and wakes it.
func (r *readAhead) admit(c *cursor) {
	c.reads.waiting = false
	c.reads.admitted = true
	r.used += message.ChunkBytes
	r.wake(c) // its scan requests a read again if it still needs one

	read := c.reads.postponed
	if read == nil {
		return
	}
	c.reads.postponed = nil
	if c.links > 0 {
		// If the core had to ask again, it would ask for its next consumer, and this one could starve (G14).
		r.readWaiting(c, *read)
	} else {
		// The core believes that its read is running, and asks for no other until that has ended.
		c.core.ReadDone()
	}
}

// awaitMemory queues a cursor until there is memory for a read.
func (r *readAhead) awaitMemory(c *cursor) {
	if !c.reads.waiting {
		c.reads.waiting = true
		r.waitingCursors.Push(c.payer, c)
	}
}

// requestNew reads the messages that next has not found, and wakes the cursor afterwards.
func (r *readAhead) requestNew(c *cursor) {
	if c.reads.running || c.reads.waiting || r.awaitsTurn(c) {
		return
	}
	if r.mayRead(c) {
		r.readNew(c)
	} else {
		r.awaitMemory(c)
	}
}

// isPaced reports whether the next read of a cursor's scan has to yield to live traffic.
func (r *readAhead) isPaced(c *cursor) bool {
	isReplay := max(c.reads.after, c.reads.scanned) < c.replayEnd
	return isReplay && r.pacer.Active() && !r.mayOverflow(c)
}

// mayOverflow reports whether a replay's backlog gets new messages and is more than half full. They may arrive faster
// than the pace, and the subscription would then drop or reject messages although its consumer could keep up.
func (r *readAhead) mayOverflow(c *cursor) bool {
	if c.feed.head <= c.replayEnd {
		return false
	}
	backlog, limits, _ := r.machine.Usage(c.sub)
	doubled := backlog.Add(backlog)
	return shard.Excess(limits, doubled) != shard.Totals{}
}

// awaitsTurn reports whether the pacer delays a cursor's next read. If so, the cursor is woken in its turn.
func (r *readAhead) awaitsTurn(c *cursor) bool {
	if !r.isPaced(c) {
		return false
	}
	return !r.pacer.IsDue(&c.reads.turn, c.payer, func() bool {
		r.wake(c)
		return c.links > 0
	})
}

// prefetch reads the next part of a replay while the current one is being sent, if memory is free.
func (r *readAhead) prefetch(c *cursor) {
	cr := &c.reads
	isReplaying := cr.scanned > cr.after && cr.scanned < c.feed.head && !c.feed.recent.Covers(cr.scanned)
	// Messages are sent or passed over faster than they are read, so reads follow each other until two are buffered.
	isBufferLow := cr.size-cr.waitingCacheSize <= 2*message.ChunkBytes
	if !isReplaying || !isBufferLow || cr.running {
		return
	}
	// Unlike a read that is needed now, a prefetch neither discards other buffers nor waits for memory.
	if !r.hasRoom() || r.hasWaiters() {
		return
	}
	buffered := cr.ahead.len()
	// Read only if the consumers can take more than is buffered. A paced replay reads in its turns alone.
	if buffered < c.core.Capacity(buffered+1) && !r.isPaced(c) {
		r.readNew(c)
	}
}

// readNew reads the messages after those that are scanned or buffered.
func (r *readAhead) readNew(c *cursor) {
	cr := &c.reads
	cr.running = true
	cr.id++
	r.used += message.ChunkBytes
	// The read runs off the loop, so it gets copies of the fields that it needs.
	id := cr.id
	sub := c.sub
	from := max(cr.after, cr.scanned) + 1
	head := c.feed.head
	wanted := c.core.Capacity(message.MaxRead)
	n := max(minReadMessages, wanted)
	if r.hasWaiters() {
		// The cursor has to yield what it cannot send. Skipped messages use no credit, so reads double among them.
		n = min(max(1, wanted, cr.skipped), maxQuantumMessages)
	}
	if r.isPaced(c) {
		cr.turn.Use()
		n = min(n, replay.PacedReadMessages)
	}
	r.reader.Do(c.payer, func(m *shard.Machine) {
		messages, atEnd, err := message.ReadPending(m, sub, from, n)
		scanned := from - 1
		switch {
		case atEnd:
			scanned = head // as of the start of the read
		case len(messages) > 0:
			scanned = messages[len(messages)-1].Seq
		}
		r.epoch.Post(func() {
			if cr.id != id {
				r.endRead(c, nil) // canceled; there may be no newer read that would wake the cursor
				return
			}
			cr.running = false
			if err == nil {
				cr.scanned = max(cr.scanned, scanned)
				r.push(c, messages)
			}
			r.endRead(c, err)
			if err == nil {
				r.prefetch(c)
			}
		})
	})
}

// endRead releases the reservation of a read, and wakes its cursor.
func (r *readAhead) endRead(c *cursor, err error) {
	r.used -= message.ChunkBytes
	if err != nil {
		r.retryLater(c) // a storage failure is about to end the process
		r.log.Error("cannot read messages for dispatch", "subscription", c.name, "error", err)
	} else {
		r.wake(c)
	}
	r.admitWaiters()
}

// readWaiting reads waiting messages for the core, as soon as there is memory.
func (r *readAhead) readWaiting(c *cursor, read waitingRead) {
	if !r.mayRead(c) {
		c.reads.postponed = &read
		r.awaitMemory(c)
		return
	}
	r.used += message.ChunkBytes
	sub := c.sub
	feed := c.feed.id
	r.reader.Do(c.payer, func(m *shard.Machine) {
		messages, deleted, err := message.ReadAt(m, sub, feed, read.seqs, read.wanted)
		r.epoch.Post(func() {
			// If the last link has closed during the read, the cursor has released its buffers and needs no new ones.
			// If it has moved to another topic, the read may lack messages, and the core asks again.
			if err == nil && c.links > 0 && c.feed.id == feed {
				r.bufferWaiting(c, messages, deleted)
			}
			c.core.ReadDone()
			r.endRead(c, err)
		})
	})
}

// bufferWaiting keeps the messages of a read, and takes those that it did not find out of dispatch.
func (r *readAhead) bufferWaiting(c *cursor, messages []message.Message, deleted []uint64) {
	if !r.waitingCacheHasRoom(c, 0) {
		r.clearWaitingCache(c) // no consumer has wanted these so far
	}
	for i := range messages {
		r.addToWaitingCache(c, &messages[i])
	}
	for _, seq := range deleted {
		if e := c.find(seq); e != nil && e.State == dispatch.Waiting {
			// Usually it was dropped during the read, and the cursor is about to hear of that.
			c.core.Withhold(e)
			if !r.machine.IsSettled(c.sub, seq) {
				r.log.Error("a message of the backlog is missing from storage", "subscription", c.name, "seq", seq)
			}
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
		s.Send(&rpc.TailChunk{Sub: m.Sub, Gen: m.Gen, Seq: m.Seq, Offset: m.Offset, Gone: true})
		return
	}
	if len(l.fetches) == maxFetches {
		s.Reset("too many outstanding fetches on a link")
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
	if !r.makeRoom() {
		r.waitingLinks.Push(l.cursor.payer, l)
		return
	}
	r.readChunk(l)
}

func (r *readAhead) readChunk(l *link) {
	if l.state == linkClosed {
		return
	}
	r.used += message.ChunkBytes
	feed := l.cursor.feed.id
	f := l.fetches[0]
	r.reader.Do(l.cursor.payer, func(m *shard.Machine) {
		chunk, last, err := message.ReadTail(m, feed, f.seq, f.offset)
		r.epoch.Post(func() {
			r.used -= message.ChunkBytes
			if l.state != linkClosed && l.cursor.feed.id != feed {
				r.readChunk(l) // the cursor has moved, so its old topic may have deleted the message
				return
			}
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
		l.session.Reset("storage failed")
		return
	}
	f := &l.fetches[0]
	chunk = chunk[:min(uint64(len(chunk)), f.end-f.offset)]
	// payloadID needs only the seq, and whether other topics store the message. That is known only if it is cached.
	m := cmp.Or(l.cursor.feed.recent.At(f.seq), &message.Message{Seq: f.seq})
	l.session.Send(&rpc.TailChunk{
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
