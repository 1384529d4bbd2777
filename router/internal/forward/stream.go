package forward

import (
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/account"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// A message above the connection's stream threshold is forwarded while it arrives. Its Delivery holds the first part,
// by which it is routed, and a stream that each copy reads independently. A client gets the outcome only after the last
// byte, even if the message was rejected at its start: go-amqp does not look for an outcome before it has sent
// everything, and would wait forever. If the publisher aborts the message, it gets no outcome and the copies are
// aborted too.

const (
	// StreamBuffer is how many bytes of a streamed message may arrive while a copy waits for credit. It is a quarter of
	// the default subscriber window.
	StreamBuffer = 4 << 20
)

// stream is the additional state of a delivery that is forwarded while it arrives.
type stream struct {
	in         *endpoint.Stream
	party      streamParty   // set before it is distributed
	publisher  *Publisher    // stays charged while the bytes are needed, because in refers to its link; nil for a router's copy
	retained   *endpoint.Tap // pins the bytes for copies that wait; may be nil
	heldCopies int           // references of copies that their subscribers pay for (idlestream.go); guarded by Delivery.mu
	arriving   bool          // not yet complete, aborted, or refused to another router; guarded by Delivery.mu
}

// startStream adds the arriving stream as a pending part of d.
func (d *Delivery) startStream(in *endpoint.Stream) {
	in.SetData(d)
	d.stream = &stream{in: in, retained: in.Tap(0, StreamBuffer), arriving: true}
	d.outcome.pending++
}

// streamOrder serializes the distribution of streamed messages, so that all queues of this router have them in the same
// order. Two streams that two queues had in opposite orders would each wait for the other to end (see package
// endpoint). There is no such order between routers, where only Window.Timeout breaks the deadlock. That is one reason
// to stream only what is too large to buffer.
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

// bufferUpTo lets n bytes of the message arrive while its copies wait for credit. The caller must hold a reference.
func (s *stream) bufferUpTo(n int64) {
	if s.retained != nil {
		s.retained.SetMaxLag(max(n, StreamBuffer))
	}
}

// release unpins the bytes. s may be nil.
func (s *stream) release() {
	if s == nil {
		return
	}
	if s.retained != nil {
		s.retained.Close()
		s.retained = nil
	}
	if s.publisher != nil {
		s.publisher.kept.Add(-1)
		s.publisher = nil
	}
}

// endStreamLocked stops waiting for the stream. It returns false if the delivery was not waiting for one.
func (d *Delivery) endStreamLocked() bool {
	if d.stream == nil || !d.stream.arriving {
		return false
	}
	d.stream.arriving = false
	return true
}

// StreamEnded handles the end of a streamed message. whole is false if the sender aborted it.
func (d *Delivery) StreamEnded(whole bool, b *endpoint.Batch) {
	d.mu.Lock()
	switch {
	case !d.endStreamLocked():
		// abort has already ended the stream's part, because the message was refused to another router.
		d.mu.Unlock()
	case whole:
		d.finish(b)
	default:
		d.outcome.pending--
		first := !d.outcome.reported
		d.outcome.reported = true // aborting has settled it, so no outcome is sent
		from := d.source.origin
		d.mu.Unlock()
		if first {
			from.aborted(d, b)
		}
	}
}

// aborted implements origin: it returns the credit of the aborted message.
func (p *Publisher) aborted(d *Delivery, b *endpoint.Batch) { p.returnCredit(d, true, b) }

func (r *route) aborted(d *Delivery, b *endpoint.Batch) {
	r.p.returnCredit(d, r.releaseSlot(), b)
	r.largeDone(d)
}

func (p *Publisher) returnCredit(d *Delivery, refund bool, b *endpoint.Batch) {
	p.open.remove(d)
	p.mu.Lock()
	delete(p.settledEarly, d.source.ref)
	p.mu.Unlock()
	if refund {
		p.link.Grant(1, b)
	}
}

// streamCopy is a copy of a streamed message that is being sent.
type streamCopy struct {
	d            *Delivery // the copy holds no reference to it, so d.stream.in may be nil
	in           *endpoint.Stream
	tap          *endpoint.Tap
	ref          endpoint.SendRef
	unsettled    bool
	user         userID
	blocksOthers bool   // the link has taken a later message of another user
	unhold       func() // ends the subscriber's charge; nil while the copy paces its publisher (idlestream.go)
}

// streamCopies tracks the streamed copies of a send queue, whose lock guards it.
type streamCopies struct {
	all     []streamCopy
	frames  uint64    // Sender.FramesWritten at the last check
	since   time.Time // when frames last changed, or there was nothing to send
	stalled bool      // a copy has been dropped since then
	slow    slowStreams

	framesAtTick uint64 // Sender.FramesWritten at the last tick that found a copy to send
}

// tap returns a reader for the part of the stream that follows a copy's rewritten head, or nil if the bytes are gone. rest
// is the tail that follows that head in the first part.
func (d *Delivery) tap(rest []byte) *endpoint.Tap {
	return d.stream.in.Tap(int64(len(d.content.Buffer().Bytes())-len(rest)), 0)
}

// checkProgressLocked records whether the link has written anything since the last check.
func (q *SendQueue) checkProgressLocked(now time.Time) {
	if n := q.Link.FramesWritten(); n != q.streams.frames || q.streams.since.IsZero() {
		q.streams.frames = n
		q.streams.since = now
		q.streams.stalled = false
	}
}

// startedLocked starts tracking a streamed copy.
func (q *SendQueue) startedLocked(c streamCopy) {
	now := time.Now()
	q.checkProgressLocked(now)
	if len(q.streams.all) == 0 {
		// The timeout starts now, because the link had no stream to write before.
		q.streams.since = now
	}
	q.streams.all = append(q.streams.all, c)
}

// pruneStreamsLocked removes the finished copies, and reports whether any of the others has bytes to send.
func (q *SendQueue) pruneStreamsLocked() (lag bool) {
	left := q.streams.all[:0]
	for _, c := range q.streams.all {
		if !c.tap.Done() {
			left = append(left, c)
			lag = lag || c.tap.Lag() > 0
		} else if c.unhold != nil {
			c.unhold()
		}
	}
	clear(q.streams.all[len(left):])
	q.streams.all = left
	return lag
}

// streamsStalledLocked reports whether the receiver has taken nothing since a streamed copy timed out. Further streams
// are then dropped at once.
func (q *SendQueue) streamsStalledLocked() bool {
	q.checkProgressLocked(time.Now())
	return q.streams.stalled
}

// cancelStalledLocked cancels and returns the streamed copies of a receiver that has taken nothing for Window.Timeout,
// because they hold up their publishers. Another router gets twice as long, since it may be waiting to time out a
// receiver of its own.
func (q *SendQueue) cancelStalledLocked(now time.Time) (stalled []streamCopy) {
	lag := q.pruneStreamsLocked()
	q.checkProgressLocked(now)
	if !lag {
		// The receiver has all that has arrived, so this time does not count against it.
		q.streams.since = now
	}
	timeout := q.window.Timeout
	if q.Remote() {
		timeout *= 2
	}
	if now.Sub(q.streams.since) < timeout {
		return nil
	}
	q.streams.stalled = true
	for _, c := range q.streams.all {
		switch {
		case c.tap.Lag() == 0:
			q.streams.stalled = false // not the receiver's fault: this copy is waiting for its publisher, and blocks the others
		case q.cancelCopyLocked(c):
			stalled = append(stalled, c)
		}
	}
	return stalled
}

// cancelCopyLocked withdraws a streamed copy, which the caller must pass to dropStreams. It returns false if that is too late.
func (q *SendQueue) cancelCopyLocked(c streamCopy) bool {
	if !q.Link.Cancel(c.ref) {
		return false
	}
	if c.unsettled {
		q.addUnsettledLocked(-1)
	}
	return true
}

// dropStreams counts and finishes canceled copies.
func (q *SendQueue) dropStreams(canceled []streamCopy, cause string) {
	for _, c := range canceled {
		q.dropped.Add(1)
		q.fwd.metrics.dropped.WithLabelValues(cause).Inc()
		if !c.unsettled {
			// The copy's part ended when it was settled.
			continue
		}
		// The receiver may have seen a part of the message.
		q.done(c.d, modified, nil, nil)
		if c.d.routing.balancer != nil {
			c.d.routing.balancer.Finished(q.main(), c.d, nil)
		}
	}
}

// incomingStreams tracks the progress of the streamed messages that clients are sending.
type incomingStreams struct {
	mu  sync.Mutex
	all map[*Delivery]progress

	fullEdges map[*endpoint.Budget]bool // those that had no memory at the last tick; see relieveEdges
}

type progress struct {
	size  int64
	since time.Time
	user  string // see setUser
}

func (s *incomingStreams) add(d *Delivery) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.all[d] = progress{since: time.Now()}
}

// setUser records who has published a message that comes from an edge.
func (s *incomingStreams) setUser(d *Delivery) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if p, ok := s.all[d]; ok {
		p.user = d.envelope.user
		s.all[d] = p
	}
}

func (s *incomingStreams) remove(d *Delivery) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.all, d)
}

// detachStalled detaches publishers that have stopped in the middle of a message, because the message blocks every link
// on which it is being sent. Time during which the router itself applies backpressure does not count.
func (s *incomingStreams) detachStalled(now time.Time, timeout time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for d, was := range s.all {
		in := d.stream.in
		link := in.Receiver()
		if size := in.Size(); size != was.size || link.Session().Backpressured() {
			s.all[d] = progress{size, now, was.user}
		} else if now.Sub(was.since) >= timeout {
			link.Detach(true, amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "no data received for %v in the middle of a message", timeout))
		}
	}
}

// relieveEdges frees memory for each edge that has had none for two ticks in a row. All users of an edge share its
// connection, which is not read meanwhile (G15). The user with the most unfinished messages loses all of them but one.
func (s *incomingStreams) relieveEdges() {
	type edgeUser struct {
		edge *endpoint.Budget
		user string
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	links := map[edgeUser][]*endpoint.Receiver{}
	heaviest := map[*endpoint.Budget]edgeUser{}
	for d, p := range s.all {
		if !account.IsUser(p.user) {
			// Only a message that a logged-in user has sent through an edge has a user here; see setUser.
			continue
		}
		link := d.stream.in.Receiver()
		key := edgeUser{link.Conn().Budget(), p.user}
		links[key] = append(links[key], link)
		if len(links[key]) > len(links[heaviest[key.edge]]) {
			heaviest[key.edge] = key
		}
	}
	wasFull := s.fullEdges
	s.fullEdges = map[*endpoint.Budget]bool{}
	for edge, key := range heaviest {
		const margin = 2 // percent; the reader resumes for a moment whenever a little is freed
		if edge.HasRoom(margin) {
			continue
		}
		s.fullEdges[edge] = true
		if wasFull[edge] {
			for _, link := range links[key][1:] {
				link.Detach(true, errTooManyUnfinished)
			}
		}
	}
}

var errTooManyUnfinished = amqp.Errorf(amqp.ErrCondResourceLimitExceeded,
	"the interior router has no memory for so many unfinished large messages of one user; send fewer at a time")
