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

// minReadMessages is the minimum number of messages that a read for dispatch requests, unless other reads wait for memory.
const minReadMessages = 64

// readAhead supplies the dispatcher with messages, so that the leader's loop does not wait for the disk. Messages come from the
// cache of recent messages of the feed (the log that a cursor reads) if possible, and are otherwise read from disk. There are
// three kinds of reads:
//
//   - Reads for the scan, in which a cursor's core (dispatch.Cursor) goes through the backlog in order.
//   - Reads of waiting messages, which the scan has passed but no consumer has taken yet.
//   - Reads of tails, for routers. The tail is the part of a large message that is stored separately, in chunks.
//
// The cursors' buffers and the running reads together stay within Config.ReadBytes, except that one read is always allowed. Each
// running read reserves message.ChunkBytes, so the default of 16 MiB allows 64 reads of 256 KiB, or 16 reads when 12 MiB are
// buffered. When memory runs out, the buffers of blocked cursors (those that cannot send now) are discarded. If that is not
// enough, the cursor or link that needs the read is queued as a "waiter". Waiters get memory round-robin by user, and no new read
// overtakes them, so that one user cannot starve the others (G15).
//
// A replay is a cursor that reads old messages after a seek. The pacer (replay.Pacer) slows these reads in favor of live traffic.
// A paced read asks for memory only once the pacer allows the read, because the delay may last seconds.
type readAhead struct {
	*env
	wake, retryLater func(*cursor)
	pacer            *replay.Pacer

	// used is the buffered bytes, plus message.ChunkBytes for each running read and for each cursor that has been granted a read
	// (cursorReads.admitted).
	used           int64
	buffered       map[*cursor]struct{}
	waitingCursors queue.Fair[string, *cursor] // cursors that wait for memory, by user
	waitingLinks   queue.Fair[string, *link]   // links that wait for memory to read a tail, by user
	linkIsNext     bool                        // the last waiter to get memory was a cursor
}

// cursorReads is a cursor's read-ahead state.
type cursorReads struct {
	// The state of the reads for the core's sequential scan.
	ahead   readBuffer
	after   uint64 // the scan has passed this seq
	scanned uint64 // the buffer has every unsettled message from the scan's position up to this seq
	running bool
	id      uint64 // identifies the latest read; the results of earlier reads are ignored
	turn    replay.Turn
	// skipped counts the messages of ahead that the scan has passed without sending them since its last send, for example because
	// no consumer's selector matched. When memory is short, readNew uses skipped to size the next read.
	skipped int

	// waitingCache holds, by seq, messages that the scan has passed but that still wait for a consumer. Consumers take waiting
	// messages in any order, so each message would otherwise cost a read.
	waitingCache     map[uint64]*message.Message
	waitingCacheSize int64

	size      int64        // the bytes in ahead and waitingCache
	waiting   bool         // in readAhead.waitingCursors
	admitted  bool         // the cursor has waited, and memory for one read is reserved until the cursor is served
	postponed *waitingRead // a read that the core has requested and that waits for memory, or nil
}

// waitingRead is a request to read as many of seqs as fit in one read, always including waitingRead.wanted.
type waitingRead struct {
	seqs   []uint64
	wanted uint64
}

// readBuffer holds the results of reads, in order. No result is empty.
type readBuffer []readResult

type readResult struct {
	messages []message.Message // the messages that the scan has not passed
	// size is the memory of the whole read. The payloads share an allocation, and so can only be freed together.
	size int64
}

func (b readBuffer) len() (n int) {
	for _, read := range b {
		n += len(read.messages)
	}
	return n
}

// next returns the first message above the given seq, if that message is in memory. If m is nil, either the backlog has no
// further message (atEnd), or a read is needed.
func (r *readAhead) next(c *cursor, after uint64) (m *message.Message, atEnd bool) {
	cr := &c.reads
	if after < cr.after {
		r.discardAhead(c) // the scan has started again
	}
	r.passed(c, after)
	// Reads have covered the backlog up to cr.scanned. If cr.ahead is empty, no unsettled message is left in that range, so look
	// beyond it.
	from := max(after, cr.scanned)
	switch {
	case len(cr.ahead) > 0:
		m = &cr.ahead[0].messages[0]
	case from >= min(c.feed.head, c.end):
		return nil, true
	case !c.feed.recent.Covers(from):
		// The feed's cache does not reach back to this position, so it may lack the next message.
		return nil, false
	default:
		m = c.feed.recent.After(from)
	}
	switch {
	case m == nil || m.Seq > c.end:
		// There is no further message, or the subscription is suspended (full), and messages above c.end are not in its backlog.
		return nil, true
	case m.Payload == nil:
		// The cache has no payload, as for a message that was stored while the feed had no link.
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

// waiting returns the message at seq, which the scan has passed and which waits for a consumer. It returns nil if memory has no
// copy with the payload and the current annotations, so that a read is needed.
func (r *readAhead) waiting(c *cursor, seq uint64) *message.Message {
	for _, m := range [...]*message.Message{c.feed.recent.At(seq), c.reads.waitingCache[seq]} {
		// Use a copy only if its annotations are current, because an outcome may have changed them since the message was read.
		if m != nil && m.Payload != nil && m.AnnotationVersion() == r.machine.AnnotationVersion(c.sub, seq) {
			return m
		}
	}
	return nil
}

// sent releases a message that has been sent, and prefetches further messages if that is worthwhile.
func (r *readAhead) sent(c *cursor, seq uint64) {
	if c.backlog.scanned != nil {
		// The message came straight from the scan, and was never a waiting message.
		r.passed(c, seq)
		c.reads.skipped = 0
		r.prefetch(c)
	} else {
		r.removeFromWaitingCache(c, seq)
	}
}

// maxWaitingCacheBytes bounds cursorReads.waitingCache, which may exceed the bound by one read.
const maxWaitingCacheBytes = 8 << 20

// waitingCacheHasRoom reports whether a cursor's waiting cache may grow by size bytes.
func (r *readAhead) waitingCacheHasRoom(c *cursor, size int64) bool {
	return c.reads.waitingCacheSize+size <= maxWaitingCacheBytes && r.used+size <= r.cfg.ReadBytes/2
}

// cacheIfRoom adds a message that the scan has just skipped to the waiting cache, if there is memory. Older messages are not
// evicted to make room, because consumers need the older messages first.
func (r *readAhead) cacheIfRoom(c *cursor, m *message.Message) {
	cached := c.feed.recent.At(m.Seq)
	// A message that is in the feed's cache needs no second copy, unless it has annotations. Annotations belong to one
	// subscription, so the feed's cache lacks them.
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
	retained.Payload = bytes.Clone(m.Payload) // Copy the payload, or it would keep the allocation of the whole read alive.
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
		cr.ahead = nil // an empty slice would keep the array alive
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

// discardAhead empties cursorReads.ahead, and cancels the scan's running read.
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

// yield is called for a cursor that cannot send now. It discards the cursor's buffers if other cursors or links wait for memory.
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
	// Free memory goes to the waiters first. Otherwise the reads for a long backlog or a long tail would starve the waiters.
	return r.hasRoom() && !r.hasWaiters()
}

// mayRead reports whether there is memory for a read that the cursor starts now.
func (r *readAhead) mayRead(c *cursor) bool {
	if c.reads.admitted {
		r.cancelAdmission(c) // the read takes over the reserved memory
		return true
	}
	return r.makeRoom()
}

// cancelAdmission frees the memory that readAhead.admit has reserved for a cursor, if any.
func (r *readAhead) cancelAdmission(c *cursor) {
	if c.reads.admitted {
		c.reads.admitted = false
		r.used -= message.ChunkBytes
	}
}

// admitWaiters hands free memory to waiting cursors and links, alternating between the two.
func (r *readAhead) admitWaiters() {
	for r.hasWaiters() && r.hasRoom() {
		// Memory usually becomes free for one read at a time, so linkIsNext continues the alternation across calls.
		admitLink := !r.waitingLinks.IsEmpty() && (r.linkIsNext || r.waitingCursors.IsEmpty())
		r.linkIsNext = !admitLink
		if admitLink {
			r.readChunk(r.waitingLinks.Pop())
		} else {
			r.admit(r.waitingCursors.Pop())
		}
	}
}

// admit reserves the memory for one read for a cursor that has waited, and wakes the cursor.
func (r *readAhead) admit(c *cursor) {
	c.reads.waiting = false
	c.reads.admitted = true
	r.used += message.ChunkBytes
	r.wake(c) // the scan requests the read again if necessary

	read := c.reads.postponed
	if read == nil {
		return
	}
	c.reads.postponed = nil
	if c.links > 0 {
		// The core requested this read for a particular consumer, so start the read directly. If the core had to ask again, it
		// would ask on behalf of the next consumer in turn, and the original consumer could starve (G14).
		r.readWaiting(c, *read)
	} else {
		// The cursor has no link, so skip the read. Report it as done, because the core assumes that the read is running and
		// requests no other until then.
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

// requestNew starts a read for the messages that readAhead.next did not find in memory. The cursor is woken afterwards.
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

// mayOverflow reports whether a replay's backlog gets new messages and is more than half full. Such a replay is not paced,
// because new messages may arrive faster than the pacer lets old ones out. The subscription would then drop or reject messages
// although the consumer could keep up.
func (r *readAhead) mayOverflow(c *cursor) bool {
	if c.feed.head <= c.replayEnd {
		return false
	}
	backlog, limits, _ := r.machine.Usage(c.sub)
	doubled := backlog.Add(backlog)
	return shard.Excess(limits, doubled) != shard.Totals{}
}

// awaitsTurn reports whether the pacer delays a cursor's next read. If so, the pacer wakes the cursor when the read is due.
func (r *readAhead) awaitsTurn(c *cursor) bool {
	if !r.isPaced(c) {
		return false
	}
	// The pacer calls this function when the cursor's turn comes. A cursor that has no link by then declines the turn.
	return !r.pacer.IsDue(&c.reads.turn, c.payer, func() bool {
		r.wake(c)
		return c.links > 0
	})
}

// prefetch reads the next part of the backlog while the current part is being sent, if memory is free. It applies to any cursor
// that is too far behind for the feed's cache (isReplaying below), and not only to a replay after a seek.
func (r *readAhead) prefetch(c *cursor) {
	cr := &c.reads
	isReplaying := cr.scanned > cr.after && cr.scanned < c.feed.head && !c.feed.recent.Covers(cr.scanned)
	// The scan consumes messages faster than they are read, so keep reading until more than two chunks are buffered.
	isBufferLow := cr.size-cr.waitingCacheSize <= 2*message.ChunkBytes
	if !isReplaying || !isBufferLow || cr.running {
		return
	}
	// Unlike a read that is needed now, a prefetch neither discards other buffers nor waits for memory.
	if !r.hasRoom() || r.hasWaiters() {
		return
	}
	buffered := cr.ahead.len()
	// Read only if the consumers can take more than is buffered. A paced replay reads only when the pacer allows.
	if buffered < c.core.Capacity(buffered+1) && !r.isPaced(c) {
		r.readNew(c)
	}
}

// readNew starts reading the messages that follow the scanned and buffered messages.
func (r *readAhead) readNew(c *cursor) {
	cr := &c.reads
	cr.running = true
	cr.id++
	r.used += message.ChunkBytes
	// The read runs off the loop, so copy the fields that the read needs.
	id := cr.id
	sub := c.sub
	from := max(cr.after, cr.scanned) + 1
	head := c.feed.head
	wanted := c.core.Capacity(message.MaxRead)
	n := max(minReadMessages, wanted)
	if r.hasWaiters() {
		// Memory is short, so read only what the cursor can send, because readAhead.yield would discard the rest. But a scan that
		// skips messages would then need many tiny reads. So read at least as many messages as the scan has skipped since its
		// last send, which doubles the size of each read until a message is sent.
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
			scanned = head // the head as of the start of the read
		case len(messages) > 0:
			scanned = messages[len(messages)-1].Seq
		}
		r.epoch.Post(func() {
			if cr.id != id {
				r.endRead(c, nil) // The read was canceled. Wake the cursor anyway, because there may be no newer read that would.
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

// endRead releases the memory that a read has reserved, and wakes the cursor.
func (r *readAhead) endRead(c *cursor, err error) {
	r.used -= message.ChunkBytes
	if err != nil {
		r.retryLater(c) // Do not retry at once. The storage has failed, which is about to end the process.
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
			// Discard the result in two cases. If the last link closed during the read, the cursor needs no messages. If an edit
			// of the subscription has moved the cursor to another feed, the result may be incomplete, and the core asks again.
			if err == nil && c.links > 0 && c.feed.id == feed {
				r.bufferWaiting(c, messages, deleted)
			}
			c.core.ReadDone()
			r.endRead(c, err)
		})
	})
}

// bufferWaiting adds the result of a read to the waiting cache, and tells the core not to send the messages that were not found.
func (r *readAhead) bufferWaiting(c *cursor, messages []message.Message, deleted []uint64) {
	if !r.waitingCacheHasRoom(c, 0) {
		r.clearWaitingCache(c) // Make room by evicting the cached messages, which no consumer has wanted so far.
	}
	for i := range messages {
		r.addToWaitingCache(c, &messages[i])
	}
	for _, seq := range deleted {
		if e := c.find(seq); e != nil && e.State == dispatch.Waiting {
			// The core still wants to send this message, but storage no longer has it. Usually the message was dropped during the
			// read, and the cursor is about to be notified of the drop. If the message is not settled, it should still exist.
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

// fetchTail queues a router's request for part of a tail. It does not check that this leader delivered the message, because an
// earlier leader may have. If the link has ended (it is unknown, or only an implicit stand-in), the answer is Gone.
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
				r.readChunk(l) // The cursor has moved to another feed, and the old feed may have deleted the message, so read again.
				return
			}
			r.sendChunk(l, chunk, last, err)
			r.admitWaiters()
		})
	})
}

// sendChunk sends a chunk that has been read, and starts reading the next chunk.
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
	// A nonzero PayloadID lets the router cache a chunk that several subscriptions receive. cursor.payloadID needs the message's
	// seq, and whether other feeds store the message too (Message.Shared). If the feed's cache lacks the message, pass a stub in
	// which Shared is false.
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
