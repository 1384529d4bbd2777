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

// On an anonymous link each message names its own address, and each address has a route in Publisher.relay. All routes share the
// link's credit, so windowShare keeps a stuck address from blocking the link.

// maxRoutes is the number of routes at which an anonymous link drops its idle routes. They are dropped earlier if the link cannot
// borrow memory for another route.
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
	// The expected address type comes from the spelling of the address, or else the message's JMS annotation, or else the link.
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
		// The address is stuck and has used its share of the window (windowShare). A direct message is released. A message that
		// was to be stored is rejected, so that the publisher gets an error.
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

// reportRoutingError detaches the link if a message was rejected because of its address, and an outcome is not enough to report
// the error. Temporary conditions, such as a full queue or a lost quorum, leave the link attached. It is not called for an edge.
func (p *Publisher) reportRoutingError(m *message, state amqp.DeliveryState) {
	_, err := delivery.KindOf(state)
	if err == nil {
		return
	}
	if p.relay == nil {
		// The link's fixed target was checked at the attach, but the queue may have been removed since. If the link stayed
		// attached, later messages would go to a topic. A bridge's link may stay, because only the store or a subscriber accepts
		// a bridge's messages.
		endsLink := m.IsSettled() || (err.Info["reason"] == reasonRemoved && !p.sender.needsReceiver)
		if err.Condition == amqp.ErrCondResourceDeleted && endsLink {
			p.link.Detach(true, err)
		}
		return
	}
	if !m.IsSettled() {
		return // The outcome carries the error. Only a presettled message needs a detach (Anonymous Terminus 2.2.2).
	}
	switch err.Condition {
	case amqp.ErrCondInvalidField, amqp.ErrCondNotFound, amqp.ErrCondNotAllowed, amqp.ErrCondUnauthorizedAccess, amqp.ErrCondResourceDeleted:
		info := map[amqp.Symbol]any{"delivery-tag": m.tag}
		p.link.Detach(true, &amqp.Error{Condition: err.Condition, Description: err.Description, Info: info})
	}
}

// routeTo returns the route to an address, and whether the route is new. taken reports whether the message fits into the route's
// share of the window, and has been counted there.
func (p *Publisher) routeTo(address string) (r *route, created, taken bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	r = p.relay[address]
	created = r == nil
	if created {
		// The first route is free. If the link cannot be charged for another route, the idle routes are dropped, and the new
		// route is created anyway.
		if len(p.relay) > p.chargedRoutes && !p.chargeForRouteLocked() {
			p.forgetRoutesLocked()
		}
		r = &route{p: p, address: p.manager.cfg.Table.Acquire(address)}
		p.relay[r.address.Name] = r
	}
	return r, created, r.share.take(p.quarter(), time.Now())
}

// RelayedAddresses returns the addresses to which an anonymous link still has a route, that is, the addresses used since the link
// last dropped its idle routes.
func (p *Publisher) RelayedAddresses() []string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Collect(maps.Keys(p.relay))
}

// chargeForRouteLocked charges the link for keeping one more idle route, and reports whether that succeeded.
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
			if !r.addressReleased { // closing the link also releases the address
				r.addressReleased = true
				p.manager.cfg.Table.Release(r.address)
			}
		}
	}
}

// quarter returns how many credits of an anonymous link's window a stuck address may occupy.
func (p *Publisher) quarter() int { return max(p.manager.cfg.LinkCredit/4, 1) }

// windowShare tracks how much of an anonymous link's credit window one address uses. An address that produces outcomes may use
// the whole window. After stuckTimeout without an outcome the address is stuck. The credit that the address uses beyond a quarter
// of the window is then refunded to the link for other addresses, and new messages to the address are refused until outcomes have
// brought the usage back down to a quarter.
//
// For example, 900 messages of the default window of 1,000 wait for one address. After 2 s without an outcome, the link gets 650
// credits back. The next 650 outcomes for that address return no credit. With 250 messages left, the address takes new messages
// again.
type windowShare struct {
	outstanding  int       // messages without an outcome
	refunded     int       // outstanding messages whose credit has been refunded
	lastProgress time.Time // time of the last outcome, or of the first message
	stuck        bool

	waitsForFailover bool // see route.policyWait
}

// stuckTimeout is how long an address may produce no outcome before it counts as stuck. The timeout exceeds the time for which a
// subscriber that has just stopped can delay outcomes (subscriber.ActiveTicks).
const stuckTimeout = 2 * time.Second

// take counts a new message. It returns false if the address has used up its share.
func (s *windowShare) take(quarter int, now time.Time) bool {
	// One outcome clears stuck. The address stays limited until the refunded messages have finished too.
	if s.outstanding >= quarter && (s.stuck || s.refunded > 0) {
		return false
	}
	if s.outstanding == 0 {
		// The time during which the address was idle does not count toward stuckTimeout.
		s.lastProgress = now
	}
	s.outstanding++
	return true
}

// finish counts an outcome, and reports whether the caller must return the message's credit.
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
	// The creation of a queue counts as an outage, although the address is not yet a stored address.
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
		p.forgetRoutesLocked() // drop the uncharged routes left over from a burst
	}
	p.mu.Unlock()
	if more > 0 {
		p.link.Grant(uint32(more), nil)
	}
}

// releaseSlot accounts for a finished message, and reports whether the caller must return the message's credit.
func (r *route) releaseSlot() bool {
	if r.p.relay == nil {
		return true
	}
	r.p.mu.Lock()
	defer r.p.mu.Unlock()
	return r.share.finish(time.Now())
}
