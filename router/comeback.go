package router

import (
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// Publishers that come back (2.6.13). A client whose link is lost does not know what became of the messages that were not settled. If it attaches the
// link again and names them, this node says what it knows: their outcomes, or that they are still on their way. What had been settled here is
// forgotten, though the client may not have read it: it sends that again, as it does at a node that knows nothing, and it may be there twice.
//
// Delivery tags mean something only to the client that chose them. So resume state is neither kept nor used for a name
// that two live links have shared, until no link has used that name for departedFor.

// departures are the links of publishers that are gone and may come back, by container and name.
type departures struct {
	router *Router

	mu    sync.Mutex
	all   map[key]map[key]*departure
	live  map[key]map[key]*liveName // attached publishers, also by container and name
	order []*departure              // by age; of those that are taken nothing is left but their place
	taken int                       // such places
	bytes int64                     // counted in the node's memory
}

const (
	// departedFor is how long a link is remembered: a client that is still there tries again much sooner.
	departedFor = 2 * time.Minute
	// departedShare is the part of the node's memory that they may take. The oldest are forgotten first.
	departedShare = 32
)

// liveName is a name that attached publishers use.
type liveName struct {
	links  int
	shared bool // two live links have had it, or its container was connected to another node meanwhile
}

// departure is what is known of a link's messages.
type departure struct {
	container, name key
	since           time.Time
	fates           map[string]*fate // by tag
	shared          bool             // only records that the name was shared; fates is empty
	size            int64            // counted; 0: it is taken
}

// fate is what becomes of a message whose link is gone.
type fate struct {
	// guarded by departures.mu
	state amqp.DeliveryState // nil: not known yet
	void  bool               // it never will be
	to    *publisher         // who has resumed it, and waits
	as    *delivery
}

// past is what a publisher has to do with links before or behind it.
type past struct {
	silences uint64       // nodes.silences when its connection began
	size     atomic.Int64 // counted for resumes and waits

	// guarded by publisher.mu
	resumes map[string]*fate               // by tag: told by our attach, and not resumed yet
	waits   map[endpoint.DeliveryRef]*fate // resumed, and not answered yet
	fates   map[endpoint.DeliveryRef]*fate // of its own messages, once it is gone
}

// comes registers the name of a publisher's link, and returns the unsettled map for the attach response.
func (h *clients) comes(p *publisher) []amqp.UnsettledDelivery {
	all, remote, name := &h.router.departures, p.link.Remote(), keyOf(p.link.Name())
	all.mu.Lock()
	live := all.attachLocked(h.container, name)
	all.mu.Unlock()
	elsewhere := h.router.nodes.has(h.container) // after attachLocked, so that moved sees any later connection
	all.mu.Lock()
	defer all.mu.Unlock()
	known := all.takeLocked(h.container, name)
	if live.shared = live.shared || elsewhere; live.shared {
		known = nil
	}
	if remote.Unsettled == nil {
		return nil // a client that names none has begun anew, perhaps with the same tags
	}
	list := p.names(known, remote.Unsettled)
	if remote.IncompleteUnsettled {
		all.keepLocked(h.container, name, known) // it names the rest when it attaches again
	}
	return list
}

// joined is what is known of two links of one name. The later one has the last word.
func joined(before, later map[string]*fate) map[string]*fate {
	if len(before) == 0 {
		return later
	}
	maps.Copy(before, later)
	return before
}

// names takes the messages that the client names out of what is known, and returns our map of them.
func (p *publisher) names(known map[string]*fate, unsettled []amqp.UnsettledDelivery) []amqp.UnsettledDelivery {
	list := []amqp.UnsettledDelivery{}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.past.resumes = map[string]*fate{}
	p.past.waits = map[endpoint.DeliveryRef]*fate{}
	for _, u := range unsettled {
		f := known[string(u.Tag)]
		if f == nil {
			continue
		}
		delete(known, string(u.Tag))
		if _, back := f.state.(amqp.Released); back || f.void {
			continue // it went nowhere, or nobody will ever know: the client sends it again
		}
		p.past.resumes[string(u.Tag)] = f
		list = append(list, amqp.UnsettledDelivery{Tag: u.Tag, State: f.state})
	}
	size := int64(len(list)) * fateSize
	p.past.size.Store(size)
	p.router.budget.Charge(size)
	return list
}

// Resumed answers a message of an earlier link, at once or when its outcome is known.
func (h *clients) Resumed(r *endpoint.Receiver, in *endpoint.Delivery) {
	p, ok := r.Data().(*publisher)
	if !ok {
		return
	}
	p.mu.Lock()
	f := p.past.resumes[string(in.Tag)]
	if f == nil {
		p.mu.Unlock()
		return
	}
	delete(p.past.resumes, string(in.Tag))
	if !in.Settled {
		p.past.waits[in.Ref] = f
	}
	p.mu.Unlock()
	if in.Settled {
		r.Grant(1, r.Conn().Batch())
		return
	}
	as := &delivery{ref: in.Ref, second: in.SettleSecond}
	all := &h.router.departures
	all.mu.Lock()
	state, void := f.state, f.void
	if state == nil {
		f.to, f.as = p, as
	}
	all.mu.Unlock()
	switch {
	case state != nil:
		p.resumed(as, state, r.Conn().Batch())
	case void:
		p.endUnknown(p.address(), false)
	}
}

// resumed tells the publisher what became of a message of an earlier link.
func (p *publisher) resumed(as *delivery, state amqp.DeliveryState, b *endpoint.Batch) {
	p.mu.Lock()
	delete(p.past.waits, as.ref)
	p.mu.Unlock()
	v, _ := verdictOf(state)
	p.tell(as, state, v, true, b)
}

func (p *publisher) address() string {
	if p.only == nil {
		return ""
	}
	return p.only.address.name
}

// leaves remembers what a publisher's link knew that is gone, unless its client has closed it, is or may be at another node, or could not be known again.
func (h *clients) leaves(p *publisher, d endpoint.Detached) {
	nodes := h.router.nodes
	news := nodes.news.Load()
	elsewhere := nodes.mayHave(h.container) || nodes.silences.Load() != p.past.silences
	all := &h.router.departures
	all.mu.Lock()
	defer all.mu.Unlock()
	name := keyOf(p.link.Name())
	shared := all.detachLocked(h.container, name)
	before := all.takeLocked(h.container, name)
	switch {
	case nameless(p.link.Conn()):
	case shared:
		all.addLocked(&departure{container: h.container, name: name, shared: true})
	case d.Closed && !d.Response && d.Err == nil || elsewhere || nodes.news.Load() != news:
	default:
		all.keepLocked(h.container, name, joined(before, p.depart()))
	}
}

// attachLocked counts a link that uses a name.
func (a *departures) attachLocked(container, name key) *liveName {
	if a.live[container] == nil {
		a.live[container] = map[key]*liveName{}
	}
	x := a.live[container][name]
	if x == nil {
		old := a.all[container][name]
		x = &liveName{shared: old != nil && old.shared}
		a.live[container][name] = x
	}
	x.links++
	x.shared = x.shared || x.links > 1
	return x
}

// detachLocked undoes attachLocked and reports whether the name was shared.
func (a *departures) detachLocked(container, name key) (shared bool) {
	x := a.live[container][name]
	if x.links--; x.links == 0 {
		if delete(a.live[container], name); len(a.live[container]) == 0 {
			delete(a.live, container)
		}
	}
	return x.shared
}

// depart takes what the link knows of its messages. From now on their outcomes go to their fates. departures.mu is held.
func (p *publisher) depart() map[string]*fate {
	p.mu.Lock()
	defer p.mu.Unlock()
	known := map[string]*fate{}
	maps.Copy(known, p.past.resumes) // named, and not resumed
	p.past.fates = map[endpoint.DeliveryRef]*fate{}
	for _, o := range p.link.TakeUnsettled() {
		var f *fate
		if o.Resumed {
			if f = p.past.waits[o.Ref]; f == nil {
				f = known[string(o.Tag)] // Resumed is still to be called
			}
		}
		if f == nil {
			f = &fate{}
		}
		f.to, f.as = nil, nil
		if f.state == nil {
			f.state = o.State
		}
		f.void = f.void || f.state == nil && p.unknown > 0 // it may be one of those
		known[string(o.Tag)], p.past.fates[o.Ref] = f, f
	}
	p.past.resumes, p.past.waits = nil, nil
	return known
}

// late is an outcome that the link can't tell any more.
func (p *publisher) late(d *delivery, state amqp.DeliveryState, b *endpoint.Batch) {
	p.mu.Lock()
	f := p.past.fates[d.ref]
	p.mu.Unlock()
	if f == nil {
		return
	}
	all := &p.router.departures
	all.mu.Lock()
	if f.state == nil {
		f.state = endpoint.CompactState(state)
	}
	to, as := f.to, f.as
	f.to, f.as = nil, nil
	all.mu.Unlock()
	if to != nil {
		to.resumed(as, state, b)
	}
}

// lateUnknown: what is not answered of the messages of a link that is gone may never be. A client that has resumed one has its link ended for it.
func (p *publisher) lateUnknown(address string) {
	var waiting []*publisher
	all := &p.router.departures
	all.mu.Lock()
	p.mu.Lock()
	for _, f := range p.past.fates {
		if f.state == nil {
			f.void = true
			if f.to != nil {
				waiting = append(waiting, f.to)
				f.to, f.as = nil, nil
			}
		}
	}
	p.mu.Unlock()
	all.mu.Unlock()
	for _, to := range waiting {
		to.endUnknown(address, false)
	}
}

// keepLocked remembers what is known of a link.
func (a *departures) keepLocked(container, name key, fates map[string]*fate) {
	if len(fates) > 0 {
		a.addLocked(&departure{container: container, name: name, fates: fates})
	}
}

// addLocked stores x and evicts the oldest departures that exceed the memory bound.
func (a *departures) addLocked(x *departure) {
	container, name := x.container, x.name
	x.since, x.size = time.Now(), departureSize+int64(len(x.fates))*fateSize
	if a.all[container] == nil {
		a.all[container] = map[key]*departure{}
	}
	a.all[container][name] = x
	a.order = append(a.order, x)
	a.bytes += x.size
	a.router.budget.Charge(x.size)
	if a.taken > len(a.order)/2 {
		a.order = slices.DeleteFunc(a.order, func(x *departure) bool { return x.size == 0 })
		a.taken = 0
	}
	for most := a.router.budget.Limit() / departedShare; a.bytes > most && len(a.order) > 0; {
		a.dropOldestLocked()
	}
}

// What a departure and a fate take, about.
const (
	departureSize = 300
	fateSize      = 500
)

func (a *departures) dropOldestLocked() {
	x := a.order[0]
	a.order[0] = nil
	a.order = a.order[1:]
	if x.size > 0 {
		a.takeLocked(x.container, x.name)
	}
	a.taken--
}

// takeLocked forgets a link, and returns what was known of it.
func (a *departures) takeLocked(container, name key) map[string]*fate {
	x := a.all[container][name]
	if x == nil {
		return nil
	}
	delete(a.all[container], name)
	if len(a.all[container]) == 0 {
		delete(a.all, container)
	}
	a.bytes -= x.size
	a.router.budget.Release(x.size)
	known := x.fates
	*x = departure{}
	a.taken++
	return known
}

// expire forgets links that won't come back.
func (a *departures) expire(now time.Time) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for len(a.order) > 0 && (a.order[0].size == 0 || now.Sub(a.order[0].since) >= departedFor) {
		a.dropOldestLocked()
	}
}

// moved forgets the links of a container that is at another node: it may attach them there, and use the same tags for other messages.
func (a *departures) moved(container key) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, x := range a.live[container] {
		x.shared = true
	}
	a.forgetLocked(container)
}

// forgetLocked drops the resume state of a container's links, but not the record of which names were shared.
func (a *departures) forgetLocked(container key) {
	for name, x := range a.all[container] {
		if !x.shared {
			a.takeLocked(container, name)
		}
	}
}

// forget forgets all links.
func (a *departures) forget() {
	a.mu.Lock()
	defer a.mu.Unlock()
	for len(a.order) > 0 {
		a.dropOldestLocked()
	}
}

// missed: another node was not heard for a while, or is not heard any more, and can't tell which containers have come to it and gone. It is counted in silences
// by then, since the moment at which it was so.
func (m *nodes) missed() {
	m.news.Add(1)
	a := &m.router.departures
	a.mu.Lock()
	defer a.mu.Unlock()
	for container := range a.all {
		a.forgetLocked(container)
	}
}

// mayHave tells whether another node has the container, or is not heard and may have it. That is so of those that clients know by themselves, the configuration's,
// and of those that there is a way to. Any other one may be gone for good, and clients that have come since then were not told of it (openProperties); whoever has come before
// is told by the silences.
func (m *nodes) mayHave(c key) bool {
	table := m.ways.table.Load()
	for name, n := range m.all() {
		n.mu.Lock()
		_, held := n.held[c]
		deaf := n.source == nil
		n.mu.Unlock()
		if held || deaf && (n.peer.Address != "" || table.Reaches(name)) {
			return true
		}
	}
	return false
}

// has reports whether the container is known to be connected to another node.
func (m *nodes) has(c key) bool {
	for _, n := range m.all() {
		n.mu.Lock()
		_, held := n.held[c]
		n.mu.Unlock()
		if held {
			return true
		}
	}
	return false
}
