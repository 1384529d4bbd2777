package message

import (
	"cmp"
	"errors"
	"io"
	"slices"
	"sync"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/queue"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// This file reads stored messages from disk. A message is identified by its feed (the ordered log that holds it) and its seq
// (sequence number), and sub is a subscription's ID. For a large message, the payload is only the first bytes, and the rest,
// called the tail, is read separately. The annotations here are those that a consumer has set with an outcome, which are stored
// for each subscription.

// MaxRead bounds the messages of one read, and ChunkBytes bounds its bytes. A read is large enough that the number of reads does
// not slow down a replay, and small enough that many cursors can read at the same time.
const (
	MaxRead    = 1024
	ChunkBytes = 256 << 10
)

// Read reads one message. It returns storage.ErrNotFound if the message has been deleted.
func Read(m *shard.Machine, feed, seq uint64) (shard.Message, error) {
	msg, err := m.Message(feed, seq)
	if err == nil {
		msg.Payload, err = ReadPayload(m, &msg)
	}
	return msg, err
}

// ReadPayload reads the payload of one message. It returns storage.ErrNotFound if the message has been deleted.
func ReadPayload(m *shard.Machine, msg *shard.Message) ([]byte, error) {
	found, err := m.ReadPayloads([]shard.Message{*msg})
	if len(found) == 0 {
		return nil, cmp.Or(err, storage.ErrNotFound)
	}
	return found[0].Payload, nil
}

// ReadTail reads a piece of a large message's tail, starting at offset, and reports whether that piece ends the message.
func ReadTail(m *shard.Machine, feed, seq, offset uint64) (chunk []byte, last bool, err error) {
	return m.ReadTail(feed, seq, offset)
}

// ScanBacklog calls fn for each message of a backlog with seq >= from, until fn returns false. The message has no payload, and is
// valid only during the call. atEnd reports that the scan has reached the end of the backlog.
func ScanBacklog(m *shard.Machine, sub, from uint64, fn func(*shard.Message) bool) (atEnd bool, err error) {
	it, err := m.Pending(sub, from)
	if err != nil {
		return false, err
	}
	var msg shard.Message
	for it.Next() {
		if msg = it.Message(); !fn(&msg) {
			return false, it.Close()
		}
	}
	return true, it.Close()
}

// ReadPending reads up to n messages of a backlog with seq >= from, with their annotations. The read stops early after
// ChunkBytes. atEnd reports that the backlog has no further messages.
func ReadPending(m *shard.Machine, sub, from uint64, n int) (messages []Message, atEnd bool, err error) {
	c := NewChunk(m, sub)
	defer c.Close()
	atEnd, err = ScanBacklog(m, sub, from, func(stored *shard.Message) bool { return c.Add(stored) && len(c.stored) < n })
	if err != nil {
		return nil, false, err
	}
	messages, err = c.Finish()
	return messages, atEnd, err
}

// ReadAt reads the messages at seqs, which must be sorted, with their annotations. Once it has read ChunkBytes, it skips all
// further messages except the message whose seq is wanted. It also returns the seqs whose messages have been deleted.
func ReadAt(m *shard.Machine, sub, feed uint64, seqs []uint64, wanted uint64) (messages []Message, deleted []uint64, err error) {
	found, err := m.MessagesAt(feed, seqs)
	if err != nil {
		return nil, nil, err
	}
	c := NewChunk(m, sub)
	defer c.Close()
	hasRoom := true
	for _, seq := range seqs {
		// MessagesAt keeps the order of seqs, and omits deleted messages.
		if len(found) == 0 || found[0].Seq != seq {
			deleted = append(deleted, seq)
			continue
		}
		// Read the message at wanted even if the chunk is full. A consumer is waiting for that message, so the caller would
		// otherwise request the same read again.
		if hasRoom || seq == wanted {
			hasRoom = c.Add(&found[0])
		}
		found = found[1:]
	}
	messages, err = c.Finish()
	return messages, deleted, err
}

// Chunk collects the messages of one read, so that their payloads are read together.
type Chunk struct {
	machine  *shard.Machine
	reader   annotationReader
	stored   []shard.Message
	messages []Message // parallel to stored
	size     int       // bytes, including Overhead for each message
	err      error     // the first error from reading annotations
}

// chunks is a pool of closed Chunks. With small messages, a Chunk's two slices take more memory than the payloads, so reusing the
// slices saves most of a read's allocation.
var chunks = sync.Pool{New: func() any { return new(Chunk) }}

// NewChunk returns an empty chunk. The caller must close it.
func NewChunk(m *shard.Machine, sub uint64) *Chunk {
	c := chunks.Get().(*Chunk)
	c.machine = m
	c.reader = newAnnotationReader(m, sub)
	return c
}

// Close puts the chunk back into its pool. The messages that Finish has returned stay valid.
func (c *Chunk) Close() {
	*c = Chunk{stored: queue.Emptied(c.stored), messages: queue.Emptied(c.messages)}
	chunks.Put(c)
}

// Add adds a message and reads its annotations. The result is false if the chunk is full or a read has failed.
func (c *Chunk) Add(stored *shard.Message) bool {
	msg := WithoutPayload(stored)
	if c.err == nil {
		msg.Annotations, c.err = c.reader.read(msg.Seq)
	}
	c.stored = append(c.stored, *stored)
	c.messages = append(c.messages, msg)
	c.size += stored.PayloadLen() + msg.Size() + Overhead
	return c.err == nil && c.size < ChunkBytes
}

// Len returns the number of messages that were added.
func (c *Chunk) Len() int { return len(c.stored) }

// Finish reads the payloads, and returns the messages that have not been deleted in the meantime. The caller owns the result.
func (c *Chunk) Finish() ([]Message, error) {
	if c.err != nil {
		return nil, c.err
	}
	found, err := c.machine.ReadPayloads(c.stored)
	messages := make([]Message, 0, len(found))
	for _, msg := range c.messages {
		if len(found) > 0 && found[0].Seq == msg.Seq {
			msg.Payload = found[0].Payload
			messages = append(messages, msg)
			found = found[1:]
		}
	}
	return messages, err
}

// ReadPositions reads the messages at seqs without their payloads. It omits deleted messages.
func ReadPositions(m *shard.Machine, feed uint64, seqs []uint64) (messages []Message, err error) {
	for _, seq := range seqs {
		stored, err := m.Message(feed, seq)
		if errors.Is(err, storage.ErrNotFound) {
			continue
		}
		if err != nil {
			return nil, err
		}
		messages = append(messages, WithoutPayload(&stored))
	}
	return messages, nil
}

// Oldest is the time at which the oldest message of a backlog was stored.
type Oldest struct {
	Time int64
	OK   bool // false if the backlog is empty
}

// ReadOldest reads when the oldest message of a subscription's backlog was stored.
func ReadOldest(m *shard.Machine, sub uint64) (Oldest, error) {
	msg, ok, err := m.Oldest(sub)
	return Oldest{msg.Time, ok}, err
}

// storedTail implements store.Tail for a large message on disk.
type storedTail struct {
	machine   *shard.Machine
	feed, seq uint64
	offset    uint64 // the position of the next chunk in the tail
	chunk     []byte // read from disk and not yet returned
	last      bool   // the tail's last piece has been read from disk
}

// OpenTail returns a reader for the tail of a large message. The reader does no disk I/O until Read is called.
func OpenTail(m *shard.Machine, feed, seq uint64) store.Tail {
	return &storedTail{machine: m, feed: feed, seq: seq}
}

// Read fills b completely unless the message ends. A short read would tell the caller to wait for more data, and storedTail never
// calls the OnReadable callback.
func (t *storedTail) Read(b []byte) (n int, err error) {
	for n < len(b) {
		if len(t.chunk) == 0 {
			if t.last {
				return n, io.EOF
			}
			if t.chunk, t.last, err = ReadTail(t.machine, t.feed, t.seq, t.offset); err != nil {
				return n, err
			}
			t.offset += uint64(len(t.chunk))
		}
		copied := copy(b[n:], t.chunk)
		t.chunk = t.chunk[copied:]
		n += copied
	}
	return n, nil
}

// OnReadable does nothing, because all of the tail is available.
func (t *storedTail) OnReadable(func()) {}

// Close releases the buffered chunk.
func (t *storedTail) Close() { t.chunk, t.last = nil, true }

// ReadPrepared reads the publishes that a transaction has prepared in this shard: stored, but not yet committed or aborted.
func ReadPrepared(m *shard.Machine, p shard.PreparedPart) ([]rpc.PublishItem, error) {
	payload, err := m.Transactions.ReadPayload(p)
	if err != nil {
		return nil, err
	}
	return rpc.DecodePublishes(payload)
}

// Select returns the messages that match a selector. The input and the result are ordered newest first. A malformed message
// matches, and every message matches if the selector cannot be parsed. Package ingest applies the same rules to a new publish.
func Select(m *shard.Machine, expression string, messages []shard.Message) ([]shard.Message, error) {
	parsed, err := selector.Parse(expression)
	if err != nil {
		return messages, nil
	}
	// The payloads are read oldest first, which is the order of storage.
	slices.Reverse(messages)
	messages, err = m.ReadPayloads(messages)
	slices.Reverse(messages)
	return slices.DeleteFunc(messages, func(msg shard.Message) bool {
		var head amqp.Sections
		_, err := head.ScanHead(msg.Payload)
		return err == nil && !parsed.Match(&head)
	}), err
}
