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

// Resuming a publisher's link (2.6.13). A client whose link is lost does not know the outcomes of its unsettled
// messages. If it reattaches and lists them, the router responds with what it knows: the outcome, or that the message
// is still in progress. Deliveries that the router had already settled are forgotten, although the client may not have
// read the settlement. The client resends those, as it would at a router that knows nothing, and they may be
// duplicated.
//
// Delivery tags mean something only to the client that chose them. So resume state is neither kept nor used for a name
// that two live links have shared, until no link has used that name for resumeTTL.

// resumeCache holds the resume state of detached publishers, by container and link name.
type resumeCache struct {
	fwd *Forwarder

	mu         sync.Mutex
	all        map[wire.Digest]map[wire.Digest]*resumeState
	live       map[wire.Digest]map[wire.Digest]*liveName // attached publishers, also by container and name
	order      []*resumeState                            // oldest first; a removed entry stays as a tombstone
	tombstones int                                       // in order
	bytes      int64                                     // charged to the memory budget
}

const (
	// resumeTTL is how long resume state is kept. A live client reconnects much sooner.
	resumeTTL = 2 * time.Minute
	// resumeMemoryShare divides the memory budget to bound the cache. The oldest entries are evicted first.
	resumeMemoryShare = 32
)

// liveName is a name that attached publishers use.
type liveName struct {
	links  int
	shared bool // two live links have had it, or its container was connected to another node meanwhile
}

// resumeState holds the outcomes of the unsettled messages of a detached link.
type resumeState struct {
	container, name wire.Digest
	since           time.Time
	outcomes        map[string]*savedOutcome // by delivery tag
	shared          bool                     // only records that the name was shared; outcomes is empty
	size            int64                    // bytes charged; 0 for a tombstone
}

// savedOutcome is the outcome, known or future, of a message whose link is gone.
type savedOutcome struct {
	// Guarded by resumeCache.mu.
	state        amqp.DeliveryState // nil while the outcome is pending
	unresolvable bool               // the outcome will never be known
	waiter       *Publisher         // the publisher that has resumed the delivery, as waiting
	waiting      *Delivery
}

// resumeLink connects a publisher to the earlier and later links of the same name.
type resumeLink struct {
	container    wire.Digest
	contactEpoch uint64       // Peers.ContactEpoch when the connection began
	size         atomic.Int64 // bytes charged for offered and waits

	// Guarded by Publisher.mu.
	offered map[string]*savedOutcome               // by tag: listed in the attach response, and not resumed yet
	waits   map[endpoint.DeliveryRef]*savedOutcome // resumed, and without an outcome yet
	saved   map[endpoint.DeliveryRef]*savedOutcome // this link's own messages, once it is detached
}

// loadResumeState registers the name of a publisher's link, and returns the unsettled map for the attach response.
func (p *Publisher) loadResumeState() []amqp.UnsettledDelivery {
	cache, remote, name := &p.fwd.resume, p.link.Remote(), wire.DigestOf(p.link.Name())
	cache.mu.Lock()
	live := cache.attachLocked(p.resume.container, name)
	cache.mu.Unlock()
	// after attachLocked, so that ContainerMoved sees any later connection
	elsewhere := p.fwd.peers.HasContainer(p.resume.container)
	cache.mu.Lock()
	defer cache.mu.Unlock()
	known := cache.takeLocked(p.resume.container, name)
	if live.shared = live.shared || elsewhere; live.shared {
		known = nil
	}
	if remote.Unsettled == nil {
		return nil // the client has started afresh, and may reuse its tags
	}
	list := p.matchUnsettled(known, remote.Unsettled)
	if remote.IncompleteUnsettled {
		cache.saveLocked(p.resume.container, name, known) // the client lists the remainder in its next attach
	}
	return list
}

// mergeOutcomes merges the outcomes of two links of one name. Those of the later link win.
func mergeOutcomes(before, later map[string]*savedOutcome) map[string]*savedOutcome {
	if len(before) == 0 {
		return later
	}
	maps.Copy(before, later)
	return before
}

// matchUnsettled moves the deliveries that the client lists from known to the link, and returns the router's unsettled
// map.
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
		if _, requeued := f.state.(amqp.Released); requeued || f.unresolvable {
			continue // left out of the map, so that the client resends it
		}
		p.resume.offered[string(u.Tag)] = f
		list = append(list, amqp.UnsettledDelivery{Tag: u.Tag, State: f.state})
	}
	size := int64(len(list)) * savedOutcomeSize
	p.resume.size.Store(size)
	p.fwd.Budget.Charge(size)
	return list
}

// settleResumed sends the outcome of a resumed delivery.
func (p *Publisher) settleResumed(resumed *Delivery, state amqp.DeliveryState, b *endpoint.Batch) {
	p.mu.Lock()
	delete(p.resume.waits, resumed.ref)
	p.mu.Unlock()
	v, _ := outcomeKindOf(state)
	p.sendOutcome(resumed, state, v, true, b)
}

func (p *Publisher) address() string {
	if p.route == nil {
		return ""
	}
	return p.route.address.Name
}

// saveResumeState saves the unsettled deliveries of a detached link. It saves nothing if the client closed the link,
// has no container-id, or may have used another router.
func (p *Publisher) saveResumeState(d endpoint.Detached) {
	peers := p.fwd.peers
	epoch := peers.ContainerEpoch()
	elsewhere := peers.MayHaveContainer(p.resume.container) || peers.ContactEpoch() != p.resume.contactEpoch
	cache := &p.fwd.resume
	cache.mu.Lock()
	defer cache.mu.Unlock()
	name := wire.DigestOf(p.link.Name())
	shared := cache.detachLocked(p.resume.container, name)
	before := cache.takeLocked(p.resume.container, name)
	switch {
	case hasNoContainerID(p.link.Conn()):
	case shared:
		cache.addLocked(&resumeState{container: p.resume.container, name: name, shared: true})
	case d.Closed && !d.Response && d.Err == nil || elsewhere || peers.ContainerEpoch() != epoch:
	default:
		cache.saveLocked(p.resume.container, name, mergeOutcomes(before, p.takeUnsettled()))
	}
}

// attachLocked counts a link that uses a name.
func (c *resumeCache) attachLocked(container, name wire.Digest) *liveName {
	if c.live[container] == nil {
		c.live[container] = map[wire.Digest]*liveName{}
	}
	x := c.live[container][name]
	if x == nil {
		old := c.all[container][name]
		x = &liveName{shared: old != nil && old.shared}
		c.live[container][name] = x
	}
	x.links++
	x.shared = x.shared || x.links > 1
	return x
}

// detachLocked undoes attachLocked and reports whether the name was shared.
func (c *resumeCache) detachLocked(container, name wire.Digest) (shared bool) {
	x := c.live[container][name]
	if x.links--; x.links == 0 {
		if delete(c.live[container], name); len(c.live[container]) == 0 {
			delete(c.live, container)
		}
	}
	return x.shared
}

// takeUnsettled returns the link's unsettled deliveries by tag, and redirects their future outcomes there.
// resumeCache.mu must be held.
func (p *Publisher) takeUnsettled() map[string]*savedOutcome {
	p.mu.Lock()
	defer p.mu.Unlock()
	known := map[string]*savedOutcome{}
	maps.Copy(known, p.resume.offered) // offered, but never resumed
	p.resume.saved = map[endpoint.DeliveryRef]*savedOutcome{}
	for _, o := range p.link.TakeUnsettled() {
		var f *savedOutcome
		if o.Resumed {
			if f = p.resume.waits[o.Ref]; f == nil {
				f = known[string(o.Tag)] // Resumed has not been called yet
			}
		}
		if f == nil {
			f = &savedOutcome{}
		}
		f.waiter, f.waiting = nil, nil
		if f.state == nil {
			f.state = o.State
		}
		// it may be one of the messages with an unknown outcome
		f.unresolvable = f.unresolvable || f.state == nil && p.unknown > 0
		known[string(o.Tag)], p.resume.saved[o.Ref] = f, f
	}
	p.resume.offered, p.resume.waits = nil, nil
	return known
}

// recordLateOutcome saves an outcome that arrived after the link was detached, and passes it to a link that has resumed
// the delivery.
func (p *Publisher) recordLateOutcome(d *Delivery, state amqp.DeliveryState, b *endpoint.Batch) {
	p.mu.Lock()
	f := p.resume.saved[d.ref]
	p.mu.Unlock()
	if f == nil {
		return
	}
	cache := &p.fwd.resume
	cache.mu.Lock()
	if f.state == nil {
		f.state = endpoint.CompactState(state)
	}
	to, resumed := f.waiter, f.waiting
	f.waiter, f.waiting = nil, nil
	cache.mu.Unlock()
	if to != nil {
		to.settleResumed(resumed, state, b)
	}
}

// markUnresolvable records that the pending outcomes of a detached link may never be known. It detaches the links that
// have resumed one of them.
func (p *Publisher) markUnresolvable(address string) {
	var waiting []*Publisher
	cache := &p.fwd.resume
	cache.mu.Lock()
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
	cache.mu.Unlock()
	for _, to := range waiting {
		to.endUnknown(address, false)
	}
}

// saveLocked adds the outcomes of a link, if there are any.
func (c *resumeCache) saveLocked(container, name wire.Digest, outcomes map[string]*savedOutcome) {
	if len(outcomes) > 0 {
		c.addLocked(&resumeState{container: container, name: name, outcomes: outcomes})
	}
}

// addLocked stores x and evicts the oldest entries that exceed the memory bound.
func (c *resumeCache) addLocked(x *resumeState) {
	container, name := x.container, x.name
	x.since, x.size = time.Now(), resumeStateSize+int64(len(x.outcomes))*savedOutcomeSize
	if c.all[container] == nil {
		c.all[container] = map[wire.Digest]*resumeState{}
	}
	c.all[container][name] = x
	c.order = append(c.order, x)
	c.bytes += x.size
	c.fwd.Budget.Charge(x.size)
	if c.tombstones > len(c.order)/2 {
		c.order = slices.DeleteFunc(c.order, func(x *resumeState) bool { return x.size == 0 })
		c.tombstones = 0
	}
	for limit := c.fwd.Budget.Limit() / resumeMemoryShare; c.bytes > limit && len(c.order) > 0; {
		c.dropOldestLocked()
	}
}

// Approximate memory use, in bytes.
const (
	resumeStateSize  = 300
	savedOutcomeSize = 500
)

func (c *resumeCache) dropOldestLocked() {
	x := c.order[0]
	c.order[0] = nil
	c.order = c.order[1:]
	if x.size > 0 {
		c.takeLocked(x.container, x.name)
	}
	c.tombstones--
}

// takeLocked removes the entry of a link and returns its outcomes.
func (c *resumeCache) takeLocked(container, name wire.Digest) map[string]*savedOutcome {
	x := c.all[container][name]
	if x == nil {
		return nil
	}
	delete(c.all[container], name)
	if len(c.all[container]) == 0 {
		delete(c.all, container)
	}
	c.bytes -= x.size
	c.fwd.Budget.Release(x.size)
	known := x.outcomes
	*x = resumeState{}
	c.tombstones++
	return known
}

// expire removes the entries that are older than resumeTTL.
func (c *resumeCache) expire(now time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for len(c.order) > 0 && (c.order[0].size == 0 || now.Sub(c.order[0].since) >= resumeTTL) {
		c.dropOldestLocked()
	}
}

// ContainerMoved discards the state of a container that has connected to another router, where it may reuse its tags
// for other messages.
func (f *Forwarder) ContainerMoved(container wire.Digest) {
	c := &f.resume
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, x := range c.live[container] {
		x.shared = true
	}
	c.forgetLocked(container)
}

// forgetLocked drops the resume state of a container's links, but not the record of which names were shared.
func (c *resumeCache) forgetLocked(container wire.Digest) {
	for name, x := range c.all[container] {
		if !x.shared {
			c.takeLocked(container, name)
		}
	}
}

// DiscardResumeState discards the resume state of all detached publishers, because their clients may have used another
// router unnoticed.
func (f *Forwarder) DiscardResumeState() {
	f.resume.mu.Lock()
	defer f.resume.mu.Unlock()
	for container := range f.resume.all {
		f.resume.forgetLocked(container)
	}
}

// Resumed handles a delivery that the client resumes from an earlier link. It sends the outcome now, or when it is
// known.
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
	resumed := &Delivery{ref: in.Ref, settleSecond: in.SettleSecond}
	cache := &p.fwd.resume
	cache.mu.Lock()
	state, unresolvable := f.state, f.unresolvable
	if state == nil {
		f.waiter, f.waiting = p, resumed
	}
	cache.mu.Unlock()
	switch {
	case state != nil:
		p.settleResumed(resumed, state, p.link.Conn().Batch())
	case unresolvable:
		p.endUnknown(p.address(), false)
	}
}
