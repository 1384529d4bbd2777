package edge

import (
	"time"

	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
)

// This file exposes internal state to the tests that drive whole routers. Product code must not use it.

// TestingDisconnectTimeout is how long an edge has no uplink before it counts as disconnected.
const TestingDisconnectTimeout = disconnectTimeout

// TestHooks inspects and manipulates an Uplink.
type TestHooks struct{ u *Uplink }

// Testing returns the hooks of u.
func (u *Uplink) Testing() TestHooks { return TestHooks{u} }

// SetDisconnectTimeout overrides disconnectTimeout. It must be called before Run.
func (h TestHooks) SetDisconnectTimeout(d time.Duration) { h.u.partition.timeout = d }

// SetFailbackInterval overrides failbackInterval. It must be called before Run.
func (h TestHooks) SetFailbackInterval(d time.Duration) { h.u.failbackInterval = d }

// UpdatePartition evaluates the disconnect and request timeouts at the given time.
func (h TestHooks) UpdatePartition(now time.Time) { h.u.partition.update(now) }

// Disconnected reports whether the edge has had no uplink for at least disconnectTimeout.
func (h TestHooks) Disconnected() bool { return h.u.partition.disconnected.Load() }

// ConnID returns the name of the current connection in temporary.Registry, or "" if there is no connection.
func (h TestHooks) ConnID() string {
	if c := h.u.conn.Load(); c != nil {
		return c.key()
	}
	return ""
}

// ConnCount returns the number of connections made so far.
func (h TestHooks) ConnCount() uint64 { return h.u.connSeq.Load() }

// KnowsDurable reports whether an interior router has said that an address is durable.
func (h TestHooks) KnowsDurable(address string) bool { return h.u.partition.status(address).durable }

// RequestStatus asks the interior router how it would admit a publish to address, and keeps the address's uplinkPublisher from
// expiring as idle.
func (h TestHooks) RequestStatus(address string) {
	h.u.RequestStatus(address)
	p := h.u.publisher(address)
	p.mu.Lock()
	defer p.mu.Unlock()
	p.lastUsed = time.Now().Add(time.Hour)
}

// PublisherState is a snapshot of the publisher of one address.
type PublisherState struct {
	Link        *endpoint.Sender
	InFlight    int
	NeedsStatus bool
}

// Publishers returns a snapshot of each publisher, by address.
func (h TestHooks) Publishers() map[string]PublisherState {
	all := map[string]PublisherState{}
	publishers, _, _ := h.u.snapshot()
	for _, p := range publishers {
		p.mu.Lock()
		all[p.address] = PublisherState{Link: p.link, InFlight: p.next, NeedsStatus: p.needsStatus}
		p.mu.Unlock()
	}
	return all
}

// TestingSubscription is the type that Uplink.Subscribe returns.
type TestingSubscription = subscription

// Subscriptions returns the subscriptions that have not ended.
func (h TestHooks) Subscriptions() []*TestingSubscription {
	_, subs, _ := h.u.snapshot()
	return subs
}

// Holders returns the number of durable subscriptions that are held by a link.
func (h TestHooks) Holders() int {
	h.u.mu.Lock()
	defer h.u.mu.Unlock()
	return len(h.u.holders)
}

// SubscriptionState is a snapshot of a subscription.
type SubscriptionState struct {
	Request store.SubscribeRequest
	// Open counts the deliveries that are not settled.
	Open                                         int
	AttachSent, Draining, Ending, AwaitsPrevious bool
}

// TestingState returns a snapshot of sub.
func (sub *subscription) TestingState() SubscriptionState {
	s := SubscriptionState{Ending: sub.isEnding(), AwaitsPrevious: sub.awaitsPrevious()}
	sub.mu.Lock()
	defer sub.mu.Unlock()
	s.Request = sub.request
	s.Open = len(sub.open)
	s.AttachSent = sub.conn != nil
	s.Draining = sub.drain
	return s
}

// TestingLocked calls f with sub locked, so that arriving deliveries are not processed. f may call grant to recompute the link's
// credit, as if the client's credit permitted a total of allowed deliveries.
func (sub *subscription) TestingLocked(f func(link *endpoint.Receiver, grant func(allowed uint64, drain bool))) {
	sub.mu.Lock()
	defer sub.mu.Unlock()
	f(sub.link, func(allowed uint64, drain bool) {
		sub.allowed = allowed
		sub.drain = drain
		sub.creditLocked()
	})
}
