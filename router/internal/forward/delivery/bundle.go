package delivery

import (
	"sync"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Bundles.
//
// A presettled message needs no outcome, so it does not need its own Delivery, lock, routing label and transfer at each hop. A
// bundle is a single Delivery for several such messages (Envelope.BundleLen). The publisher's link checks each message and builds
// the bundle, routers forward the bundle as one copy, and a subscriber's link sends the messages individually. A bundle has at
// most 64 messages, so a burst of 200 small messages can cross a hop in 4 transfers.
//
// Pacing (pacing.go) slows a publisher to the speed of its fastest subscriber: a "paced" message holds one unit of the
// publisher's credit until it is "taken", which normally means sent to a subscriber. A paced bundle holds the credit of all its
// messages, and counts as taken when a single subscriber has taken every message. Wherever copies are counted, a bundle of n
// messages counts as n.
//
// Code that treats messages individually is unaware of bundles, and gets the messages from Split. That applies to selectors,
// patterns, subscribers that settle, edges, and the checks on copies from an untrusted router.

// Messages returns the number of messages that a delivery stands for.
func (e *Envelope) Messages() int { return max(int(e.BundleLen), 1) }

// IsBundle reports whether the content is a bundle rather than a single message.
func (e *Envelope) IsBundle() bool { return e.BundleLen > 0 }

// Split turns the bundle d into one new delivery per message, and passes each to the callback, in order. The callback must finish
// each delivery by calling Distributed or Refuse. The caller holds a reference to d, and a part of d (a unit of unfinished work
// that can still affect d's outcome; see AddPart).
//
// Split adds another part to d, and ends that part when all the new deliveries have their results. The messages are paced while
// the bundle is paced, and the bundle counts as taken if every message is taken.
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

// split is the Origin of the messages of a bundle. It merges their results into one result for the bundle.
type split struct {
	bundle *Delivery

	mu       sync.Mutex
	open     int // messages without a final result
	best     Kind
	allTaken bool
}

func (s *split) newMessage(message []byte) *Delivery {
	isPaced := s.bundle.IsPaced()
	m := deliveryPool.Get().(*Delivery)
	m.Envelope = s.bundle.Envelope
	m.BundleLen = 0
	m.Content = s.bundle.Content.CopyPart(message)
	// Set fromRouter, so that s is treated like another router: s gets the final result of a paced message only when pacing ends,
	// and so learns whether the message was taken.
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

// pacedMessages holds the messages of one Split call that are still paced, because they wait for a subscriber. The messages stay
// pinned, so that their Delivery structs are not reused.
type pacedMessages struct {
	list []*Delivery
	next *pacedMessages // the messages of another Split call on the same bundle
}

// paceWith arranges that the messages from Split stop being paced when their bundle d does. Paced messages are exempt from buffer
// limits, so once the bundle has returned the publisher's credit, nothing else would bound them.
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

// markTaken ends the pacing of the messages. The caller must not hold the bundle's lock.
func (p *pacedMessages) markTaken(b *endpoint.Batch) {
	for ; p != nil; p = p.next {
		for _, m := range p.list {
			m.MarkTaken(b)
		}
	}
}
