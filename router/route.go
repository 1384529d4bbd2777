package router

import (
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/store"
)

// route is a publisher's way to one address: what the store withholds waits here, in order.
type route struct {
	p       *publisher
	address *address

	// guarded by p.mu
	held      []*delivery // the store said Withhold: nothing overtakes them
	since     time.Time   // when the first of them came that found none
	releasing bool        // one of them is being routed
	returned  bool        // the address is given back
	large     *delivery   // is being kept: what comes behind it waits
	share     share       // of a relay's window

	// owned by the reader goroutine
	naming   store.Deduplication
	endToEnd bool   // publishers wait for subscribers' outcomes
	priority uint8  // of all messages, or
	own      bool   // each has its own
	typed    bool   // Router.hasType
	asked    uint64 // Router.policies when these were asked for, and 1
}

// delivered takes a message, which has been scanned.
func (r *route) delivered(d *delivery, s *amqp.Sections, b *endpoint.Batch) {
	r.ask()
	if !r.typed {
		d.expects = store.AnyType
	}
	if err := r.name(d, s); err != nil {
		d.refuse(rejected, err, b)
		return
	}
	d.urgency, d.onEnqueue = r.urgency(s), !r.endToEnd
	targets := r.address.targets()
	if note := targets.others.ways(endpoint.PriorityNormal).alone; targets.remote || note != nil {
		if err := d.address(s, &r.address.to, note); err != nil {
			d.unreadable(err, b)
			return
		}
	}
	p := r.p
	var admission store.Admission
	p.mu.Lock()
	queued := !r.idleLocked()
	if !queued {
		admission = r.admit(d)
	}
	if queued || admission.Kind == store.Wait {
		// What waits is in memory as what is kept is, and for longer.
		full := p.router.memory.refuses()
		if !full {
			if d.withheld = time.Now(); len(r.held) == 0 {
				r.since = d.withheld
			}
			r.held = append(r.held, d)
		}
		p.mu.Unlock()
		switch {
		case full:
			p.refused()
			d.refuse(rejected, errNoMemory, b)
		case !queued:
			p.router.metrics.withheld.Inc()
			p.router.held.add(r)
		}
		return
	}
	p.mu.Unlock()
	r.send(d, admission, b)
}

// ask finds out what the address's policy says, if that may have changed.
func (r *route) ask() {
	now, st := r.p.router.policies.Load()+1, r.p.router.store
	if r.asked == now {
		return
	}
	r.asked, r.naming = now, st.Deduplication(r.address.name)
	priority, all := st.Priority(r.address.name)
	r.priority, r.own = priority, !all
	r.typed = r.p.router.hasType(r.address.name)
	r.endToEnd = st.EndToEnd(r.address.name)
}

// admit decides what to do with a message. p.mu is held.
func (r *route) admit(d *delivery) store.Admission {
	a := r.expect(d.expects)
	switch {
	case a.Partitioned && a.Kind == store.Direct:
		return r.admitPartitioned(d, a)
	case a.Partitioned && r.address.hasSubscriber(d):
		a.Kind = store.Wait // the store will probably reject it, and a rejected message is delivered to no one
	}
	if a.Kind == store.Wait && a.Timeout > 0 && !d.withheld.IsZero() && time.Since(d.withheld) >= a.Timeout {
		a.Kind = store.Reject
		if d.expects != store.QueueType {
			r.p.edge.heed(r.address.name, a)
		}
	}
	return a
}

// expect returns the store's admission for the address. If the publisher is an edge, it also forwards the admission.
func (r *route) expect(expects store.AddressType) store.Admission {
	a := store.Admission{}
	switch {
	case !r.mayBeKept():
	case expects == store.QueueType:
		if a = r.p.router.store.AdmitQueue(r.address.name); a.Kind == store.Reject {
			return a // an edge must not apply this refusal to its other publishers
		}
	default:
		a = r.p.router.store.Admit(r.address.name)
	}
	r.p.edge.heed(r.address.name, a)
	if a.Queue && expects == store.TopicType {
		return store.Admission{Kind: store.Reject, Err: errNotTopic(r.address.name)}
	}
	return a
}

// admitPartitioned decides on a topic publish while the store cannot tell whether the address has a durable
// subscription. With a live subscriber the message is delivered and counted, so that such a subscription gets a gap.
// Without one it is rejected, but not while a.Timeout is set: the cluster may only be changing its leader.
func (r *route) admitPartitioned(d *delivery, a store.Admission) store.Admission {
	switch {
	case d.again: // it gets no second copy
	case r.address.hasSubscriber(d):
		if !r.p.router.store.CountPartitioned(r.address.name) {
			return store.Admission{Kind: store.Wait}
		}
		if a.Timeout == 0 {
			d.noQuorum = a.Err
		}
	case a.Timeout > 0:
		a.Kind = store.Wait
	default:
		a.Kind = store.Reject
	}
	return a
}

// hasSubscriber reports whether a copy of d would go to a client, an edge or a reachable router.
func (a *address) hasSubscriber(d *delivery) bool {
	targets := a.targets()
	if others := targets.others.ways(d.urgency); len(others.ways) > 0 || len(others.held) > 0 {
		return true
	}
	return slices.ContainsFunc(targets.all, func(o *outlet) bool { return o.selects == nil || o.selects.Match(d.front()) })
}

// mayBeKept says whether anybody can subscribe durably to the address. An edge gives all to its store, but for what is its own clients' alone.
func (r *route) mayBeKept() bool {
	if up := r.p.router.uplink; up != nil {
		return r.address.temporary != r.p.router.cfg.Node
	}
	return r.address.temporary == "" && r.address.any.Load() == nil
}

// release routes what was held, as far as the store lets it, and returns whether something is still held. Only the
// router's one goroutine for this calls it.
func (r *route) release() bool {
	p := r.p
	p.mu.Lock()
	defer p.mu.Unlock()
	for len(r.held) > 0 {
		if r.large != nil {
			return true
		}
		admission := r.admit(r.held[0])
		if admission.Kind == store.Wait {
			return true
		}
		d := r.held[0]
		r.held[0] = nil
		r.held = r.held[1:]
		// While it is routed without the lock, nothing that comes in may overtake it.
		r.releasing = true
		p.mu.Unlock()
		r.send(d, admission, nil)
		p.mu.Lock()
		r.releasing = false
	}
	r.held = nil
	r.letGoLocked()
	return false
}

func (r *route) send(d *delivery, admission store.Admission, b *endpoint.Batch) {
	p := r.p
	if admission.Queue {
		d.expects = store.QueueType
	} else if d.expects == store.QueueType { // the address became balanced or closest while the message was withheld
		d.expects = store.AnyType
	}
	if admission.Check != nil && !d.again {
		admission = d.selected(admission)
	}
	switch {
	case admission.Kind == store.Reject:
		p.refused() // before its credit is given anew
		d.refuse(rejected, admission.Err, b)
	case admission.Kind == store.Durable && p.router.memory.refuses():
		p.refused()
		d.refuse(rejected, errNoMemory, b)
	case admission.Kind != store.Durable && d.again:
		d.refuse(modified, nil, b)
	case admission.Kind == store.Durable && (d.stream != nil || d.size() > MaxCaptured):
		r.keepLarge(d, b)
	case admission.Kind == store.Durable:
		payload := d.payload()
		d.mu.Lock() // the publisher may settle a withheld message at this moment
		d.captured, d.open, d.holds = true, 2, 2
		if r.address.durable.present.Load() {
			d.pacing.taken.Store(true)
		}
		d.mu.Unlock()
		r.distribute(d, b)
		p.router.store.Publish(store.Publish{Address: r.address.name, Type: d.expects, Payload: payload, Settled: d.settled, Receipt: d, Key: d.key})
	default:
		r.distribute(d, b)
	}
}

// selected is the admission of this very message, where the store refuses some. For who holds the bytes.
func (d *delivery) selected(a store.Admission) store.Admission {
	if err := a.Check(d.front()); err != nil {
		return store.Admission{Kind: store.Reject, Err: err}
	}
	return a
}

// distribute hands a copy to each direct subscriber, or the message to one.
func (r *route) distribute(d *delivery, b *endpoint.Batch) {
	// A queue's message gets no direct copies: receivers that have not joined the queue yet would process it twice.
	if d.again || d.expects == store.QueueType {
		d.distributed(b)
		return
	}
	d.pace(&r.p.pacer)
	d.distribute(r.p.router, r.address, b)
}

// answer tells the publisher what became of a message (origin).
func (r *route) answer(d *delivery, v verdict, err *amqp.Error, b *endpoint.Batch) {
	if d.noQuorum != nil && v == nothing {
		v, err = rejected, d.noQuorum
	}
	state := d.outcome(v, err)
	if r.p.edge != nil {
		r.p.tell(d, r.p.edge.answer(d, v, state), v, r.place(), b)
		return
	}
	if v == nothing {
		r.p.router.metrics.unrouted.Inc()
		if r.address.temporary == "" && r.address.any.Load() == nil && r.p.router.store.Unrouted(r.address.name) == store.UnroutedAccept {
			state = amqp.Accepted{}
		}
	}
	r.p.tell(d, state, v, r.place(), b)
}

// place tells whether a message that is done with gives its place in the window back.
func (r *route) place() bool {
	if r.p.relay == nil {
		return true
	}
	r.p.mu.Lock()
	defer r.p.mu.Unlock()
	return r.share.answered(time.Now())
}

func (r *route) outcomeUnknown(settled bool) { r.p.endUnknown(r.address.name, settled) }

// idleLocked tells whether nothing waits for the address.
func (r *route) idleLocked() bool { return len(r.held) == 0 && !r.releasing && r.large == nil }

// letGoLocked gives the address back when the link is gone and nothing of it is held any more.
func (r *route) letGoLocked() {
	if r.p.gone && r.idleLocked() && !r.returned {
		r.returned = true
		r.p.router.table.release(r.address)
	}
}

// heldRoutes are those that wait for the store.
type heldRoutes struct {
	mu   sync.Mutex
	all  map[*route]struct{}
	wake chan struct{}
}

func (h *heldRoutes) add(r *route) {
	h.mu.Lock()
	h.all[r] = struct{}{}
	h.mu.Unlock()
	h.changed() // the store may have changed its mind in between
}

// addresses are those that they publish to.
func (h *heldRoutes) addresses() map[string]bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	all := make(map[string]bool, len(h.all))
	for r := range h.all {
		all[r.address.name] = true
	}
	return all
}

// waiting is how many have messages that wait.
func (h *heldRoutes) waiting() (n int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for r := range h.all {
		r.p.mu.Lock()
		if !r.idleLocked() {
			n++
		}
		r.p.mu.Unlock()
	}
	return n
}

// changed makes run look again. It never blocks.
func (h *heldRoutes) changed() {
	select {
	case h.wake <- struct{}{}:
	default:
	}
}

// discard frees the messages that are still withheld when the router has stopped.
func (h *heldRoutes) discard() {
	h.mu.Lock()
	defer h.mu.Unlock()
	for r := range h.all {
		r.p.mu.Lock()
		held := r.held
		r.held = nil
		r.p.mu.Unlock()
		for _, d := range held {
			d.refuse(released, nil, nil)
		}
	}
}

// release lets all go on that may.
func (h *heldRoutes) release() {
	h.mu.Lock()
	routes := make([]*route, 0, len(h.all))
	for r := range h.all {
		routes = append(routes, r)
	}
	h.mu.Unlock()
	for _, r := range routes {
		if !r.release() {
			h.mu.Lock()
			r.p.mu.Lock()
			if len(r.held) == 0 {
				delete(h.all, r)
			}
			r.p.mu.Unlock()
			h.mu.Unlock()
		}
	}
}
