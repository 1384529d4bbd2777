package router

import (
	"bytes"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/store"
)

// CapabilityRelay says that a link without a target address is taken: each of its messages goes where its properties say (OASIS,
// Using the AMQP Anonymous Terminus for Message Routing 1.0).
const CapabilityRelay amqp.Symbol = "ANONYMOUS-RELAY"

// relay is what a publisher has that names the address in each message. It is never held back for one address's sake: see share.
type relay struct {
	routes map[string]*route // guarded by publisher.mu
}

// maxRoutes is how many addresses a relay remembers that it has nothing under way to.
const maxRoutes = 256

// relays takes a message to the address that it names.
func (p *publisher) relays(d *delivery, s *amqp.Sections, b *endpoint.Batch) {
	to, err := s.To()
	if err != nil {
		d.unreadable(err, b)
		return
	}
	to = bytes.TrimPrefix(to, []byte("/")) // amqp.CanonicalAddress, without a copy
	d.expects = messageType(s, p.expects)
	if refusal := p.router.checkTarget(string(to)); refusal != nil {
		d.refuse(rejected, refusal, b)
		return
	}
	r, taken := p.routeTo(to)
	if !taken {
		p.router.metrics.dropped.WithLabelValues(dropShare).Inc()
		if !r.mayBeKept() || d.expects != store.QueueType && p.router.store.Admit(r.address.name).Kind == store.Direct {
			d.refuse(released, nil, b)
		} else {
			d.refuse(rejected, amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "%q takes no more at present: a quarter of the link's window waits for it", r.address.name), b)
		}
		return
	}
	d.from = r
	r.delivered(d, s, b)
}

// reportRoutingError ends an anonymous link if a pre-settled message was rejected because of its address. Such a message
// has no outcome that could carry the error (Anonymous Terminus 2.2.2). Temporary conditions, such as a full queue or a
// lost quorum, leave the link attached.
func (p *publisher) reportRoutingError(d *delivery, state amqp.DeliveryState) {
	_, err := verdictOf(state)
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
func (p *publisher) routeTo(to []byte) (r *route, taken bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	r = p.relay.routes[string(to)]
	if r == nil {
		if len(p.relay.routes) >= maxRoutes {
			p.forgetRoutesLocked()
		}
		r = &route{p: p, address: p.router.table.acquire(string(to))}
		p.relay.routes[r.address.name] = r
	}
	return r, r.share.take(p.quarter(), time.Now())
}

// forgetRoutesLocked forgets the addresses that nothing is under way to.
func (p *publisher) forgetRoutesLocked() {
	for name, r := range p.relay.routes {
		if r.share.out == 0 && r.idleLocked() {
			delete(p.relay.routes, name)
			r.returned = true
			p.router.table.release(r.address)
		}
	}
}

// quarter is the most of a relay's window that may wait for one address.
func (p *publisher) quarter() int { return max(p.router.cfg.LinkCredit/4, 1) }

// share is what of a relay's window one address has. While its messages are answered it may have all of it; when none was for a while, its
// part beyond a quarter is given back to the link, for other addresses, and it takes no more until it is down to that.
type share struct {
	out   int       // messages that are not answered
	lent  int       // of these, those whose places have been given back
	moved time.Time // when one was answered, or the first was sent
	stuck bool
}

// patience is how long an address may answer nothing. It exceeds the time for which a subscriber that has just stopped
// can delay answers (activeTicks).
const patience = 2 * time.Second

// take takes a place for a message, or says that there is none.
func (s *share) take(quarter int, now time.Time) bool {
	if s.out >= quarter && (s.stuck || s.lent > 0) {
		return false
	}
	if s.out == 0 {
		s.moved = now
	}
	s.out++
	return true
}

// answered ends a message's stay, and tells whether its place is given back to the link now.
func (s *share) answered(now time.Time) bool {
	s.out--
	s.moved, s.stuck = now, false
	if s.lent > 0 {
		s.lent--
		return false
	}
	return true
}

// look finds an address that is stuck, and returns how many places it gives back.
func (s *share) look(quarter int, now time.Time) int {
	if s.out == 0 || now.Sub(s.moved) < patience {
		return 0
	}
	s.stuck = true
	more := max(s.out-quarter-s.lent, 0)
	s.lent += more
	return more
}

// relays are all publishers that are relays; a ticker looks at them.
type relays struct {
	mu  sync.Mutex
	all map[*publisher]struct{}
}

func (h *relays) add(p *publisher) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.all[p] = struct{}{}
}

func (h *relays) remove(p *publisher) {
	h.mu.Lock()
	defer h.mu.Unlock()
	delete(h.all, p)
}

// look gives relays back what addresses have of their windows that answer nothing.
func (h *relays) look(now time.Time) {
	h.mu.Lock()
	all := make([]*publisher, 0, len(h.all))
	for p := range h.all {
		all = append(all, p)
	}
	h.mu.Unlock()
	for _, p := range all {
		more := 0
		p.mu.Lock()
		for _, r := range p.relay.routes {
			more += r.share.look(p.quarter(), now)
		}
		p.mu.Unlock()
		if more > 0 {
			p.link.Grant(uint32(more), nil)
		}
	}
}
