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

// This file handles anonymous links, which have no target address: each message names its own. Publisher.relay has a route for
// each address, which carries the link's messages to that address in order. All routes share the link's window, the number of
// messages that may be without an outcome. So one address whose messages get no outcomes could use up the link's credit and block
// the other addresses. windowShare prevents that.

// maxRoutes is the number of routes at which an anonymous link drops its idle routes. They are dropped earlier if the link cannot
// borrow memory for another route.
const maxRoutes = 256

// routeSize estimates the memory of one route in bytes, assuming the longest allowed address.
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
	// The publisher can ask for a queue or a topic in three ways. In order of precedence: the spelling of the address, the
	// message's JMS annotation, and the capabilities of the link's target.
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
		// This edge will have to attach a link to its interior router for the new address. Count that work against the client,
		// like an attach of the client's own.
		p.link.Conn().CountRequest()
	}
	if !taken {
		// The address has stopped producing outcomes, and has used up its share of the window (windowShare), so refuse the
		// message. If the message would have been stored, reject it, so that the publisher gets an error. Otherwise release it.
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

// reportRoutingError detaches the link to tell the publisher that a message's address is invalid, forbidden or deleted. It does
// so only if the rejection alone is not enough, for example because a presettled message gets no outcome. Temporary conditions,
// such as a full queue or a lost quorum, leave the link attached. The caller skips reportRoutingError for an edge's link
// (sender.sharesLink), because all clients of the edge share that link.
func (p *Publisher) reportRoutingError(m *message, state amqp.DeliveryState) {
	_, err := delivery.KindOf(state)
	if err == nil {
		return
	}
	if p.relay == nil {
		// The link is not anonymous. Its target was checked at the attach, but the queue may have been removed since. Detach the
		// link in two cases:
		//   - The message is presettled, so no outcome can carry the error.
		//   - Without its queue, the address now defaults to a topic. If the link stayed attached, the publisher could mistake
		//     later messages for stored, because a topic accepts messages even without a subscriber. A bridge from an external
		//     broker stays attached, because its messages are accepted only if the store or a subscriber takes them.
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
		// The link is charged for the memory of every route but the first. If the charge fails, the idle routes are dropped to
		// make room, and the new route is created anyway.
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

// chargeForRouteLocked charges the link routeSize bytes for one more route, and reports whether that succeeded. The charge lets
// the link keep the route cached after the route's messages have finished.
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
			if !r.addressReleased { // after Close, the route may have released its address already
				r.addressReleased = true
				p.manager.cfg.Table.Release(r.address)
			}
		}
	}
}

// quarter returns how many credits of an anonymous link's window a stuck address may occupy.
func (p *Publisher) quarter() int { return max(p.manager.cfg.LinkCredit/4, 1) }

// windowShare keeps one address from using up an anonymous link's credit. An address that produces outcomes may use the whole
// window. After stuckTimeout without an outcome the address is stuck, and is limited to a quarter of the window. The link gets
// the excess credit back for other addresses. New messages to the stuck address are refused until outcomes bring its usage
// down to a quarter.
//
// For example, 900 messages of the default window of 1,000 wait for one address. After 2 s without an outcome, the link gets 650
// credits back. The next 650 outcomes for that address return no credit. With 250 messages left, the limit is lifted.
type windowShare struct {
	outstanding  int       // messages without an outcome
	refunded     int       // outstanding messages whose credit refundIfStuck has already returned to the link
	lastProgress time.Time // time of the last outcome, or of the first message
	stuck        bool

	waitsForFailover bool // during a failover, the route holds messages instead of rejecting them (route.policyWait)
}

// stuckTimeout is how long an address may produce no outcome before it counts as stuck. A subscriber that stops reading can delay
// outcomes for up to 1.5 s (subscriber.ActiveTicks). The timeout is longer, so that such a subscriber does not make the address
// stuck.
const stuckTimeout = 2 * time.Second

// take counts a new message. It returns false if the address has used up its share.
func (s *windowShare) take(quarter int, now time.Time) bool {
	// A single outcome clears s.stuck, although the address may still be far above its quarter. So check s.refunded too, which
	// stays above 0 until finish has counted one outcome for each credit that refundIfStuck has returned to the link.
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

// awaitsFailoverLocked reports whether the route's lack of outcomes may be due to a failover. The address must then not be marked
// as stuck, because new messages would be rejected, and a failover must cause no rejection (G8).
func (r *route) awaitsFailoverLocked(now time.Time) bool {
	s := &r.share
	if s.outstanding == 0 || !s.waitsForFailover || r.outage.outlastsFailover() {
		return false
	}
	// The route depends on the store if the address is stored, or if the route is waiting for an outage to end. The second case
	// covers a queue that is still being created, whose address is not yet a stored address.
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
		// The link has more routes than it is charged for (the first is free), because a charge in routeTo has failed. Drop the
		// routes that are idle by now.
		p.forgetRoutesLocked()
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
