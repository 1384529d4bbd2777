package leader

// messageCache bounds the recently stored messages of all topics together, and evicts the oldest first. It has payloads
// only for topics with a link, so that a consumer that keeps up causes no disk reads. It has the positions for all
// topics, so that a limit can find the messages to drop without reading.
type messageCache struct {
	limit int64
	bytes int64
	order ring[*recentMessages] // one entry per cached message, oldest first
}

// recentMessages is one topic's part of the messageCache: all of its messages with a seq above base.
type recentMessages struct {
	base uint64
	list ring[message]
}

// newMessageCache returns an empty cache of limit bytes.
func newMessageCache(limit int64) *messageCache { return &messageCache{limit: limit} }

// newRecentMessages returns the empty part of a topic whose last message so far is at head.
func newRecentMessages(head uint64) recentMessages { return recentMessages{base: head} }

// size returns the approximate bytes that the cached messages take.
func (c *messageCache) size() int64 { return c.bytes }

// push adds the newest message of a topic.
func (c *messageCache) push(r *recentMessages, m message) {
	r.list.push(m)
	c.order.push(r)
	c.bytes += int64(len(m.payload)+len(m.address)) + messageOverhead
	for c.bytes > c.limit && c.order.len() > 0 {
		// The oldest message of the cache is the first one of its topic, which may be another topic.
		r := c.order.pop()
		old := r.list.pop()
		r.base = old.seq
		c.bytes -= int64(len(old.payload)+len(old.address)) + messageOverhead
		if r.list.len() == 0 {
			r.list = ring[message]{} // the buffer would take nearly as much memory as a subscription
		}
	}
}

// covers reports whether all messages above seq are cached.
func (r *recentMessages) covers(seq uint64) bool { return seq >= r.base }

// after returns the first cached message above seq, or nil. The pointer is valid until the next push.
func (r *recentMessages) after(seq uint64) *message {
	return r.firstWhere(seq, func(*message) bool { return true })
}

// at returns the cached message at seq, or nil.
func (r *recentMessages) at(seq uint64) *message {
	if seq == 0 {
		return nil
	}
	if m := r.after(seq - 1); m != nil && m.seq == seq {
		return m
	}
	return nil
}

// firstWhere returns the first cached message above seq that satisfies f, or nil. f must be monotonic.
func (r *recentMessages) firstWhere(seq uint64, f func(*message) bool) *message {
	i := r.list.search(func(m *message) bool { return m.seq > seq && f(m) })
	if i == r.list.len() {
		return nil
	}
	return r.list.at(i)
}

// arena copies payloads into a few large allocations.
type arena struct {
	chunk []byte
	size  int // of all messages copied so far, with messageOverhead
}

// Chunks grow with the arena, so that a few small messages do not pin a large allocation.
const (
	minArenaChunk = 4 << 10
	maxArenaChunk = 64 << 10
)

// copy returns a copy of b that is never nil.
func (a *arena) copy(b []byte) []byte {
	if a.chunk == nil || cap(a.chunk)-len(a.chunk) < len(b) {
		a.chunk = make([]byte, 0, max(min(max(minArenaChunk, a.size), maxArenaChunk), len(b)))
	}
	start := len(a.chunk)
	a.chunk = append(a.chunk, b...)
	a.size += len(b) + messageOverhead
	// The capacity is cut, so that an append to the copy cannot overwrite the next payload.
	return a.chunk[start:len(a.chunk):len(a.chunk)]
}
