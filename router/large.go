package router

import (
	"io"
	"sync"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/store"
)

// A captured message larger than MaxCaptured goes to the store in two: its beginning, which has all that a memory must know, and the rest, which the store reads as it
// comes in and at its own pace. From the store it comes back the same way.

const (
	// leastBeginning is what the beginning has at least.
	leastBeginning = 64 << 10
	// storeAhead is how far a streamed message may come in ahead of the store, which has some of it in its own memory.
	storeAhead = 256 << 10
)

// keepLarge gives a large message to the store, and direct subscribers their copies. Until the store has answered, what comes on the same link to the address waits
// in the route: it has its place behind.
func (r *route) keepLarge(d *delivery, b *endpoint.Batch) {
	beginning, from := d.beginning()
	if len(beginning) > MaxCaptured {
		d.refuse(rejected, amqp.Errorf(amqp.ErrCondMessageSizeExceeded, "what is in front of the body has more than %d bytes; a durable subscription on %q takes no more", MaxCaptured, r.address.name), b)
		return
	}
	r.p.mu.Lock()
	r.large = d
	r.p.mu.Unlock()
	rest := d.restFrom(from)
	d.mu.Lock()
	if aborted := d.answered; aborted || rest == nil { // while it was withheld
		d.mu.Unlock()
		if rest != nil {
			rest.Close()
		}
		r.goOn(d)
		d.refuse(released, nil, b)
		return
	}
	d.captured = true
	d.open++
	d.mu.Unlock()
	settled, key := d.settled, d.key
	r.distribute(d, b)
	r.p.router.store.Publish(store.Publish{Address: r.address.name, Type: d.expects, Payload: beginning, Tail: rest, Settled: settled, Receipt: largeReceipt{r, d}, Key: key})
}

// beginning copies the beginning of the message as the store gets it, and says where in its own bytes the rest begins. For who holds the bytes.
func (d *delivery) beginning() (b []byte, from int) {
	msg := d.msg.Bytes()
	if d.format != formatAMQP {
		from = min(leastBeginning, len(msg))
		return append(wrapped(nil, d.format, 0), msg[:from]...), from // see unwrapStream
	}
	var s amqp.Sections
	_, _ = s.ScanHead(msg) // it was scanned before
	for x := range amqp.SectionBody {
		from = max(from, s.Span(x).End)
	}
	const descriptor = 16 // at least so much of the body, so that it is seen where it begins
	from = min(max(from+descriptor, leastBeginning), len(msg))
	skipped := len(msg) - len(d.bare)
	return append(d.head[:len(d.head):len(d.head)], msg[skipped:from]...), from
}

// restFrom is the rest of the message; nil if it is aborted. For who holds the bytes.
func (d *delivery) restFrom(from int) store.Tail {
	if d.stream == nil {
		d.hold()
		return &heldRest{d: d, b: d.msg.Bytes()[from:]}
	}
	if t := d.stream.in.Tap(int64(from), storeAhead); t != nil {
		return t
	}
	return nil
}

// heldRest is the rest of a message that is all in memory.
type heldRest struct {
	d    *delivery
	b    []byte
	once sync.Once
}

func (h *heldRest) Read(b []byte) (int, error) {
	n := copy(b, h.b)
	if h.b = h.b[n:]; len(h.b) == 0 {
		return n, io.EOF
	}
	return n, nil
}

func (h *heldRest) OnReadable(func()) {}

func (h *heldRest) Close() {
	h.once.Do(func() {
		h.b = nil
		h.d.letGo()
	})
}

// largeReceipt is told what became of a large message.
type largeReceipt struct {
	r *route
	d *delivery
}

func (l largeReceipt) Done(a store.Result) {
	l.d.stored(a)
	l.r.goOn(l.d)
}

// goOn lets those go on that wait behind a large message.
func (r *route) goOn(d *delivery) {
	p := r.p
	p.mu.Lock()
	waits := false
	if r.large == d {
		r.large = nil
		waits = len(r.held) > 0
		r.letGoLocked()
	}
	p.mu.Unlock()
	if waits {
		p.router.held.add(r)
	}
}

// sendLarge sends a large message from the store: the rest is read while it goes out.
func (d *durable) sendLarge(m *store.Delivery, out *endpoint.Outgoing) error {
	rest := m.Tail
	feed := endpoint.NewFeed(out.Message, out.Tail, rest, func(bool) { rest.Close() })
	rest.OnReadable(feed.Fill)
	out.Tap, out.Message, out.Tail = feed.Tap, nil, nil
	_, err := d.link.Send(out, nil)
	if err != nil {
		feed.Close()
	}
	return err
}
