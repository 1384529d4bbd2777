package router

import (
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/endpoint"
)

// outlet is where direct copies of messages go: a client's receiving link, or another node. Copies for which it has
// no credit wait in a window bounded in number, bytes and time; then they are dropped for this outlet alone, and
// counted. So a slow subscriber slows nobody.
type outlet struct {
	router *Router
	sender *endpoint.Sender
	mode   amqp.SenderSettleMode
	node   string // of another node's; empty for a client's
	edge   bool   // that node is below this one: its clients are as good as this one's
	window window
	open   func() *outlet      // finds a link for a streamed message; nil: this one
	ranks  *[urgencies]*outlet // links by urgency, this one among them; nil: it is for all
	of     *outlet             // which this is one of several links of; nil: it is the one that stands for all
	// fallback is the outcome of what the receiver had and said nothing of (3.5.3: default-outcome); nil: it has none.
	fallback amqp.DeliveryState
	// selects is which messages a client wants; nil: all. The others are not for it, as if it were not there.
	selects *selector.Selector

	mu        sync.Mutex
	gone      bool
	held      bool          // nothing more is to go out, since another outlet is to take over
	heir      *outlet       // which has done so
	waiting   []waitingCopy // oldest first, from head on
	head      int
	bytes     int64
	unsettled int       // copies that went out and have no outcome yet
	stalled   time.Time // since when nothing went out, though something waited; else zero
	streams   streamCopies

	dropped atomic.Uint64
}

// A client that settles nothing costs a record for each copy, whatever credit it gives: beyond so many it is taken to have none, and
// beyond the fewer while the node's memory is short. (The publishers of other nodes' copies bound those between nodes.)
const (
	maxUnsettled = 16384
	fewUnsettled = 1024
)

type waitingCopy struct {
	d     *delivery
	head  []byte // see offer
	size  int64
	since time.Time
}

// window bounds what may wait for an outlet.
type window struct {
	copies int
	bytes  int64
	time   time.Duration
}

func (o *outlet) remote() bool { return o.node != "" }

// stuckLocked tells whether nothing more goes out before something is settled.
func (o *outlet) stuckLocked() bool {
	return !o.remote() && (o.unsettled >= maxUnsettled || o.unsettled >= fewUnsettled && o.router.memory.short())
}

// hand gives the outlet a copy that goes no further than there, or, at another node, than to that node's clients.
func (o *outlet) hand(d *delivery, to *amqp.Change, b *endpoint.Batch) {
	if o.selects != nil && !o.selects.Match(d.front()) {
		d.passesBy()
		return
	}
	var head []byte
	if o.remote() {
		if d.addressed(to, nil) != nil {
			return // it was read once, so this is never so
		}
		head = d.remoteHead // others may need another one
	}
	d.begin()
	o.offer(d, head, b)
}

// offer gives the outlet a copy, which must have begun. head is what another node gets in front of it, nil: the address alone. It never blocks.
func (o *outlet) offer(d *delivery, head []byte, b *endpoint.Batch) {
	link := o.linkFor(d)
	if link == nil {
		o.leave(d, b)
		return
	}
	o = link
	o.mu.Lock()
	if heir := o.heir; heir != nil {
		o.mu.Unlock()
		heir.offer(d, head, b)
		return
	}
	if d.stream != nil && o.deadLocked() {
		o.mu.Unlock()
		o.drop(d, dropTime, b)
		return
	}
	if !o.gone && o.head == len(o.waiting) && o.sendLocked(d, head, b) {
		o.mu.Unlock()
		return
	}
	size := int64(d.size())
	switch {
	case o.gone:
		o.mu.Unlock()
		o.leave(d, b)
	case len(o.waiting)-o.head >= o.window.copies || o.bytes+size > o.window.bytes:
		o.mu.Unlock()
		o.drop(d, dropWindow, b)
	case o.router.budget.Exhausted():
		o.mu.Unlock()
		o.drop(d, dropMemory, b)
	default:
		d.hold()
		o.waiting = append(o.waiting, waitingCopy{d, head, size, time.Now()})
		o.bytes += size
		o.stallLocked()
		first := len(o.waiting)-o.head == 1
		o.mu.Unlock()
		if first {
			o.router.slow.add(o)
		}
	}
}

// sendLocked sends a copy, or says that it must wait. A settled copy is done with it; of another Outcome tells.
func (o *outlet) sendLocked(d *delivery, head []byte, b *endpoint.Batch) bool {
	// Who is given one of many to choose from says how it is getting on with them.
	settled := o.mode == amqp.SenderSettled || o.mode == amqp.SenderMixed && d.settled && (d.any == nil || !o.remote())
	if o.held || !settled && o.stuckLocked() {
		return false
	}
	out := endpoint.Outgoing{Message: d.msg, Prefix: d.head, Tail: d.bare, Settled: settled, Format: d.format, Cookie: d}
	if o.remote() {
		if head == nil {
			head = d.remoteHead
		}
		out.Prefix, out.Tail, out.Format = head, d.behind, formatAMQP
	}
	if d.stream != nil {
		if out.Tap = o.tapLocked(d); out.Tap == nil {
			d.done(released, nil, b)
			return true
		}
	}
	ref, err := o.sender.Send(&out, b)
	if err != nil && out.Tap != nil {
		out.Tap.Close()
	}
	switch {
	case errors.Is(err, endpoint.ErrAborted):
		d.done(released, nil, b)
	case errors.Is(err, endpoint.ErrTooLarge):
		o.dropped.Add(1)
		o.router.metrics.dropped.WithLabelValues(dropSize).Inc()
		d.done(rejected, amqp.Errorf(amqp.ErrCondMessageSizeExceeded, "the message is larger than the subscriber takes"), b)
	case err != nil:
		return false
	default:
		if !d.mark {
			o.router.metrics.direct.Inc()
		}
		if !o.stalled.IsZero() {
			o.stalled = time.Time{}
		}
		if out.Tap != nil {
			o.startedLocked(streamCopy{d, out.Tap, ref, !settled})
			o.router.slow.add(o)
		}
		if settled {
			d.done(accepted, nil, b)
		} else {
			o.unsettled++
		}
	}
	return true
}

// credit sends what has waited.
func (o *outlet) credit(b *endpoint.Batch) {
	o.mu.Lock()
	defer o.mu.Unlock()
	for o.head < len(o.waiting) {
		w := o.waiting[o.head]
		if !o.sendLocked(w.d, w.head, b) {
			o.stallLocked()
			return
		}
		o.popLocked()
	}
}

// stallLocked notes since when something waits and nothing goes out.
func (o *outlet) stallLocked() {
	if o.stalled.IsZero() {
		o.stalled = time.Now()
	}
}

// popLocked forgets the first that waits, and lets its bytes go.
func (o *outlet) popLocked() {
	o.waiting[o.head].d.letGo()
	o.bytes -= o.waiting[o.head].size
	o.waiting[o.head] = waitingCopy{}
	o.head++
	if o.head == len(o.waiting) {
		o.waiting, o.head = o.waiting[:0], 0
	} else if o.head > 256 && o.head > len(o.waiting)/2 {
		o.waiting = append(o.waiting[:0], o.waiting[o.head:]...)
		o.head = 0
	}
}

// expire drops what has waited for too long. It returns whether anything still waits.
func (o *outlet) expire(now time.Time) bool {
	var late []*delivery
	o.mu.Lock()
	for i := o.head; o.held && i < len(o.waiting); i++ {
		o.waiting[i].since = now // it waits for the other outlet, and then has all its time
	}
	for o.head < len(o.waiting) && now.Sub(o.waiting[o.head].since) >= o.window.time {
		late = append(late, o.waiting[o.head].d)
		o.popLocked()
	}
	waits := o.head < len(o.waiting)
	stalled := o.stalledLocked(now)
	streams := len(o.streams.all) > 0
	o.mu.Unlock()
	o.giveUp(stalled)
	for _, d := range late {
		o.drop(d, dropTime, nil)
	}
	if waits {
		o.credit(nil) // what it waited for may have been memory
	}
	return waits || streams
}

// close gives back what waits: the link is gone.
func (o *outlet) close(b *endpoint.Batch) {
	o.mu.Lock()
	o.gone = true
	left := o.waiting[o.head:]
	o.waiting, o.head, o.bytes = nil, 0, 0
	o.mu.Unlock()
	for _, w := range left {
		w.d.letGo()
		o.leave(w.d, b)
	}
}

// holdBack has copies wait, or no longer.
func (o *outlet) holdBack(begin bool) {
	o.mu.Lock()
	o.held = begin
	o.mu.Unlock()
	if !begin {
		o.credit(nil)
	}
}

// bequeath has another outlet, which nobody has given a copy yet, take over: it gets what waits here, and what will still come.
func (o *outlet) bequeath(heir *outlet) {
	o.mu.Lock()
	heir.mu.Lock()
	o.heir = heir
	heir.waiting, heir.head, heir.bytes = o.waiting, o.head, o.bytes
	o.waiting, o.head, o.bytes = nil, 0, 0
	heir.mu.Unlock()
	o.mu.Unlock()
	heir.router.slow.add(heir)
	heir.credit(nil)
}

// leave gives back a copy for which there is no link any more. A client has gone with its link, but at another node somebody wants it, and if its publisher has settled it nobody else is told.
func (o *outlet) leave(d *delivery, b *endpoint.Batch) {
	if o.remote() && !d.mark {
		o.router.metrics.dropped.WithLabelValues(dropWay).Inc()
	}
	d.done(released, nil, b)
}

// lost counts copies for another node, or an edge, that were given to its link settled and have not gone out. A client has gone with its own.
func (r *Router) lost(l *endpoint.Sender, copies int) {
	switch l.Data().(type) {
	case *nodeOutlet, *streamOutlet:
		r.metrics.dropped.WithLabelValues(dropWay).Add(float64(copies))
	}
}

// Dropped counts what is lost with a link to another node.
func (x *outbound) Dropped(l *endpoint.Sender, copies int) { x.node.nodes.router.lost(l, copies) }

// Dropped counts what is lost with a link to an edge.
func (h *below) Dropped(l *endpoint.Sender, copies int) { h.router.lost(l, copies) }

func (o *outlet) drop(d *delivery, cause string, b *endpoint.Batch) {
	o.dropped.Add(1)
	o.router.metrics.dropped.WithLabelValues(cause).Inc()
	d.done(released, nil, b)
}

// waits is how many copies wait, or are streamed.
func (o *outlet) waits() int {
	o.mu.Lock()
	defer o.mu.Unlock()
	return len(o.waiting) - o.head + len(o.streams.all)
}

// outcome is the news of a copy that went out unsettled.
func (o *outlet) outcome(out *endpoint.Outcome, b *endpoint.Batch) {
	d := out.Cookie.(*delivery)
	lent := o.remote() && d.any != nil
	if !out.Final {
		if _, placed := out.State.(amqp.Received); placed && lent {
			d.any.placed(o.main(), d, b)
		} else if x, ok := d.from.(interface {
			getsOn(*delivery, *endpoint.Batch)
		}); ok && placed && d.mark {
			x.getsOn(d, b)
		}
		return
	}
	// Another node settles without a state what nobody there took.
	nobody := o.remote() && out.State == nil && (!out.Lost || !out.Sent)
	back := nobody && lent && d.any.takeBack(o.main(), d)
	switch state := o.outcomeOf(out); {
	case back:
	case d.any != nil:
		d.ended(state, b)
	case o.remote() && isNotSelected(out.State):
		d.passesBy()
		d.done(nothing, nil, b)
	default:
		v, err := verdictOf(state)
		d.done(v, shortened(err), b)
	}
	o.mu.Lock()
	stuck := o.stuckLocked()
	o.unsettled--
	freed := stuck && !o.stuckLocked() && o.head < len(o.waiting)
	o.mu.Unlock()
	if freed {
		o.credit(b)
	}
	switch {
	case back:
		o.router.waiting.add(d.any)
	case d.any != nil:
		d.any.finished(o.main(), d, b)
	}
}

// notSelected is how a node settles a copy that none of its clients selects: to the publisher it is as if nobody were there, and not as if somebody had gone.
var notSelected = amqp.Rejected{Error: &amqp.Error{Condition: "posthouse:not-selected"}}

func isNotSelected(state amqp.DeliveryState) bool {
	r, is := state.(amqp.Rejected)
	return is && r.Error != nil && r.Error.Condition == notSelected.Error.Condition
}

// outcomeOf is how a copy ended.
func (o *outlet) outcomeOf(out *endpoint.Outcome) amqp.DeliveryState {
	switch out.State.(type) {
	case amqp.Accepted, amqp.Rejected, amqp.Released, amqp.Modified:
		return out.State
	}
	switch {
	case out.Lost && !out.Sent, o.remote() && !out.Lost:
		return amqp.Released{}
	case o.fallback != nil:
		return o.fallback
	case out.Lost:
		return amqp.Modified{DeliveryFailed: true} // somebody may have seen it
	case out.State != nil:
		return amqp.Released{} // it is none that a subscriber can say
	}
	return amqp.Accepted{} // settled without a state: the receiver has it
}

// maxReason bounds what is kept of a subscriber's reason to reject, while others have not answered.
const maxReason = 1024

func shortened(err *amqp.Error) *amqp.Error {
	if err == nil || len(err.Description) <= maxReason && err.Info == nil {
		return err
	}
	return &amqp.Error{Condition: err.Condition, Description: strings.ToValidUTF8(err.Description[:min(len(err.Description), maxReason)], "")}
}

// slowOutlets are those for which something waits; a ticker looks at them.
type slowOutlets struct {
	mu  sync.Mutex
	all map[*outlet]struct{}
}

func (s *slowOutlets) add(o *outlet) {
	s.mu.Lock()
	s.all[o] = struct{}{}
	s.mu.Unlock()
}

func (s *slowOutlets) expire(now time.Time) {
	s.mu.Lock()
	outlets := make([]*outlet, 0, len(s.all))
	for o := range s.all {
		outlets = append(outlets, o)
	}
	s.mu.Unlock()
	for _, o := range outlets {
		if !o.expire(now) {
			s.mu.Lock()
			if o.waits() == 0 {
				delete(s.all, o)
			}
			s.mu.Unlock()
		}
	}
}
