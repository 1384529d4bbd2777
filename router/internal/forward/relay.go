package forward

import (
	"bytes"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/store"
)

// relay is what a publisher has that names the address in each message. It is never held back for one address's sake: see share.
type relay struct {
	routes map[string]*route // guarded by publisher.mu
}

// maxRoutes is how many addresses a relay remembers that it has nothing under way to.
const maxRoutes = 256

// relayMessage takes a message to the address that it names.
func (p *Publisher) relayMessage(d *Delivery, s *amqp.Sections, b *endpoint.Batch) {
	to, err := s.To()
	if err != nil {
		d.rejectMalformed(err, b)
		return
	}
	to = bytes.TrimPrefix(to, []byte("/")) // amqp.CanonicalAddress, without a copy
	d.expects = messageType(s, p.expects)
	if refusal := p.fwd.checkTarget(string(to)); refusal != nil {
		d.abort(rejected, refusal, b)
		return
	}
	r, taken := p.routeTo(to)
	if !taken {
		p.fwd.metrics.dropped.WithLabelValues(dropShare).Inc()
		if !r.mayBeStored() || d.expects != store.QueueType && p.fwd.store.Admit(r.address.Name).Kind == store.Direct {
			d.abort(released, nil, b)
		} else {
			d.abort(rejected, amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "%q takes no more at present: a quarter of the link's window waits for it", r.address.Name), b)
		}
		return
	}
	d.from = r
	r.delivered(d, s, b)
}

// reportRoutingError ends an anonymous link if a pre-settled message was rejected because of its address. Such a message
// has no outcome that could carry the error (Anonymous Terminus 2.2.2). Temporary conditions, such as a full queue or a
// lost quorum, leave the link attached.
func (p *Publisher) reportRoutingError(d *Delivery, state amqp.DeliveryState) {
	_, err := outcomeKindOf(state)
	if err == nil {
		return
	}
	switch err.Condition {
	case amqp.ErrCondInvalidField, amqp.ErrCondNotFound, amqp.ErrCondNotAllowed:
		info := map[amqp.Symbol]any{"delivery-tag": d.tag}
		p.link.Detach(true, &amqp.Error{Condition: err.Condition, Description: err.Description, Info: info})
	}
}

// routeTo finds the way to an address, and a place in the window for a message to it.
func (p *Publisher) routeTo(to []byte) (r *route, taken bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	r = p.relay.routes[string(to)]
	if r == nil {
		if len(p.relay.routes) >= maxRoutes {
			p.forgetRoutesLocked()
		}
		r = &route{p: p, address: p.fwd.Table.acquire(string(to))}
		p.relay.routes[r.address.Name] = r
	}
	return r, r.share.take(p.quarter(), time.Now())
}

// forgetRoutesLocked forgets the addresses that nothing is under way to.
func (p *Publisher) forgetRoutesLocked() {
	for name, r := range p.relay.routes {
		if r.share.outstanding == 0 && r.idleLocked() {
			delete(p.relay.routes, name)
			r.addressReleased = true
			p.fwd.Table.release(r.address)
		}
	}
}

// quarter is the most of a relay's window that may wait for one address.
func (p *Publisher) quarter() int { return max(p.fwd.cfg.LinkCredit/4, 1) }

// windowShare is what of a relay's window one address has. While its messages are answered it may have all of it; when none was for a while, its
// part beyond a quarter is given back to the link, for other addresses, and it takes no more until it is down to that.
type windowShare struct {
	outstanding  int       // messages that are not answered
	refunded     int       // of these, those whose places have been given back
	lastProgress time.Time // when one was answered, or the first was sent
	stuck        bool
}

// stuckTimeout is how long an address may answer nothing. It exceeds the time for which a subscriber that has just stopped
// can delay answers (activeTicks).
const stuckTimeout = 2 * time.Second

// take takes a place for a message, or says that there is none.
func (s *windowShare) take(quarter int, now time.Time) bool {
	if s.outstanding >= quarter && (s.stuck || s.refunded > 0) {
		return false
	}
	if s.outstanding == 0 {
		s.lastProgress = now
	}
	s.outstanding++
	return true
}

// answered ends a message's stay, and tells whether its place is given back to the link now.
func (s *windowShare) answered(now time.Time) bool {
	s.outstanding--
	s.lastProgress, s.stuck = now, false
	if s.refunded > 0 {
		s.refunded--
		return false
	}
	return true
}

// refundIfStuck finds an address that is stuck, and returns how many places it gives back.
func (s *windowShare) refundIfStuck(quarter int, now time.Time) int {
	if s.outstanding == 0 || now.Sub(s.lastProgress) < stuckTimeout {
		return 0
	}
	s.stuck = true
	more := max(s.outstanding-quarter-s.refunded, 0)
	s.refunded += more
	return more
}

// relays are all publishers that are relays; a ticker looks at them.
type relays struct {
	mu  sync.Mutex
	all map[*Publisher]struct{}
}

func (h *relays) add(p *Publisher) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.all[p] = struct{}{}
}

func (h *relays) remove(p *Publisher) {
	h.mu.Lock()
	defer h.mu.Unlock()
	delete(h.all, p)
}

// refundStuck gives relays back what addresses have of their windows that answer nothing.
func (h *relays) refundStuck(now time.Time) {
	h.mu.Lock()
	all := make([]*Publisher, 0, len(h.all))
	for p := range h.all {
		all = append(all, p)
	}
	h.mu.Unlock()
	for _, p := range all {
		more := 0
		p.mu.Lock()
		for _, r := range p.relay.routes {
			more += r.share.refundIfStuck(p.quarter(), now)
		}
		p.mu.Unlock()
		if more > 0 {
			p.link.Grant(uint32(more), nil)
		}
	}
}
