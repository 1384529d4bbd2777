package router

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
	// streamAhead is how far a streamed message may come in while a copy of it waits for credit: a quarter of a subscriber's usual window.
	streamAhead = 4 << 20
	// clientWindow and nodeWindow bound what may still come in of a message when it is held back. Between nodes messages share a window, and the way may be long.
	clientWindow = 1 << 20
	nodeWindow   = 4 << 20
)

// stream is what a delivery has more that is not all in.
type stream struct {
	in     *endpoint.Stream
	keep   *endpoint.Tap // holds all bytes for copies that wait; nil if there are none to be held
	coming bool          // neither all in nor aborted, nor refused to another node; guarded by delivery.mu
}

// streams makes a delivery of one that is not all in.
func (d *delivery) streams(in *endpoint.Stream) {
	in.SetData(d)
	d.stream = &stream{in: in, keep: in.Tap(0, streamAhead), coming: true}
	d.open++
}

// streamOrder has streams handed to their outlets one after the other. Two that two outlets have in different orders would each wait for the end
// of the other (see the engine's package comment), so all outlets of this node have them in one order. Between nodes there is none: there it is
// the time that a copy may wait that ends it, which is one reason not to stream what can be held whole.
type streamOrder struct{ mu sync.Mutex }

func (o *streamOrder) begin(d *delivery) {
	if d.stream != nil {
		o.mu.Lock()
	}
}

func (o *streamOrder) end(d *delivery) {
	if d.stream != nil {
		o.mu.Unlock()
	}
}

// bufferUpTo lets n bytes of the message arrive while its copies wait for credit. Only the distributor may call it.
func (s *stream) bufferUpTo(n int64) {
	if keep := s.in.Tap(0, max(n, streamAhead)); keep != nil {
		s.letGo()
		s.keep = keep
	}
}

// streamEnded reports whether d is a streamed message of which nothing more will come.
func (d *delivery) streamEnded() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.stream != nil && !d.stream.coming
}

// letGo ends what is held for copies that wait.
func (s *stream) letGo() {
	if s != nil && s.keep != nil {
		s.keep.Close()
	}
}

// endStreamLocked says that a delivery does not wait for its stream any more. It returns false if it did not.
func (d *delivery) endStreamLocked() bool {
	if d.stream == nil || !d.stream.coming {
		return false
	}
	d.stream.coming = false
	return true
}

// streamed takes in the end of a streamed message.
func (d *delivery) streamed(whole bool, b *endpoint.Batch) {
	d.mu.Lock()
	switch {
	case !d.endStreamLocked():
		d.mu.Unlock()
	case whole:
		d.finish(b)
	default:
		d.open--
		first := !d.answered
		d.answered = true // never: the publisher has settled it by aborting
		d.mu.Unlock()
		if first {
			d.from.withdrawn(d, b)
		}
	}
}

// withdrawn gives the publisher credit for another message in place of one that it has aborted.
func (p *publisher) withdrawn(d *delivery, b *endpoint.Batch) { p.restore(d, true, b) }

func (r *route) withdrawn(d *delivery, b *endpoint.Batch) {
	r.p.restore(d, r.place(), b)
	r.goOn(d)
}

func (in *directIn) withdrawn(d *delivery, _ *endpoint.Batch) { in.open.remove(d) } // it has got its credit at the beginning

func (p *publisher) restore(d *delivery, place bool, b *endpoint.Batch) {
	p.open.remove(d)
	p.mu.Lock()
	delete(p.early, d.ref)
	p.mu.Unlock()
	if place {
		p.link.Grant(1, b)
	}
}

// StreamEnded tells a publisher's message of its end.
func (h *clients) StreamEnded(r *endpoint.Receiver, st *endpoint.Stream, whole bool) {
	if d, ok := st.Data().(*delivery); ok {
		h.router.incoming.remove(d)
		d.streamed(whole, r.Conn().Batch())
	}
}

// StreamEnded tells a copy from another node of its end.
func (in *inbound) StreamEnded(r *endpoint.Receiver, st *endpoint.Stream, whole bool) {
	if d, ok := st.Data().(*delivery); ok {
		d.streamed(whole, r.Conn().Batch())
	}
}

// streamCopy is a copy of a streamed message that is on its way out.
type streamCopy struct {
	d     *delivery
	tap   *endpoint.Tap
	ref   endpoint.SendRef
	waits bool // an outcome is due
}

// streamCopies are those of an outlet. All is guarded by outlet.mu.
type streamCopies struct {
	all   []streamCopy
	moved uint64    // Sender.Moved when it was looked at
	since time.Time // when that had changed, or there was nothing to send
	dead  bool      // since then one was given up
}

// tapLocked opens a copy's way to the bytes: what goes in front, and where the rest begins. It returns nil if there are none any more.
func (o *outlet) tapLocked(d *delivery) *endpoint.Tap {
	rest := d.bare
	if o.remote() {
		rest = d.behind
	}
	return d.stream.in.Tap(int64(len(d.msg.Bytes())-len(rest)), 0)
}

// movesLocked notes whether the receiver has taken anything since the last time.
func (o *outlet) movesLocked(now time.Time) {
	if n := o.sender.FramesWritten(); n != o.streams.moved || o.streams.since.IsZero() {
		o.streams.moved, o.streams.since, o.streams.dead = n, now, false
	}
}

// startedLocked notes a copy that is on its way.
func (o *outlet) startedLocked(c streamCopy) {
	now := time.Now()
	o.movesLocked(now)
	if len(o.streams.all) == 0 {
		o.streams.since = now
	}
	o.streams.all = append(o.streams.all, c)
}

// copiesLocked forgets the copies that are done, and tells whether there is something to send of another.
func (o *outlet) copiesLocked() (lag bool) {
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

// deadLocked tells whether the receiver has taken nothing since copies were given up for that: no others need wait for it.
func (o *outlet) deadLocked() bool {
	o.movesLocked(time.Now())
	return o.streams.dead
}

// stalledLocked takes out the copies of a receiver that has taken nothing for too long, though there is something: they hold up their publishers.
// Another node's may wait for a receiver of its own, which it gives up itself.
func (o *outlet) stalledLocked(now time.Time) (stalled []streamCopy) {
	lag := o.copiesLocked()
	if o.movesLocked(now); !lag {
		o.streams.since = now
	}
	patience := o.window.time
	if o.remote() {
		patience *= 2
	}
	if now.Sub(o.streams.since) < patience {
		return nil
	}
	o.streams.dead = true
	for _, c := range o.streams.all {
		switch {
		case c.tap.Lag() == 0:
			o.streams.dead = false // it is not the receiver's fault: this one, in front of others, gets no more from its publisher
		case o.sender.Cancel(c.ref):
			stalled = append(stalled, c)
			if c.waits {
				o.unsettled--
			}
		}
	}
	return stalled
}

// giveUp ends copies of which a receiver takes nothing.
func (o *outlet) giveUp(stalled []streamCopy) {
	for _, c := range stalled {
		o.router.metrics.dropped.WithLabelValues(dropTime).Inc()
		if !c.waits {
			continue
		}
		o.done(c.d, modified, nil, nil)
		if c.d.any != nil {
			c.d.any.finished(o.main(), c.d, nil)
		}
	}
}

// incoming are the streamed messages that are coming in from clients; a ticker looks at them.
type incoming struct {
	mu  sync.Mutex
	all map[*delivery]progress
}

type progress struct {
	size  int64
	since time.Time
}

func (h *incoming) add(d *delivery) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.all[d] = progress{since: time.Now()}
}

func (h *incoming) remove(d *delivery) {
	h.mu.Lock()
	defer h.mu.Unlock()
	delete(h.all, d)
}

// look detaches publishers that stop in the middle of a message: it keeps all others from the links that it goes out on.
func (h *incoming) look(now time.Time, patience time.Duration, full bool) {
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
