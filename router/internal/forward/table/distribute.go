package table

import (
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/neighbor"
	"github.com/posthouse/posthouse/router/internal/forward/subscriber"
	"github.com/posthouse/posthouse/router/internal/naming"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Queue takes the messages of a temporary address at the router that created the address.
type Queue interface {
	// Offer takes a message that is accepted on enqueue, which means that the publisher does not wait for a consumer's outcome.
	// Offer returns false if each local subscriber must get a copy instead, as for a temporary topic.
	Offer(d *delivery.Delivery, b *endpoint.Batch) bool
}

// SetQueue sets the queue of a temporary address. A nil q removes the queue.
func (t *Table) SetQueue(a *Address, q Queue) {
	t.mu.Lock()
	defer t.mu.Unlock()
	a.queue = q
	t.routeLocked(a)
}

// HasQueue reports whether a has a queue (see SetQueue), which means that a is a temporary address that this router has created
// and that still exists.
func (a *Address) HasQueue() bool { return a.exact.Load().queue != nil }

// Source says how a message has reached this router. The zero value is for a message that the router has generated or delayed.
type Source struct {
	// Reader is the user whose connection the calling goroutine reads, or "" if the goroutine serves several users.
	// subscriber.Fanout uses Reader to decide how much time the goroutine may spend on making copies.
	Reader string
	// Edge, if not nil, is the edge that sent the message. That edge has already served its own clients, and gets no copy.
	Edge *neighbor.Link
}

// Distribute gives a message that was published at this router to the address's receivers at all routers. Distribute takes over
// the caller's duty to call d.Distributed or d.Refuse.
func (t *Table) Distribute(d *delivery.Delivery, a *Address, from Source, b *endpoint.Batch) {
	d.Address = a.Name
	targets := a.Targets().of(d) // Load the targets only once, because a policy change may replace them concurrently.
	if targets.balancer != nil && d.IsBundle() {
		// A bundle (a batch of small messages) is formed only for a topic, but the address has become balanced or closest since.
		// Split the bundle, so that each message is balanced separately.
		d.Split(b, func(m *delivery.Delivery) { targets.balancer.Offer(m, b) })
		d.Distributed(b)
		return
	}
	if targets.balancer != nil {
		targets.balancer.Offer(d, b)
		return
	}
	defer d.Distributed(b)
	if d.IsStream() {
		t.streamOrder.Lock()
		defer t.streamOrder.Unlock()
	}
	targets.offerLocally(d, from, b)
	for _, peer := range targets.Peers {
		peer.Offer(d, wire.NoPath, b)
	}
	t.cfg.Paths.Send(d, targets.audience, b)
}

// Arrival says how a copy from another router has reached this one.
type Arrival struct {
	Router string // the sending router; empty for this edge's interior router
	Path   string // the routers that the copy must still reach, encoded as in wire.Label.Path
	// Bulk is set if the copy came on a link for large messages. When the path between two routers changes, a copy on the new
	// path can overtake a copy on the old path. The late copy is normally dropped, to preserve the order. But a bulk copy is
	// delivered even if late, because a path change does not wait for the bulk copies on the old path to arrive.
	Bulk bool
}

// DistributeCopy gives a copy from another router to the local receivers, and forwards the copy to the routers in from.Path.
// Interior routers outside that path get no copy from here. The originating router reaches them by other paths, so they would get
// the message twice (G5). Like Distribute, DistributeCopy takes over the duty to call d.Distributed or d.Refuse.
func (t *Table) DistributeCopy(d *delivery.Delivery, from Arrival, b *endpoint.Batch) {
	// Between interior routers, a copy without a path is for either an anycast (balanced or closest) address or a temporary
	// address. So if the address is not temporary, give the copy to the address's balancer.
	if from.Router != "" && from.Path == wire.NoPath && naming.TemporaryOwner(d.Address) == "" {
		if x := t.Find(d.Address).Balancer(); x != nil {
			x.OfferRemote(from.Router, d, b)
		} else {
			// The consumers have left, or this router does not treat the address as anycast yet.
			d.Refuse(delivery.NoReceiver, nil, b)
		}
		return
	}
	if !d.IsSettled() {
		// Delay settling the copy until a subscriber takes the message or no active subscriber waits for it. The sending router
		// uses the settlement to slow the publisher down.
		d.Pace(nil)
	}
	defer d.Distributed(b)
	if d.IsStream() {
		t.streamOrder.Lock()
		defer t.streamOrder.Unlock()
	}
	transit := t.cfg.Paths.Transit(from.Path)
	if transit.Local {
		targets := t.localTargets(d.Address).of(d)
		offer := func() { targets.offerLocally(d, Source{}, b) }
		if from.Bulk {
			offer()
		} else if !transit.InOrder(d.Priority, offer) && targets.hasLocal() {
			t.cfg.Metrics.DropUnsendable(d, delivery.DropLate, 1, b)
		}
	}
	t.cfg.Paths.Forward(d, transit, b)
}

var noTargets = &Targets{}

// localTargets returns the local receivers of an address. Even an address that is not in the table can have receivers: the
// attached edge that owns the temporary address, or the consumers of matching patterns.
func (t *Table) localTargets(address string) *Targets {
	if a := t.Find(address); a != nil && !a.pattern {
		return a.Targets()
	}
	if edge := t.EdgeLink(naming.TemporaryOwner(address)); edge != nil {
		return &Targets{Edges: []*neighbor.Link{edge}}
	}
	return t.withMatches(address, noTargets)
}

// of returns the targets that get a copy of d. Normally that is all of t. But if d goes to a queue in the store, the queue's
// consumers get d from there, and only wildcard subscribers get a copy. A receiver of the exact address gets no copy, because it
// may be about to join the queue, and would then process the message twice.
func (t *Targets) of(d *delivery.Delivery) *Targets {
	switch {
	case !d.ToQueue:
		return t
	case !t.HasWildcards():
		return noTargets
	}
	return &Targets{audience: t.matches.audience, matches: t.matches}
}

func (t *Targets) hasLocal() bool { return len(t.Subscribers)+len(t.Edges)+len(t.patterns()) > 0 }

// TakesBundles reports whether messages to the address may travel as bundles (batches of small messages). All local receivers
// must be able to take a bundle unsplit, and every receiver that other routers have announced must take all messages (see
// interestSelective).
func (t *Targets) TakesBundles() bool {
	isTopic := t.balancer == nil && t.queue == nil
	return isTopic && !t.avoidsBundles && len(t.Edges)+len(t.patterns()) == 0
}

// all yields t, and then the targets of each matching pattern.
func (t *Targets) all(yield func(*Targets) bool) {
	if !yield(t) {
		return
	}
	for _, pattern := range t.patterns() {
		if !yield(pattern.exact.Load()) {
			return
		}
	}
}

// offerLocally gives a copy to the subscribers and attached edges.
func (t *Targets) offerLocally(d *delivery.Delivery, from Source, b *endpoint.Batch) {
	if d.IsBundle() && !t.TakesBundles() {
		d.Split(b, func(m *delivery.Delivery) {
			t.offerLocally(m, from, b)
			m.Distributed(b)
		})
		return
	}
	// A temporary queue takes only a message that is accepted on enqueue. If the publisher waits for a consumer's outcome, the
	// message bypasses the queue, and is offered to the subscribers below.
	queued := t.queue != nil && d.OnEnqueue && t.queue.Offer(d, b)
	fanout := subscriber.Fanout{Delivery: d, Reader: from.Reader}
	var served map[*neighbor.Link]bool
	if len(t.patterns()) > 0 {
		// A user or an edge can appear under several matching patterns. Track both across the patterns, so that the user's
		// subscribers share one time allowance for making copies, and the edge gets only one copy (G5).
		fanout.Spent = map[*subscriber.User]time.Duration{}
		served = map[*neighbor.Link]bool{}
	}
	for targets := range t.all {
		if !queued {
			for _, g := range targets.groups {
				fanout.Offer(g, b)
			}
		}
		for _, edge := range targets.Edges {
			if edge == from.Edge || served[edge] {
				continue
			}
			if served != nil {
				served[edge] = true
			}
			edge.Offer(d, wire.NoPath, b)
		}
	}
}

// HasSubscriber reports whether a copy of d would go to a client, an edge or a reachable router. If d is nil, selectors are
// ignored. Otherwise the caller must hold a reference to d.
func (a *Address) HasSubscriber(d *delivery.Delivery) bool {
	class := endpoint.PriorityNormal
	if d != nil {
		class = d.Priority
	}
	own := a.Targets()
	if len(own.Peers) > 0 || a.table.cfg.Paths.Reachable(own.audience, class) > 0 {
		return true
	}
	selects := func(g *subscriber.Group) bool { return d == nil || g.Selects(d) }
	for targets := range own.all {
		if len(targets.Edges) > 0 || slices.ContainsFunc(targets.groups, selects) {
			return true
		}
	}
	return false
}
