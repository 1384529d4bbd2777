package publisher

import (
	"io"
	"sync"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
)

// A message larger than delivery.MaxInline (1 MiB) goes to the store in two pieces. The head is the start of the message, with
// every section that the store must parse. The tail is the rest, which the store reads at its own pace, possibly while the tail
// is still arriving. The store delivers the message in the same two pieces.

// storeBuffer is how many bytes of a streamed message may be buffered ahead of the store, in addition to the store's own buffers.
const storeBuffer = 256 << 10

// receivedSize returns how many bytes of the message have arrived. The caller must hold a reference.
func (m *message) receivedSize() int64 {
	if m.IsStream() {
		return m.Stream().Size()
	}
	return int64(len(m.Content.Buffer().Bytes()))
}

// storeLarge passes a large message to the store and gives direct subscribers their copies. To preserve order, later
// messages on the route wait; see awaitsLargeLocked.
func (r *route) storeLarge(m *message, b *endpoint.Batch) {
	head, from := m.Content.SplitForStore()
	if len(head) > delivery.MaxInline {
		m.Refuse(delivery.Rejected, amqp.Errorf(amqp.ErrCondMessageSizeExceeded,
			"the header, annotations and properties exceed %d bytes, the limit for messages stored for %q", delivery.MaxInline, r.address.Name), b)
		return
	}
	r.p.mu.Lock()
	if r.large == nil {
		r.large = map[*message]int64{}
	}
	r.large[m] = int64(cap(head))
	r.p.memory.Charge(r.large[m])
	after := r.lastLarge
	r.lastLarge = nil
	r.p.mu.Unlock()
	tail := m.tailFrom(from)
	// The sender may have aborted the message while the message waited for admission.
	if aborted := m.Origin() == nil; aborted || tail == nil {
		if tail != nil {
			tail.Close()
		}
		r.largeDone(m)
		m.Refuse(delivery.Released, nil, b)
		return
	}
	m.storedInParts = true
	m.AwaitStore()
	m.skipPacingIfStored()
	publish := r.storePublish(m, head)
	publish.Tail = tail
	publish.Receipt = m
	publish.After = after
	publish.TailRead = func(read store.Predecessor) { r.largeRead(m, read) }
	r.distributeStored(m, b)
	r.p.manager.store.Publish(publish)
}

// tailFrom returns the bytes of the message from the given offset to the end, or nil if the message was aborted. The caller must
// hold a reference.
func (m *message) tailFrom(from int) store.Tail {
	if !m.IsStream() {
		m.Retain()
		return &bufferedTail{delivery: m.Delivery, b: m.Content.Buffer().Bytes()[from:]}
	}
	if t := m.Stream().Tap(int64(from), storeBuffer); t != nil {
		return t
	}
	return nil
}

// bufferedTail is the store.Tail of a message that is entirely in memory.
type bufferedTail struct {
	delivery *delivery.Delivery
	b        []byte
	once     sync.Once
}

func (t *bufferedTail) Read(b []byte) (int, error) {
	n := copy(b, t.b)
	if t.b = t.b[n:]; len(t.b) == 0 {
		return n, io.EOF
	}
	return n, nil
}

func (t *bufferedTail) OnReadable(func()) {}

func (t *bufferedTail) Close() {
	t.once.Do(func() {
		t.b = nil
		t.delivery.Release()
	})
}

// awaitsLargeLocked reports whether m must wait for the large messages that are being stored. A small message waits for their
// results. A large message waits only until the store has read them, because the store keeps large messages in order.
func (r *route) awaitsLargeLocked(m *message) bool {
	return len(r.large) > 0 && (r.lastLarge == nil || !m.IsLarge())
}

// largeRead lets the next large message follow m, which the store has read completely.
func (r *route) largeRead(m *message, read store.Predecessor) {
	r.p.mu.Lock()
	if _, isStoring := r.large[m]; isStoring {
		r.lastLarge = read
	}
	blocked := len(r.blocked) > 0
	r.p.mu.Unlock()
	if blocked {
		r.p.manager.block(r)
	}
}

// largeDone unblocks the messages that wait behind the large message m.
func (r *route) largeDone(m *message) {
	p := r.p
	p.mu.Lock()
	blocked := false
	// For an aborted message, both message.aborted and message.Done may call largeDone. Only the first call counts.
	if headBytes, isStoring := r.large[m]; isStoring {
		delete(r.large, m)
		if len(r.large) == 0 {
			r.lastLarge = nil
		}
		p.memory.Release(headBytes)
		blocked = len(r.blocked) > 0
		r.releaseAddressLocked()
	}
	p.mu.Unlock()
	if blocked {
		p.manager.block(r)
	}
}
