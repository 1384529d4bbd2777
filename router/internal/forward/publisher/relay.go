package publisher

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/naming"
)

// On an anonymous link each message names its own address, and has a route in Publisher.relay. One stuck address must
// not block the link; see windowShare.

// maxRoutes is the number of routes at which an anonymous link drops its idle ones.
// It does so earlier if it cannot borrow their memory.
const maxRoutes = 256

// routeSize estimates the bytes of a route to an address of the greatest length.
const routeSize = 2 << 10

// relayMessage routes a message to the address in its properties.
func (p *Publisher) relayMessage(m *message, s *amqp.Sections, b *endpoint.Batch) {
	to, err := s.To()
	if err != nil {
		m.rejectMalformed(err, b)
		return
	}
	target, refusal := parseTarget(string(to))
	if refusal != nil {
		m.Refuse(delivery.Rejected, refusal, b)
		return
	}
	address := target.Name
	// The spelling of the address decides first, then the message's JMS annotation, and then the link.
	m.expects = cmp.Or(target.Type, messageType(s, p.expects))
	if target.HasComma && !m.toQueue() && p.manager.store.Distribution(address) != store.Queue {
		m.Refuse(delivery.Rejected, naming.ErrComma(address), b)
		return
	}
	if permissions := p.access.permissions; !permissions.Unlimited() {
		if err := CheckSend(permissions, address); err != nil {
			p.deny(m, err, b)
			return
		}
		m.noCreate = m.toQueue() && permissions.Check(auth.CreateQueue, address) != nil
	}
	p.relayTo(address, m, s, b)
}

// relayTo routes a message to a canonical address that the link may send to.
func (p *Publisher) relayTo(address string, m *message, s *amqp.Sections, b *endpoint.Batch) {
	r, created, taken := p.routeTo(address)
	if uplink := p.manager.uplink; created && uplink != nil && !uplink.PublishesTo(r.address.Name, m.user) {
		p.link.Conn().CountRequest() // the uplink will attach a link
	}
	if !taken {
		// The address is stuck and has used its share of the window (windowShare). A direct message is released.
		// One that was to be stored is rejected, so that its publisher gets an error.
		p.manager.cfg.Copies.Dropped(delivery.DropShare, 1)
		if !r.mayBeStored() || (!m.toQueue() && p.manager.store.Admit(r.address.Name).Kind == store.Direct) {
			m.Refuse(delivery.Released, nil, b)
		} else {
			m.Refuse(delivery.Rejected, amqp.Errorf(amqp.ErrCondResourceLimitExceeded,
				"%q is not accepting messages: a quarter of the link's window is already waiting for it", r.address.Name), b)
		}
		return
	}
	r.delivered(m, s, b)
}

// reportRoutingError ends a link if a message was rejected because of its address, and its outcome is not enough.
// Temporary conditions, such as a full queue or a lost quorum, leave the link attached. It is not called for an edge.
func (p *Publisher) reportRoutingError(m *message, state amqp.DeliveryState) {
	_, err := delivery.KindOf(state)
	if err == nil {
		return
	}
	if p.relay == nil {
		// The link has a fixed target. That was checked at the attach, but its queue may have been removed since.
		// A link that stayed would publish to a topic later.
		// A bridge may stay, because only a store or a subscriber accepts its messages.
		endsLink := m.IsSettled() || (err.Info["reason"] == reasonRemoved && !p.sender.needsReceiver)
		if err.Condition == amqp.ErrCondResourceDeleted && endsLink {
			p.link.Detach(true, err)
		}
		return
	}
	if !m.IsSettled() {
		return // only a pre-settled message has no outcome that could carry the error (Anonymous Terminus 2.2.2)
	}
	switch err.Condition {
	case amqp.ErrCondInvalidField, amqp.ErrCondNotFound, amqp.ErrCondNotAllowed, amqp.ErrCondUnauthorizedAccess, amqp.ErrCondResourceDeleted:
		info := map[amqp.Symbol]any{"delivery-tag": m.tag}
		p.link.Detach(true, &amqp.Error{Condition: err.Condition, Description: err.Description, Info: info})
	}
}

// routeTo returns the route to an address, whether it is new, and whether the message fits into the route's share of the window.
func (p *Publisher) routeTo(address string) (r *route, created, taken bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	r = p.relay[address]
	created = r == nil
	if created {
		// The first route is free. If the link cannot pay for another, it drops its idle routes and still creates this
		// one.
		if len(p.relay) > p.chargedRoutes && !p.chargeForRouteLocked() {
			p.forgetRoutesLocked()
		}
		r = &route{p: p, address: p.manager.cfg.Table.Acquire(address)}
		p.relay[r.address.Name] = r
	}
	return r, created, r.share.take(p.quarter(), time.Now())
}

// RelayedAddresses returns the addresses to which an anonymous link still has a route: those that it has used since it last
// dropped its idle routes.
func (p *Publisher) RelayedAddresses() []string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Collect(maps.Keys(p.relay))
}

// chargeForRouteLocked reports whether the link may keep one more idle route.
func (p *Publisher) chargeForRouteLocked() bool {
	if p.chargedRoutes+1 >= maxRoutes || !p.link.BorrowCache(routeSize) {
		return false
	}
	p.chargedRoutes++
	return true
}

// forgetRoutesLocked drops the routes that have no outstanding messages.
func (p *Publisher) forgetRoutesLocked() {
	for name, r := range p.relay {
		if r.share.outstanding == 0 && r.idleLocked() {
			delete(p.relay, name)
			if !r.addressReleased { // closing the link releases it too
				r.addressReleased = true
				p.manager.cfg.Table.Release(r.address)
			}
		}
	}
}

// quarter returns how much of an anonymous link's window a stuck address may occupy.
func (p *Publisher) quarter() int { return max(p.manager.cfg.LinkCredit/4, 1) }

// windowShare tracks how much of an anonymous link's window one address uses. An address that produces outcomes may use
// all of it. Once it is stuck, its use beyond a quarter is refunded to the link for other addresses, and it takes no
// more messages until it is back down to a quarter.
type windowShare struct {
	outstanding  int       // messages without an outcome
	refunded     int       // those among them whose credit has been refunded
	lastProgress time.Time // time of the last outcome, or of the first message
	stuck        bool

	waitsForFailover bool // see route.policyWait
}

// stuckTimeout is how long an address may produce no outcome. It exceeds the time for which a subscriber that has just
// stopped can delay outcomes (subscriber.ActiveTicks).
const stuckTimeout = 2 * time.Second

// take counts a new message. It returns false if the address may have no more.
func (s *windowShare) take(quarter int, now time.Time) bool {
	// One outcome clears stuck. The address stays limited until the refunded messages have finished too.
	if s.outstanding >= quarter && (s.stuck || s.refunded > 0) {
		return false
	}
	if s.outstanding == 0 {
		// The time during which the address was idle does not count towards stuckTimeout.
		s.lastProgress = now
	}
	s.outstanding++
	return true
}

// finish counts an outcome, and reports whether its credit is still to be returned.
func (s *windowShare) finish(now time.Time) bool {
	s.outstanding--
	s.lastProgress = now
	s.stuck = false
	if s.refunded > 0 {
		// refundIfStuck has returned this credit already.
		s.refunded--
		return false
	}
	return true
}

// refundIfStuck marks an address as stuck after stuckTimeout, and returns how much credit to refund to the link.
func (s *windowShare) refundIfStuck(quarter int, now time.Time) int {
	if s.outstanding == 0 || now.Sub(s.lastProgress) < stuckTimeout {
		return 0
	}
	s.stuck = true
	more := max(s.outstanding-quarter-s.refunded, 0)
	s.refunded += more
	return more
}

// awaitsFailoverLocked reports whether the route's lack of outcomes may be due to a failover, which must cause no rejection (G8).
func (r *route) awaitsFailoverLocked(now time.Time) bool {
	s := &r.share
	if s.outstanding == 0 || !s.waitsForFailover || r.outage.outlastsFailover() {
		return false
	}
	// A queue that is being created counts as an outage, although its address is not stored yet.
	needsStore := r.outage.err != nil || r.isStored()
	return needsStore && now.Sub(s.lastProgress) < store.FailoverTime
}

// refundStuck refunds the credit that stuck addresses occupy on an anonymous link. It is called periodically.
func (p *Publisher) refundStuck(now time.Time) {
	more := 0
	p.mu.Lock()
	for _, r := range p.relay {
		if !r.awaitsFailoverLocked(now) {
			more += r.share.refundIfStuck(p.quarter(), now)
		}
	}
	if len(p.relay) > p.chargedRoutes+1 {
		p.forgetRoutesLocked() // left over from a burst
	}
	p.mu.Unlock()
	if more > 0 {
		p.link.Grant(uint32(more), nil)
	}
}

// releaseSlot accounts for a finished message, and reports whether its credit is still to be returned.
func (r *route) releaseSlot() bool {
	if r.p.relay == nil {
		return true
	}
	r.p.mu.Lock()
	defer r.p.mu.Unlock()
	return r.share.finish(time.Now())
}
