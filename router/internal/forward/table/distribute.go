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

// Queue takes the messages of a temporary address at the router that created it.
type Queue interface {
	// Offer takes a message that is accepted on enqueue. It returns false if each local subscriber must get a copy instead.
	Offer(d *delivery.Delivery, b *endpoint.Batch) bool
}

// SetQueue sets the queue of a temporary address. nil removes it.
func (t *Table) SetQueue(a *Address, q Queue) {
	t.mu.Lock()
	defer t.mu.Unlock()
	a.queue = q
	t.routeLocked(a)
}

// HasQueue reports whether a is a temporary address of this router that still exists.
func (a *Address) HasQueue() bool { return a.exact.Load().queue != nil }

// Source says how a message has reached this router. The zero value is for one that the router has generated or delayed.
type Source struct {
	// Reader is as in subscriber.Fanout.
	Reader string
	// Edge has sent the message and served its own clients, so it gets no copy. It may be nil.
	Edge *neighbor.Link
}

// Distribute gives a message that was published at this router to the receivers of its address, at all routers. It ends the
// distributor's part of d.
func (t *Table) Distribute(d *delivery.Delivery, a *Address, from Source, b *endpoint.Batch) {
	d.Address = a.Name
	targets := a.Targets().of(d) // one snapshot, because the policy may change concurrently
	if targets.balancer != nil && d.IsBundle() {
		// The address has become anycast since the run began.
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
	Router string // the sender; empty if it is this edge's interior router
	Path   string // wire.Label.Path
	Bulk   bool   // it came on a lane for large messages, which a path switch does not flush
}

// DistributeCopy gives another router's copy to the local receivers, and forwards it along its path. Other interior routers get
// no copy beyond that, because the origin has served them (G5). It ends the distributor's part of d.
func (t *Table) DistributeCopy(d *delivery.Delivery, from Arrival, b *endpoint.Batch) {
	// An interior router sends a copy without a path only to an anycast or temporary address.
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
		d.Pace(nil) // the sender learns from the copy's settlement when pacing has ended here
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

// localTargets returns the local receivers of an address that need not be in the table.
func (t *Table) localTargets(address string) *Targets {
	if a := t.Find(address); a != nil && !a.pattern {
		return a.Targets()
	}
	if edge := t.EdgeLink(naming.TemporaryOwner(address)); edge != nil {
		return &Targets{Edges: []*neighbor.Link{edge}}
	}
	return t.withMatches(address, noTargets)
}

// of returns the targets that apply to d. Of a queue's message, only wildcard subscribers get copies. Receivers of the address that
// have not joined the queue yet would process it twice.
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

// TakesBundles reports whether all local receivers take a run as it is, and no other router objects to runs.
func (t *Targets) TakesBundles() bool {
	isTopic := t.balancer == nil && t.queue == nil
	return isTopic && !t.avoidsBundles && len(t.Edges)+len(t.patterns()) == 0
}

// all yields t, and then the targets of its patterns.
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
	// The publisher of an end-to-end message waits for a consumer's outcome, so a temporary queue does not take it.
	queued := t.queue != nil && d.OnEnqueue && t.queue.Offer(d, b)
	fanout := subscriber.Fanout{Delivery: d, Reader: from.Reader}
	var served map[*neighbor.Link]bool
	if len(t.patterns()) > 0 {
		// A user or an edge can appear under several patterns. An edge gets one copy for all (G5).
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

// HasSubscriber reports whether a copy of d would go to a client, an edge or a reachable router. If d is nil, selectors are ignored.
// Otherwise the caller holds a reference.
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
