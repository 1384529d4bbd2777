package message

import "github.com/posthouse/posthouse/router/common/queue"

// Cache holds the recently stored messages of all feeds (a feed is the log of one address and selector) within one memory limit,
// and evicts the oldest message first. Payloads are cached only for feeds that have an attached consumer, so that a consumer that
// keeps up causes no disk reads. The messages' metadata is cached for all feeds, so that a retention limit can find the messages
// to drop without a disk read.
type Cache struct {
	limit int64
	bytes int64
	order queue.Ring[*Recent] // for each cached message, oldest first, the Recent that holds it
}

// Recent is one feed's part of the Cache. Every message of the feed with a seq above base is in list. After Invalidate, list can
// also hold messages at or below base, which lookups ignore.
type Recent struct {
	base uint64
	list queue.Ring[Message]
}

// NewCache returns an empty cache of limit bytes.
func NewCache(limit int64) *Cache { return &Cache{limit: limit} }

// NewRecent returns an empty Recent for a feed whose last message has the seq head.
func NewRecent(head uint64) Recent { return Recent{base: head} }

// Push adds the newest message of a feed, and evicts old messages while the cache exceeds its limit.
func (c *Cache) Push(r *Recent, m Message) {
	r.list.Push(m)
	c.order.Push(r)
	c.bytes += int64(len(m.Payload)+len(m.Address)) + Overhead
	for c.bytes > c.limit && c.order.Len() > 0 {
		// Evict the oldest message of the whole cache, which may belong to another feed than the new message.
		r := c.order.Pop()
		old := r.list.Pop()
		r.base = max(r.base, old.Seq)
		c.bytes -= int64(len(old.Payload)+len(old.Address)) + Overhead
		if r.list.Len() == 0 {
			// Free the empty ring's buffer. Keeping it would cost an idle feed nearly as much memory as a subscription takes.
			r.list = queue.Ring[Message]{}
		}
	}
}

// Invalidate makes lookups treat the messages up to seq as not cached. The leader calls it when a replay has prepended messages
// to the feed, because the cached messages in that range may be stale. Their memory is freed only when Cache.Push evicts them.
func (r *Recent) Invalidate(seq uint64) { r.base = max(r.base, seq) }

// Covers reports whether all messages above seq are cached.
func (r *Recent) Covers(seq uint64) bool { return seq >= r.base }

// After returns the first cached message above seq, or nil. The pointer is valid until the next Cache.Push.
func (r *Recent) After(seq uint64) *Message {
	return r.firstWhere(seq, func(*Message) bool { return true })
}

// At returns the cached message at seq, or nil.
func (r *Recent) At(seq uint64) *Message {
	if seq == 0 {
		return nil
	}
	if m := r.After(seq - 1); m != nil && m.Seq == seq {
		return m
	}
	return nil
}

// firstWhere returns the first cached message above seq that satisfies f, or nil. The search is binary, so if f is true for a
// message, f must be true for all later messages.
func (r *Recent) firstWhere(seq uint64, f func(*Message) bool) *Message {
	i := r.list.Search(func(m *Message) bool { return m.Seq > max(seq, r.base) && f(m) })
	if i == r.list.Len() {
		return nil
	}
	return r.list.At(i)
}

// Arena copies the payloads that are about to be cached into a few large allocations, instead of one allocation per payload.
type Arena struct {
	chunk []byte
	size  int // bytes copied so far, plus Overhead for each message
}

// These bound the size of an Arena's next allocation. Within the bounds, the size equals the bytes copied so far, so that a few
// small messages do not pin a large allocation.
const (
	minArenaChunk = 4 << 10
	maxArenaChunk = 64 << 10
)

// Copy returns a copy of b that is never nil.
func (a *Arena) Copy(b []byte) []byte {
	if a.chunk == nil || cap(a.chunk)-len(a.chunk) < len(b) {
		a.chunk = make([]byte, 0, max(min(max(minArenaChunk, a.size), maxArenaChunk), len(b)))
	}
	start := len(a.chunk)
	a.chunk = append(a.chunk, b...)
	a.size += len(b) + Overhead
	// Limit the capacity, so that an append to the copy cannot overwrite the next payload.
	return a.chunk[start:len(a.chunk):len(a.chunk)]
}
