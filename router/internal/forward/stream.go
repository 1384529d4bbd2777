package forward

import (
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// A message larger than Config.StreamAbove is handed on while it comes in. It is a delivery like others, but its
// bytes are the beginning, from which it is routed, and a stream, which each outlet's copy reads by itself. It is answered when all is in, also one
// that is refused at its beginning: go-amqp, for one, looks for no answer before it has sent all, and would wait for ever. One that its publisher aborts
// is not answered at all, and its copies are aborted, too.

const (
	// StreamBuffer is how far a streamed message may come in while a copy of it waits for credit: a quarter of a subscriber's usual window.
	StreamBuffer = 4 << 20
)

// stream is what a delivery has more that is not all in.
type stream struct {
	in       *endpoint.Stream
	retained *endpoint.Tap // holds all bytes for copies that wait; nil if there are none to be held
	arriving bool          // neither all in nor aborted, nor refused to another node; guarded by delivery.mu
}

// startStream makes a delivery of one that is not all in.
func (d *Delivery) startStream(in *endpoint.Stream) {
	in.SetData(d)
	d.stream = &stream{in: in, retained: in.Tap(0, StreamBuffer), arriving: true}
	d.pending++
}

// streamOrder has streams handed to their outlets one after the other. Two that two outlets have in different orders would each wait for the end
// of the other (see the engine's package comment), so all outlets of this node have them in one order. Between nodes there is none: there it is
// the time that a copy may wait that ends it, which is one reason not to stream what can be held whole.
type streamOrder struct{ mu sync.Mutex }

func (o *streamOrder) begin(d *Delivery) {
	if d.stream != nil {
		o.mu.Lock()
	}
}

func (o *streamOrder) end(d *Delivery) {
	if d.stream != nil {
		o.mu.Unlock()
	}
}

// bufferUpTo lets n bytes of the message arrive while its copies wait for credit. Only the distributor may call it.
func (s *stream) bufferUpTo(n int64) {
	if keep := s.in.Tap(0, max(n, StreamBuffer)); keep != nil {
		s.release()
		s.retained = keep
	}
}

// streamComplete reports whether d is a streamed message of which nothing more will come.
func (d *Delivery) streamComplete() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.stream != nil && !d.stream.arriving
}

// release ends what is held for copies that wait.
func (s *stream) release() {
	if s != nil && s.retained != nil {
		s.retained.Close()
	}
}

// endStreamLocked says that a delivery does not wait for its stream any more. It returns false if it did not.
func (d *Delivery) endStreamLocked() bool {
	if d.stream == nil || !d.stream.arriving {
		return false
	}
	d.stream.arriving = false
	return true
}

// StreamEnded takes in the end of a streamed message.
func (d *Delivery) StreamEnded(whole bool, b *endpoint.Batch) {
	d.mu.Lock()
	switch {
	case !d.endStreamLocked():
		d.mu.Unlock()
	case whole:
		d.finish(b)
	default:
		d.pending--
		first := !d.answered
		d.answered = true // never: the publisher has settled it by aborting
		d.mu.Unlock()
		if first {
			d.from.aborted(d, b)
		}
	}
}

// aborted gives the publisher credit for another message in place of one that it has aborted.
func (p *Publisher) aborted(d *Delivery, b *endpoint.Batch) { p.returnCredit(d, true, b) }

func (r *route) aborted(d *Delivery, b *endpoint.Batch) {
	r.p.returnCredit(d, r.releaseSlot(), b)
	r.largeDone(d)
}

func (p *Publisher) returnCredit(d *Delivery, place bool, b *endpoint.Batch) {
	p.open.remove(d)
	p.mu.Lock()
	delete(p.settledEarly, d.ref)
	p.mu.Unlock()
	if place {
		p.link.Grant(1, b)
	}
}

// streamCopy is a copy of a streamed message that is on its way out.
type streamCopy struct {
	d         *Delivery
	tap       *endpoint.Tap
	ref       endpoint.SendRef
	unsettled bool // an outcome is due
}

// streamCopies are those of an outlet. All is guarded by outlet.mu.
type streamCopies struct {
	all     []streamCopy
	frames  uint64    // Sender.Moved when it was looked at
	since   time.Time // when that had changed, or there was nothing to send
	stalled bool      // since then one was given up
}

// tapLocked opens a copy's way to the bytes: what goes in front, and where the rest begins. It returns nil if there are none any more.
func (o *SendQueue) tapLocked(d *Delivery) *endpoint.Tap {
	rest := d.bare
	if o.Remote() {
		rest = d.body
	}
	return d.stream.in.Tap(int64(len(d.msg.Bytes())-len(rest)), 0)
}

// checkProgressLocked notes whether the receiver has taken anything since the last time.
func (o *SendQueue) checkProgressLocked(now time.Time) {
	if n := o.Link.FramesWritten(); n != o.streams.frames || o.streams.since.IsZero() {
		o.streams.frames, o.streams.since, o.streams.stalled = n, now, false
	}
}

// startedLocked notes a copy that is on its way.
func (o *SendQueue) startedLocked(c streamCopy) {
	now := time.Now()
	o.checkProgressLocked(now)
	if len(o.streams.all) == 0 {
		o.streams.since = now
	}
	o.streams.all = append(o.streams.all, c)
}

// pruneStreamsLocked forgets the copies that are done, and tells whether there is something to send of another.
func (o *SendQueue) pruneStreamsLocked() (lag bool) {
	left := o.streams.all[:0]
	for _, c := range o.streams.all {
		if !c.tap.Done() {
			left = append(left, c)
			lag = lag || c.tap.Lag() > 0
		}
	}
	clear(o.streams.all[len(left):])
	o.streams.all = left
	return lag
}

// streamsStalledLocked tells whether the receiver has taken nothing since copies were given up for that: no others need wait for it.
func (o *SendQueue) streamsStalledLocked() bool {
	o.checkProgressLocked(time.Now())
	return o.streams.stalled
}

// cancelStalledLocked takes out the copies of a receiver that has taken nothing for too long, though there is something: they hold up their publishers.
// Another node's may wait for a receiver of its own, which it gives up itself.
func (o *SendQueue) cancelStalledLocked(now time.Time) (stalled []streamCopy) {
	lag := o.pruneStreamsLocked()
	if o.checkProgressLocked(now); !lag {
		o.streams.since = now
	}
	patience := o.window.Timeout
	if o.Remote() {
		patience *= 2
	}
	if now.Sub(o.streams.since) < patience {
		return nil
	}
	o.streams.stalled = true
	for _, c := range o.streams.all {
		switch {
		case c.tap.Lag() == 0:
			o.streams.stalled = false // it is not the receiver's fault: this one, in front of others, gets no more from its publisher
		case o.Link.Cancel(c.ref):
			stalled = append(stalled, c)
			if c.unsettled {
				o.unsettled--
			}
		}
	}
	return stalled
}

// dropStreams ends copies of which a receiver takes nothing.
func (o *SendQueue) dropStreams(stalled []streamCopy) {
	for _, c := range stalled {
		o.fwd.metrics.dropped.WithLabelValues(dropTime).Inc()
		if !c.unsettled {
			continue
		}
		o.done(c.d, modified, nil, nil)
		if c.d.balancer != nil {
			c.d.balancer.Finished(o.main(), c.d, nil)
		}
	}
}

// incoming are the streamed messages that are coming in from clients; a ticker looks at them.
type incoming struct {
	mu  sync.Mutex
	all map[*Delivery]progress
}

type progress struct {
	size  int64
	since time.Time
}

func (h *incoming) add(d *Delivery) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.all[d] = progress{since: time.Now()}
}

func (h *incoming) remove(d *Delivery) {
	h.mu.Lock()
	defer h.mu.Unlock()
	delete(h.all, d)
}

// detachStalled detaches publishers that stop in the middle of a message: it keeps all others from the links that it goes out on.
func (h *incoming) detachStalled(now time.Time, patience time.Duration, full bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for d, was := range h.all {
		in := d.stream.in
		link := in.Receiver()
		if size := in.Size(); size != was.size || full || link.Session().Backpressured() {
			h.all[d] = progress{size, now}
		} else if now.Sub(was.since) >= patience {
			link.Detach(true, amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "nothing has come of the rest of a message for %v", patience))
		}
	}
}
