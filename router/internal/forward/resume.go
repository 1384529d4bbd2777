package forward

import (
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Publishers that come back (2.6.13). A client whose link is lost does not know what became of the messages that were not settled. If it attaches the
// link again and names them, this node says what it knows: their outcomes, or that they are still on their way. What had been settled here is
// forgotten, though the client may not have read it: it sends that again, as it does at a node that knows nothing, and it may be there twice.
//
// Delivery tags mean something only to the client that chose them. So resume state is neither kept nor used for a name
// that two live links have shared, until no link has used that name for departedFor.

// resumeCache are the links of publishers that are gone and may come back, by container and name.
type resumeCache struct {
	fwd *Forwarder

	mu         sync.Mutex
	all        map[wire.Digest]map[wire.Digest]*resumeState
	live       map[wire.Digest]map[wire.Digest]*liveName // attached publishers, also by container and name
	order      []*resumeState                            // by age; of those that are taken nothing is left but their place
	tombstones int                                       // such places
	bytes      int64                                     // counted in the node's memory
}

const (
	// resumeTTL is how long a link is remembered: a client that is still there tries again much sooner.
	resumeTTL = 2 * time.Minute
	// resumeMemoryShare is the part of the node's memory that they may take. The oldest are forgotten first.
	resumeMemoryShare = 32
)

// liveName is a name that attached publishers use.
type liveName struct {
	links  int
	shared bool // two live links have had it, or its container was connected to another node meanwhile
}

// resumeState is what is known of a link's messages.
type resumeState struct {
	container, name wire.Digest
	since           time.Time
	outcomes        map[string]*savedOutcome // by tag
	shared          bool                     // only records that the name was shared; fates is empty
	size            int64                    // counted; 0: it is taken
}

// savedOutcome is what becomes of a message whose link is gone.
type savedOutcome struct {
	// guarded by departures.mu
	state        amqp.DeliveryState // nil: not known yet
	unresolvable bool               // it never will be
	waiter       *Publisher         // who has resumed it, and waits
	waiting      *Delivery
}

// resumeLink is what a publisher has to do with links before or behind it.
type resumeLink struct {
	container    wire.Digest
	contactEpoch uint64       // nodes.silences when its connection began
	size         atomic.Int64 // counted for resumes and waits

	// guarded by publisher.mu
	offered map[string]*savedOutcome               // by tag: told by our attach, and not resumed yet
	waits   map[endpoint.DeliveryRef]*savedOutcome // resumed, and not answered yet
	saved   map[endpoint.DeliveryRef]*savedOutcome // of its own messages, once it is gone
}

// loadResumeState registers the name of a publisher's link, and returns the unsettled map for the attach response.
func (p *Publisher) loadResumeState() []amqp.UnsettledDelivery {
	all, remote, name := &p.fwd.resume, p.link.Remote(), wire.DigestOf(p.link.Name())
	all.mu.Lock()
	live := all.attachLocked(p.resume.container, name)
	all.mu.Unlock()
	elsewhere := p.fwd.peers.HasContainer(p.resume.container) // after attachLocked, so that moved sees any later connection
	all.mu.Lock()
	defer all.mu.Unlock()
	known := all.takeLocked(p.resume.container, name)
	if live.shared = live.shared || elsewhere; live.shared {
		known = nil
	}
	if remote.Unsettled == nil {
		return nil // a client that names none has begun anew, perhaps with the same tags
	}
	list := p.matchUnsettled(known, remote.Unsettled)
	if remote.IncompleteUnsettled {
		all.saveLocked(p.resume.container, name, known) // it names the rest when it attaches again
	}
	return list
}

// mergeOutcomes is what is known of two links of one name. The later one has the last word.
func mergeOutcomes(before, later map[string]*savedOutcome) map[string]*savedOutcome {
	if len(before) == 0 {
		return later
	}
	maps.Copy(before, later)
	return before
}

// matchUnsettled takes the messages that the client names out of what is known, and returns our map of them.
func (p *Publisher) matchUnsettled(known map[string]*savedOutcome, unsettled []amqp.UnsettledDelivery) []amqp.UnsettledDelivery {
	list := []amqp.UnsettledDelivery{}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.resume.offered = map[string]*savedOutcome{}
	p.resume.waits = map[endpoint.DeliveryRef]*savedOutcome{}
	for _, u := range unsettled {
		f := known[string(u.Tag)]
		if f == nil {
			continue
		}
		delete(known, string(u.Tag))
		if _, back := f.state.(amqp.Released); back || f.unresolvable {
			continue // it went nowhere, or nobody will ever know: the client sends it again
		}
		p.resume.offered[string(u.Tag)] = f
		list = append(list, amqp.UnsettledDelivery{Tag: u.Tag, State: f.state})
	}
	size := int64(len(list)) * savedOutcomeSize
	p.resume.size.Store(size)
	p.fwd.Budget.Charge(size)
	return list
}

// settleResumed tells the publisher what became of a message of an earlier link.
func (p *Publisher) settleResumed(as *Delivery, state amqp.DeliveryState, b *endpoint.Batch) {
	p.mu.Lock()
	delete(p.resume.waits, as.ref)
	p.mu.Unlock()
	v, _ := outcomeKindOf(state)
	p.sendOutcome(as, state, v, true, b)
}

func (p *Publisher) address() string {
	if p.route == nil {
		return ""
	}
	return p.route.address.Name
}

// saveResumeState remembers what a publisher's link knew that is gone, unless its client has closed it, is or may be at another node, or could not be known again.
func (p *Publisher) saveResumeState(d endpoint.Detached) {
	nodes := p.fwd.peers
	news := nodes.ContainerEpoch()
	elsewhere := nodes.MayHaveContainer(p.resume.container) || nodes.ContactEpoch() != p.resume.contactEpoch
	all := &p.fwd.resume
	all.mu.Lock()
	defer all.mu.Unlock()
	name := wire.DigestOf(p.link.Name())
	shared := all.detachLocked(p.resume.container, name)
	before := all.takeLocked(p.resume.container, name)
	switch {
	case hasNoContainerID(p.link.Conn()):
	case shared:
		all.addLocked(&resumeState{container: p.resume.container, name: name, shared: true})
	case d.Closed && !d.Response && d.Err == nil || elsewhere || nodes.ContainerEpoch() != news:
	default:
		all.saveLocked(p.resume.container, name, mergeOutcomes(before, p.takeUnsettled()))
	}
}

// attachLocked counts a link that uses a name.
func (a *resumeCache) attachLocked(container, name wire.Digest) *liveName {
	if a.live[container] == nil {
		a.live[container] = map[wire.Digest]*liveName{}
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
func (a *resumeCache) detachLocked(container, name wire.Digest) (shared bool) {
	x := a.live[container][name]
	if x.links--; x.links == 0 {
		if delete(a.live[container], name); len(a.live[container]) == 0 {
			delete(a.live, container)
		}
	}
	return x.shared
}

// takeUnsettled takes what the link knows of its messages. From now on their outcomes go to their fates. departures.mu is held.
func (p *Publisher) takeUnsettled() map[string]*savedOutcome {
	p.mu.Lock()
	defer p.mu.Unlock()
	known := map[string]*savedOutcome{}
	maps.Copy(known, p.resume.offered) // named, and not resumed
	p.resume.saved = map[endpoint.DeliveryRef]*savedOutcome{}
	for _, o := range p.link.TakeUnsettled() {
		var f *savedOutcome
		if o.Resumed {
			if f = p.resume.waits[o.Ref]; f == nil {
				f = known[string(o.Tag)] // Resumed is still to be called
			}
		}
		if f == nil {
			f = &savedOutcome{}
		}
		f.waiter, f.waiting = nil, nil
		if f.state == nil {
			f.state = o.State
		}
		f.unresolvable = f.unresolvable || f.state == nil && p.unknown > 0 // it may be one of those
		known[string(o.Tag)], p.resume.saved[o.Ref] = f, f
	}
	p.resume.offered, p.resume.waits = nil, nil
	return known
}

// recordLateOutcome is an outcome that the link can't tell any more.
func (p *Publisher) recordLateOutcome(d *Delivery, state amqp.DeliveryState, b *endpoint.Batch) {
	p.mu.Lock()
	f := p.resume.saved[d.ref]
	p.mu.Unlock()
	if f == nil {
		return
	}
	all := &p.fwd.resume
	all.mu.Lock()
	if f.state == nil {
		f.state = endpoint.CompactState(state)
	}
	to, as := f.waiter, f.waiting
	f.waiter, f.waiting = nil, nil
	all.mu.Unlock()
	if to != nil {
		to.settleResumed(as, state, b)
	}
}

// lateUnknown: what is not answered of the messages of a link that is gone may never be. A client that has resumed one has its link ended for it.
func (p *Publisher) markUnresolvable(address string) {
	var waiting []*Publisher
	all := &p.fwd.resume
	all.mu.Lock()
	p.mu.Lock()
	for _, f := range p.resume.saved {
		if f.state == nil {
			f.unresolvable = true
			if f.waiter != nil {
				waiting = append(waiting, f.waiter)
				f.waiter, f.waiting = nil, nil
			}
		}
	}
	p.mu.Unlock()
	all.mu.Unlock()
	for _, to := range waiting {
		to.endUnknown(address, false)
	}
}

// saveLocked remembers what is known of a link.
func (a *resumeCache) saveLocked(container, name wire.Digest, fates map[string]*savedOutcome) {
	if len(fates) > 0 {
		a.addLocked(&resumeState{container: container, name: name, outcomes: fates})
	}
}

// addLocked stores x and evicts the oldest departures that exceed the memory bound.
func (a *resumeCache) addLocked(x *resumeState) {
	container, name := x.container, x.name
	x.since, x.size = time.Now(), resumeStateSize+int64(len(x.outcomes))*savedOutcomeSize
	if a.all[container] == nil {
		a.all[container] = map[wire.Digest]*resumeState{}
	}
	a.all[container][name] = x
	a.order = append(a.order, x)
	a.bytes += x.size
	a.fwd.Budget.Charge(x.size)
	if a.tombstones > len(a.order)/2 {
		a.order = slices.DeleteFunc(a.order, func(x *resumeState) bool { return x.size == 0 })
		a.tombstones = 0
	}
	for most := a.fwd.Budget.Limit() / resumeMemoryShare; a.bytes > most && len(a.order) > 0; {
		a.dropOldestLocked()
	}
}

// What a departure and a fate take, about.
const (
	resumeStateSize  = 300
	savedOutcomeSize = 500
)

func (a *resumeCache) dropOldestLocked() {
	x := a.order[0]
	a.order[0] = nil
	a.order = a.order[1:]
	if x.size > 0 {
		a.takeLocked(x.container, x.name)
	}
	a.tombstones--
}

// takeLocked forgets a link, and returns what was known of it.
func (a *resumeCache) takeLocked(container, name wire.Digest) map[string]*savedOutcome {
	x := a.all[container][name]
	if x == nil {
		return nil
	}
	delete(a.all[container], name)
	if len(a.all[container]) == 0 {
		delete(a.all, container)
	}
	a.bytes -= x.size
	a.fwd.Budget.Release(x.size)
	known := x.outcomes
	*x = resumeState{}
	a.tombstones++
	return known
}

// expire forgets links that won't come back.
func (a *resumeCache) expire(now time.Time) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for len(a.order) > 0 && (a.order[0].size == 0 || now.Sub(a.order[0].since) >= resumeTTL) {
		a.dropOldestLocked()
	}
}

// containerMoved forgets the links of a container that is at another node: it may attach them there, and use the same tags for other messages.
func (a *resumeCache) containerMoved(container wire.Digest) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, x := range a.live[container] {
		x.shared = true
	}
	a.forgetLocked(container)
}

// forgetLocked drops the resume state of a container's links, but not the record of which names were shared.
func (a *resumeCache) forgetLocked(container wire.Digest) {
	for name, x := range a.all[container] {
		if !x.shared {
			a.takeLocked(container, name)
		}
	}
}

// clear forgets all links.
func (a *resumeCache) clear() {
	a.mu.Lock()
	defer a.mu.Unlock()
	for len(a.order) > 0 {
		a.dropOldestLocked()
	}
}

// DiscardResumeState discards the resume state of all detached publishers, because their clients may have used another
// router unnoticed.
func (f *Forwarder) DiscardResumeState() {
	a := &f.resume
	a.mu.Lock()
	defer a.mu.Unlock()
	for container := range a.all {
		a.forgetLocked(container)
	}
}

// Resumed answers a message of an earlier link, at once or when its outcome is known.
func (p *Publisher) Resumed(in *endpoint.Delivery) {
	p.mu.Lock()
	f := p.resume.offered[string(in.Tag)]
	if f == nil {
		p.mu.Unlock()
		return
	}
	delete(p.resume.offered, string(in.Tag))
	if !in.Settled {
		p.resume.waits[in.Ref] = f
	}
	p.mu.Unlock()
	if in.Settled {
		p.link.Grant(1, p.link.Conn().Batch())
		return
	}
	as := &Delivery{ref: in.Ref, settleSecond: in.SettleSecond}
	all := &p.fwd.resume
	all.mu.Lock()
	state, void := f.state, f.unresolvable
	if state == nil {
		f.waiter, f.waiting = p, as
	}
	all.mu.Unlock()
	switch {
	case state != nil:
		p.settleResumed(as, state, p.link.Conn().Batch())
	case void:
		p.endUnknown(p.address(), false)
	}
}
