package leader

import (
	"cmp"
	"errors"
	"io"
	"slices"
	"sync"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/store"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// This file is the only one that reads payloads from the state machine. Its functions do disk I/O and are safe to call
// off the loop.

// One read returns enough that the number of reads does not limit a replay, and little enough that many cursors can read
// at the same time.
const (
	maxReadMessages = 1024
	readChunkBytes  = 256 << 10
)

// readMessage reads one message. It returns storage.ErrNotFound if the message has been deleted.
func readMessage(m *shard.Machine, topic, seq uint64) (shard.Message, error) {
	msg, err := m.Message(topic, seq)
	if err == nil {
		msg.Payload, err = readPayload(m, &msg)
	}
	return msg, err
}

// readPayload reads the payload of one message. It returns storage.ErrNotFound if the message has been deleted.
func readPayload(m *shard.Machine, msg *shard.Message) ([]byte, error) {
	found, err := m.ReadPayloads([]shard.Message{*msg})
	if len(found) == 0 {
		return nil, cmp.Or(err, storage.ErrNotFound)
	}
	return found[0].Payload, nil
}

// readTail reads a chunk of a large message's tail, starting at offset. last is true if the chunk ends the message.
func readTail(m *shard.Machine, topic, seq, offset uint64) (chunk []byte, last bool, err error) {
	return m.ReadTail(topic, seq, offset)
}

// scanBacklog calls fn for each message of a backlog from a seq on, without its payload, until fn returns false. The
// message is valid only during the call. atEnd reports that fn has seen the last message.
func scanBacklog(m *shard.Machine, sub, from uint64, fn func(*shard.Message) bool) (atEnd bool, err error) {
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

// readPending reads up to n messages of a backlog from a seq on, with their annotations, and stops early after
// readChunkBytes. atEnd reports that the backlog has no further messages.
func readPending(m *shard.Machine, sub, from uint64, n int) (messages []message, atEnd bool, err error) {
	c := newReadChunk(m, sub)
	defer c.close()
	atEnd, err = scanBacklog(m, sub, from, func(stored *shard.Message) bool { return c.add(stored) && len(c.stored) < n })
	if err != nil {
		return nil, false, err
	}
	messages, err = c.finish()
	return messages, atEnd, err
}

// readMessages reads the messages at seqs, which must be sorted, with their annotations. After readChunkBytes it omits
// all but the one at wanted. deleted lists the seqs that have no message.
func readMessages(m *shard.Machine, sub, topic uint64, seqs []uint64, wanted uint64) (messages []message, deleted []uint64, err error) {
	found, err := m.MessagesAt(topic, seqs)
	if err != nil {
		return nil, nil, err
	}
	c := newReadChunk(m, sub)
	defer c.close()
	hasRoom := true
	for _, seq := range seqs {
		// found is the subsequence of seqs that still exists.
		if len(found) == 0 || found[0].Seq != seq {
			deleted = append(deleted, seq)
			continue
		}
		// A consumer waits for wanted, and would ask for the same read again without it.
		if hasRoom || seq == wanted {
			hasRoom = c.add(&found[0])
		}
		found = found[1:]
	}
	messages, err = c.finish()
	return messages, deleted, err
}

// readChunk collects the messages of one read, so that their payloads are read together.
type readChunk struct {
	machine  *shard.Machine
	reader   annotationReader
	stored   []shard.Message
	messages []message // one for each of stored
	size     int       // with messageOverhead
	err      error     // the first error from reading annotations
}

// readChunks holds closed chunks, because their arrays are larger than the payloads of small messages.
var readChunks = sync.Pool{New: func() any { return new(readChunk) }}

// newReadChunk returns an empty chunk. The caller must close it.
func newReadChunk(m *shard.Machine, sub uint64) *readChunk {
	c := readChunks.Get().(*readChunk)
	c.machine = m
	c.reader = newAnnotationReader(m, sub)
	return c
}

func (c *readChunk) close() {
	*c = readChunk{stored: emptied(c.stored), messages: emptied(c.messages)}
	readChunks.Put(c)
}

// add adds a message and reads its annotations. It reports whether the chunk takes more.
func (c *readChunk) add(stored *shard.Message) bool {
	msg := withoutPayload(stored)
	if c.err == nil {
		msg.annotations, c.err = c.reader.read(msg.seq)
	}
	c.stored = append(c.stored, *stored)
	c.messages = append(c.messages, msg)
	c.size += stored.PayloadLen() + msg.size() + messageOverhead
	return c.err == nil && c.size < readChunkBytes
}

// len returns the number of messages that were added.
func (c *readChunk) len() int { return len(c.stored) }

// finish reads the payloads, and returns the messages that have not been deleted in the meantime. The caller owns them.
func (c *readChunk) finish() ([]message, error) {
	if c.err != nil {
		return nil, c.err
	}
	found, err := c.machine.ReadPayloads(c.stored)
	messages := make([]message, 0, len(found))
	for _, msg := range c.messages {
		if len(found) > 0 && found[0].Seq == msg.seq {
			msg.payload = found[0].Payload
			messages = append(messages, msg)
			found = found[1:]
		}
	}
	return messages, err
}

// readPositions reads the messages at seqs without their payloads. It omits deleted messages.
func readPositions(m *shard.Machine, topic uint64, seqs []uint64) (messages []message, err error) {
	for _, seq := range seqs {
		stored, err := m.Message(topic, seq)
		if errors.Is(err, storage.ErrNotFound) {
			continue
		}
		if err != nil {
			return nil, err
		}
		messages = append(messages, withoutPayload(&stored))
	}
	return messages, nil
}

// oldest is the time at which the oldest message of a backlog was stored.
type oldest struct {
	time int64
	ok   bool // false if the backlog is empty
}

func readOldest(m *shard.Machine, sub uint64) (oldest, error) {
	msg, ok, err := m.Oldest(sub)
	return oldest{msg.Time, ok}, err
}

// storedTail implements store.Tail for a large message on disk.
type storedTail struct {
	machine    *shard.Machine
	topic, seq uint64
	offset     uint64 // of the next chunk
	chunk      []byte // read from disk and not yet returned
	last       bool   // chunk ends the message
}

// openTail returns a reader of the tail of a large message. It reads from disk only when it is read.
func openTail(m *shard.Machine, topic, seq uint64) store.Tail {
	return &storedTail{machine: m, topic: topic, seq: seq}
}

// Read fills b unless the message ends, because a short read would mean that more data is still to arrive.
func (t *storedTail) Read(b []byte) (n int, err error) {
	for n < len(b) {
		if len(t.chunk) == 0 {
			if t.last {
				return n, io.EOF
			}
			if t.chunk, t.last, err = readTail(t.machine, t.topic, t.seq, t.offset); err != nil {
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

// readPrepared reads the publishes of a prepared part.
func readPrepared(m *shard.Machine, p shard.PreparedPart) ([]rpc.PublishItem, error) {
	payload, err := m.Transactions.ReadPayload(p)
	if err != nil {
		return nil, err
	}
	return rpc.DecodePublishes(payload)
}

// selectMessages returns the messages, which are newest first, that match a selector. As on ingest, a malformed message
// matches, and so does any message if the selector cannot be parsed.
func selectMessages(m *shard.Machine, expression string, messages []shard.Message) ([]shard.Message, error) {
	parsed, err := selector.Parse(expression)
	if err != nil {
		return messages, nil
	}
	// The payloads are read oldest first, in the order in which they were stored.
	slices.Reverse(messages)
	messages, err = m.ReadPayloads(messages)
	slices.Reverse(messages)
	return slices.DeleteFunc(messages, func(msg shard.Message) bool {
		var head amqp.Sections
		_, err := head.ScanHead(msg.Payload)
		return err == nil && !parsed.Match(&head)
	}), err
}
