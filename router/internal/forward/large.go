package forward

import (
	"io"
	"sync"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/store"
)

// A message larger than MaxInline goes to the store in two parts: a head with every section that the store must read,
// and a tail that the store reads at its own pace while it arrives. The store delivers it in the same two parts.

// storeBuffer is how many bytes a streamed message may arrive ahead of the store, which also has buffers of its own.
const storeBuffer = 256 << 10

// isLarge reports whether the store gets the message as a head and a tail. The caller must hold a reference.
func (d *Delivery) isLarge() bool { return d.stream != nil || d.content.Size() > MaxInline }

// receivedSize returns how many bytes of the message have arrived. The caller must hold a reference.
func (d *Delivery) receivedSize() int64 {
	if d.stream != nil {
		return d.stream.in.Size()
	}
	return int64(len(d.content.Buffer().Bytes()))
}

// storeLarge passes a large message to the store and gives direct subscribers their copies. To preserve order, later
// messages on the route wait until the store has returned a result.
func (r *route) storeLarge(d *Delivery, b *endpoint.Batch) {
	head, from := d.content.SplitForStore()
	if len(head) > MaxInline {
		d.abort(rejected, amqp.Errorf(amqp.ErrCondMessageSizeExceeded,
			"the header, annotations and properties exceed %d bytes, the limit for messages stored for %q", MaxInline, r.address.Name), b)
		return
	}
	r.p.mu.Lock()
	r.large = d
	r.largeHead = int64(cap(head))
	r.p.memory.Charge(r.largeHead)
	r.p.mu.Unlock()
	tail := d.tailFrom(from)
	d.mu.Lock()
	if aborted := d.outcome.reported; aborted || tail == nil { // aborted while it waited for admission
		d.mu.Unlock()
		if tail != nil {
			tail.Close()
		}
		r.largeDone(d)
		d.abort(released, nil, b)
		return
	}
	d.outcome.storing = true
	d.outcome.pending++
	r.p.fwd.exemptStored(d)
	d.mu.Unlock()
	publish := r.storePublish(d, head)
	publish.Tail = tail
	publish.Receipt = largeReceipt{r, d}
	r.distribute(d, b)
	r.p.fwd.store.Publish(publish)
}

// tailFrom returns the message from an offset on, or nil if it was aborted. The caller must hold a reference.
func (d *Delivery) tailFrom(from int) store.Tail {
	if d.stream == nil {
		d.Retain()
		return &bufferedTail{d: d, b: d.content.Buffer().Bytes()[from:]}
	}
	if t := d.stream.in.Tap(int64(from), storeBuffer); t != nil {
		return t
	}
	return nil
}

// bufferedTail is the store.Tail of a message that is entirely in memory.
type bufferedTail struct {
	d    *Delivery
	b    []byte
	once sync.Once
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
		t.d.Release()
	})
}

// largeReceipt is the store.Receipt of a large message.
type largeReceipt struct {
	r *route
	d *Delivery
}

func (l largeReceipt) Done(result store.Result) {
	l.d.storeDone(result)
	l.r.largeDone(l.d)
}

// largeDone unblocks the messages that wait behind the large message d.
func (r *route) largeDone(d *Delivery) {
	p := r.p
	p.mu.Lock()
	blocked := false
	// An aborted message can get here from both route.aborted and the store's receipt, and only the first call counts.
	if r.large == d {
		r.large = nil
		p.memory.Release(r.largeHead)
		blocked = len(r.blocked) > 0
		r.releaseAddressLocked()
	}
	p.mu.Unlock()
	if blocked {
		p.fwd.block(r)
	}
}
