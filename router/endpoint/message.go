package endpoint

import (
	"math/bits"
	"sync"
	"sync/atomic"
)

// A Message is an immutable, reference-counted payload. A received Message is charged to the receiving connection's [Budget]
// until the last reference is released. The methods of Message are safe for concurrent use.
type Message struct {
	refs   atomic.Int32
	data   []byte
	buf    []byte // the whole buffer behind data, if the Message owns that buffer
	chunk  *chunk // the connection's read buffer that data points into, or nil
	budget *Budget
	charge int64
	// owner, if not nil, is released when the Message is freed. Only two kinds of Message have an owner, and releaseN tells them
	// apart by buf. A Message from NewBorrowedMessage has a nil buf. A Message that holds bytes read by a Feed has its own buf.
	owner Releaser

	holders holders
	extra   int64 // bytes added by ChargeExtra; guarded by holders.mu
}

// A Releaser owns the bytes of a [Message] made by [NewBorrowedMessage]. Release is called once, after the last reference to the
// Message is released. Release may run on any goroutine and with a connection's lock held, and so must not block or call into any
// connection.
type Releaser interface{ Release() }

// NewMessage returns a Message with one reference, which the caller must release. It takes ownership of payload and charges
// cap(payload) to budget, which may be nil.
func NewMessage(payload []byte, budget *Budget) *Message {
	m := &Message{data: payload, budget: budget, charge: int64(cap(payload))}
	m.refs.Store(1)
	budget.Charge(m.charge)
	return m
}

// NewBorrowedMessage returns a Message with one reference, which the caller must release. payload remains the property
// of owner, is not charged to any Budget, and must not change until owner.Release is called.
func NewBorrowedMessage(payload []byte, owner Releaser) *Message {
	m := borrowedMessages.Get().(*Message)
	m.data = payload
	m.owner = owner
	m.refs.Store(1)
	return m
}

var borrowedMessages = sync.Pool{New: func() any { return new(Message) }}

// Bytes returns the payload, which must not be modified and is valid only while the caller holds a reference.
func (m *Message) Bytes() []byte { return m.data }

// Retain adds a reference and returns m.
func (m *Message) Retain() *Message {
	m.refs.Add(1)
	return m
}

// Release drops a reference. After the last Release, the memory may be reused. Release panics if no reference is left.
func (m *Message) Release() { m.releaseN(1) }

func (m *Message) releaseN(n int32) {
	left := m.refs.Add(-n)
	if left > 0 {
		return
	}
	if left < 0 {
		panic("endpoint: Message released more often than retained")
	}
	m.budget.Release(m.charge + m.extra)
	m.extra = 0
	if m.chunk != nil {
		m.chunk.releaseForMessage(m.budget)
		m.chunk = nil
	}
	m.data = nil
	m.budget = nil
	m.charge = 0
	if m.owner != nil {
		m.owner.Release()
		m.owner = nil
		if m.buf == nil {
			borrowedMessages.Put(m)
			return
		}
	}
	switch pool, capacity := poolFor(cap(m.buf)); {
	case pool == nil || cap(m.buf) != capacity:
	case capacity <= 1<<maxClass:
		pool.Put(m)
		return
	default:
		pool.Put(&Message{buf: m.buf})
	}
	// m itself does not return to a pool, but a stale pointer in a reused slice may keep m from being garbage collected. Clear
	// m.buf, so that such a pointer does not keep a large buffer alive too. This is also why a buffer above 1 MiB is pooled in a
	// new Message.
	m.buf = nil
}

// A Message is pooled together with its buffer, so a small message costs a single pool access. Buffer sizes are powers of two up
// to 1 MiB, and then multiples of 1 MiB up to maxPooled. Larger buffers are left to the garbage collector.
const (
	minClass  = 8  // 256 B
	maxClass  = 20 // 1 MiB
	maxPooled = 16 << maxClass
)

var messagePools [maxClass - minClass + maxPooled>>maxClass]sync.Pool

// poolFor returns the pool with the smallest buffers that hold size bytes, and the capacity of those buffers. The pool is nil if
// size exceeds maxPooled.
func poolFor(size int) (pool *sync.Pool, capacity int) {
	if size > maxPooled {
		return nil, size
	}
	if size > 1<<maxClass {
		multiple := (size-1)>>maxClass + 1
		return &messagePools[maxClass-minClass+multiple-1], multiple << maxClass
	}
	class := bits.Len(uint(max(size, 1<<minClass) - 1))
	return &messagePools[class-minClass], 1 << class
}

// allocMessage returns an empty message with capacity for size bytes and one reference. The buffer is charged to budget.
func allocMessage(size int, budget *Budget) *Message {
	var m *Message
	pool, capacity := poolFor(size)
	if pool != nil {
		m, _ = pool.Get().(*Message)
	}
	if m == nil {
		m = &Message{buf: make([]byte, capacity)}
	}
	m.data = m.buf[:0]
	m.budget, m.charge = budget, int64(cap(m.buf))
	m.refs.Store(1)
	budget.Charge(m.charge)
	return m
}

// CopyMessage returns a Message with one reference, which the caller must release. It copies payload into a pooled
// buffer and charges that to budget, which may be nil.
func CopyMessage(payload []byte, budget *Budget) *Message {
	m := allocMessage(len(payload), budget)
	m.data = append(m.data, payload...)
	return m
}

// CopyPart is like CopyMessage for a part of m's payload. The copy is charged to the same Budget as m.
func (m *Message) CopyPart(part []byte) *Message { return CopyMessage(part, m.budget) }

// NewGrowingMessage returns an empty Message for Append, with one reference. The buffer is charged to budget, which may be nil.
func NewGrowingMessage(budget *Budget) *Message { return allocMessage(1<<10, budget) }

// Append appends header and then payload to m, which only the caller may reference. If the buffer is too small, Append releases m
// and returns a larger copy, so the caller must continue with the result.
func (m *Message) Append(header, payload []byte) *Message {
	m = m.grow(len(header)+len(payload), maxPooled)
	m.data = append(append(m.data, header...), payload...)
	return m
}

// sliceMessage returns a message that refers to payload without copying it. payload must be a slice of the read buffer ch.
func sliceMessage(payload []byte, ch *chunk, budget *Budget) *Message {
	ch.retainForMessage(budget)
	m := &Message{data: payload, chunk: ch, budget: budget}
	m.refs.Store(1)
	return m
}

// extend appends payload to m, which only the caller may reference, and returns m or a larger replacement (see grow). The buffer
// grows only as bytes arrive, so a peer cannot cause a large allocation just by claiming a large length.
func (m *Message) extend(payload []byte, maxSize uint64) *Message {
	m = m.grow(len(payload), maxSize)
	m.data = append(m.data, payload...)
	return m
}

// grow returns m, or a larger replacement, with capacity for n more bytes. m must not be shared. The buffer grows by doubling,
// but not beyond maxSize rounded up to a pooled buffer size.
func (m *Message) grow(n int, maxSize uint64) *Message {
	need := len(m.data) + n
	if need <= cap(m.buf) {
		return m
	}
	size := max(2*cap(m.buf), need)
	if uint64(size) > maxSize {
		size = max(int(maxSize), need)
	}
	big := allocMessage(size, m.budget)
	big.data = append(big.data, m.data...)
	m.Release()
	return big
}

// A chunk is a reference-counted read buffer. A message that fills a large part of a chunk references the chunk instead of being
// copied, and the reader moves on to a new chunk.
type chunk struct {
	refs     atomic.Int32
	messages atomic.Int32 // references held by messages
	b        []byte
}

const (
	smallChunk = 4 << 10
	largeChunk = 64 << 10
	// minSliceSize is the smallest payload that may reference its chunk.
	minSliceSize = largeChunk / 4
)

var smallChunks, largeChunks sync.Pool

func newChunk(size int) *chunk {
	var ch *chunk
	switch {
	case size <= smallChunk:
		if ch, _ = smallChunks.Get().(*chunk); ch == nil {
			ch = &chunk{b: make([]byte, smallChunk)}
		}
	case size <= largeChunk:
		if ch, _ = largeChunks.Get().(*chunk); ch == nil {
			ch = &chunk{b: make([]byte, largeChunk)}
		}
	default:
		ch = &chunk{b: make([]byte, size)}
	}
	ch.refs.Store(1)
	return ch
}

// canSlice reports whether a message should reference its payload in ch instead of copying it. A reference keeps the whole chunk
// in memory, so the payload must fill at least a quarter of the chunk.
func (ch *chunk) canSlice(payload []byte) bool {
	return len(payload) >= minSliceSize && len(payload) >= len(ch.b)/4
}

// retainForMessage adds a reference for a message that points into the chunk, and charges the chunk to budget in two ways. The
// total usage (Budget.Used) counts the whole chunk once, while any message references the chunk. The user's share (Budget.Held)
// counts the whole chunk for each message, because any single message keeps the chunk in memory.
func (ch *chunk) retainForMessage(budget *Budget) {
	budget.addHeld(int64(len(ch.b)))
	ch.refs.Add(1)
	if ch.messages.Add(1) == 1 {
		budget.use(int64(len(ch.b)))
	}
}

// releaseForMessage undoes retainForMessage.
func (ch *chunk) releaseForMessage(budget *Budget) {
	budget.addHeld(-int64(len(ch.b)))
	if ch.messages.Add(-1) == 0 {
		budget.use(-int64(len(ch.b)))
	}
	ch.release()
}

func (ch *chunk) release() {
	if ch.refs.Add(-1) > 0 {
		return
	}
	switch len(ch.b) {
	case smallChunk:
		smallChunks.Put(ch)
	case largeChunk:
		largeChunks.Put(ch)
	}
}

// shared reports whether messages reference the chunk. Only the reader may call it; since only the reader adds
// references, a false result stays valid.
func (ch *chunk) shared() bool { return ch.refs.Load() > 1 }
