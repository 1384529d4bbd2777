package forward

import (
	"io"
	"sync"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/router/store"
)

// A captured message larger than MaxCaptured goes to the store in two: its beginning, which has all that a memory must know, and the rest, which the store reads as it
// comes in and at its own pace. From the store it comes back the same way.

const (
	// minHeadSize is what the beginning has at least.
	minHeadSize = 64 << 10
	// storeBuffer is how far a streamed message may come in ahead of the store, which has some of it in its own memory.
	storeBuffer = 256 << 10
)

// storeLarge gives a large message to the store, and direct subscribers their copies. Until the store has answered, what comes on the same link to the address waits
// in the route: it has its place behind.
func (r *route) storeLarge(d *Delivery, b *endpoint.Batch) {
	beginning, from := d.copyHead()
	if len(beginning) > MaxInline {
		d.abort(rejected, amqp.Errorf(amqp.ErrCondMessageSizeExceeded, "what is in front of the body has more than %d bytes; a durable subscription on %q takes no more", MaxInline, r.address.Name), b)
		return
	}
	r.p.mu.Lock()
	r.large = d
	r.p.mu.Unlock()
	rest := d.tailFrom(from)
	d.mu.Lock()
	if aborted := d.answered; aborted || rest == nil { // while it was withheld
		d.mu.Unlock()
		if rest != nil {
			rest.Close()
		}
		r.largeDone(d)
		d.abort(released, nil, b)
		return
	}
	d.storing = true
	d.pending++
	d.mu.Unlock()
	settled, key := d.settled, d.key
	r.distribute(d, b)
	r.p.fwd.store.Publish(store.Publish{Address: r.address.Name, Type: d.expects, Payload: beginning, Tail: rest, Settled: settled, Receipt: largeReceipt{r, d}, Key: key})
}

// copyHead copies the beginning of the message as the store gets it, and says where in its own bytes the rest begins. For who holds the bytes.
func (d *Delivery) copyHead() (b []byte, from int) {
	msg := d.msg.Bytes()
	if d.format != wire.FormatAMQP {
		from = min(minHeadSize, len(msg))
		return append(wire.AppendWrapper(nil, d.format, 0), msg[:from]...), from // see unwrapStream
	}
	var s amqp.Sections
	_, _ = s.ScanHead(msg) // it was scanned before
	for x := range amqp.SectionBody {
		from = max(from, s.Span(x).End)
	}
	const descriptor = 16 // at least so much of the body, so that it is seen where it begins
	from = min(max(from+descriptor, minHeadSize), len(msg))
	skipped := len(msg) - len(d.bare)
	return append(d.head[:len(d.head):len(d.head)], msg[skipped:from]...), from
}

// tailFrom is the rest of the message; nil if it is aborted. For who holds the bytes.
func (d *Delivery) tailFrom(from int) store.Tail {
	if d.stream == nil {
		d.Retain()
		return &bufferedTail{d: d, b: d.msg.Bytes()[from:]}
	}
	if t := d.stream.in.Tap(int64(from), storeBuffer); t != nil {
		return t
	}
	return nil
}

// bufferedTail is the rest of a message that is all in memory.
type bufferedTail struct {
	d    *Delivery
	b    []byte
	once sync.Once
}

func (h *bufferedTail) Read(b []byte) (int, error) {
	n := copy(b, h.b)
	if h.b = h.b[n:]; len(h.b) == 0 {
		return n, io.EOF
	}
	return n, nil
}

func (h *bufferedTail) OnReadable(func()) {}

func (h *bufferedTail) Close() {
	h.once.Do(func() {
		h.b = nil
		h.d.Release()
	})
}

// largeReceipt is told what became of a large message.
type largeReceipt struct {
	r *route
	d *Delivery
}

func (l largeReceipt) Done(a store.Result) {
	l.d.storeDone(a)
	l.r.largeDone(l.d)
}

// largeDone lets those go on that wait behind a large message.
func (r *route) largeDone(d *Delivery) {
	p := r.p
	p.mu.Lock()
	waits := false
	if r.large == d {
		r.large = nil
		waits = len(r.blocked) > 0
		r.releaseAddressLocked()
	}
	p.mu.Unlock()
	if waits {
		p.fwd.blocked.add(r)
	}
}
