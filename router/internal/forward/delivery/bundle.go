package delivery

import (
	"sync"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Runs.
//
// A presettled message needs no outcome, so it need not have a delivery, a lock, a label and a transfer of its own at each hop.
// A run is one Delivery for several such messages (Envelope.Run). It begins at the publisher's link, after each message has been
// checked. It crosses routers as one copy, and ends at a subscriber, which sends its messages one by one.
//
// A run holds the credit of all its messages, and is taken when one subscriber has taken them all. Everything that counts copies
// counts its messages.
//
// Whatever treats messages individually gets them from Split, and does not know of runs: selectors, patterns, subscribers that
// settle, edges, older routers, and the checks of a router that is not trusted.

// Messages returns the number of messages that a delivery stands for.
func (e *Envelope) Messages() int { return max(int(e.BundleLen), 1) }

// IsBundle reports whether the content is a run, and not one message.
func (e *Envelope) IsBundle() bool { return e.BundleLen > 0 }

// Split calls distribute with a new delivery for each message of a run, in order. distribute must end the distributor's part of that.
// The caller holds a reference to the run, and a part of it.
//
// Together the messages are one more part of the run, much like a copy at another router. They are paced while the run is, and the
// run is taken if all of them are.
func (d *Delivery) Split(b *endpoint.Batch, distribute func(*Delivery)) {
	s := &split{bundle: d, open: d.Messages(), allTaken: true}
	d.Pin()
	d.AddPart()
	var paced []*Delivery
	for rest := d.Content.Encoded(); len(rest) > 0; {
		var message []byte
		message, rest = wire.CutBundle(rest)
		m := s.newMessage(message)
		var sections amqp.Sections
		if err := m.Scan(&sections); err != nil {
			m.Refuse(Rejected, ErrMalformed(err), b)
		} else {
			distribute(m)
		}
		if m.IsPaced() {
			paced = append(paced, m)
		} else {
			m.Unpin()
		}
	}
	if len(paced) > 0 {
		d.paceWith(&pacedMessages{list: paced}, b)
	}
}

// split is the origin of the messages of a run.
type split struct {
	bundle *Delivery

	mu       sync.Mutex
	open     int // messages without their last result
	best     Kind
	allTaken bool
}

func (s *split) newMessage(message []byte) *Delivery {
	isPaced := s.bundle.IsPaced()
	m := deliveryPool.Get().(*Delivery)
	m.Envelope = s.bundle.Envelope
	m.BundleLen = 0
	m.Content = s.bundle.Content.CopyPart(message)
	// Like a router, the split gets the last result of a paced message only when the pacing ends.
	m.source = source{origin: s, settled: !isPaced, fromRouter: true}
	m.refs.count = 1
	m.outcome.pending = 1
	if isPaced {
		m.Pace(nil)
	} else if s.bundle.Taken() {
		m.SkipPacing()
	}
	return m
}

// Settle implements Origin.
func (s *split) Settle(result Result, b *endpoint.Batch) {
	if result.Interim {
		return
	}
	s.mu.Lock()
	s.open--
	s.best = max(s.best, result.Kind)
	s.allTaken = s.allTaken && result.Kind == Accepted && !result.Buffered
	isLast := s.open == 0
	s.mu.Unlock()
	if !isLast {
		return
	}
	if s.allTaken {
		s.bundle.FinishTaken(nil, b)
	} else {
		s.bundle.Finish(s.best, nil, b)
	}
	s.bundle.Unpin()
}

// pacedMessages holds those messages of one split that wait for active receivers. They stay pinned.
type pacedMessages struct {
	list []*Delivery
	next *pacedMessages // of another split of the same run
}

// paceWith has the pacing of messages end with that of their run. Only the run's credit bounds them.
func (d *Delivery) paceWith(messages *pacedMessages, b *endpoint.Batch) {
	d.mu.Lock()
	isPaced := d.IsPaced()
	if isPaced {
		messages.next = d.pacing.split
		d.pacing.split = messages
	}
	d.mu.Unlock()
	if !isPaced {
		messages.markTaken(b)
	}
}

// markTaken ends the pacing of the messages. The caller must not hold the lock of their run.
func (p *pacedMessages) markTaken(b *endpoint.Batch) {
	for ; p != nil; p = p.next {
		for _, m := range p.list {
			m.MarkTaken(b)
		}
	}
}
