package forward

import (
	"sort"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/endpoint"
)

// Who does the work of fan-out (G15).
//
// Evaluating selectors and making copies is cheapest on the goroutine that has read the message. But that goroutine
// belongs to the publisher, or to a connection between routers that all users share. So it spends only an allowance on the
// subscribers of each user, and leaves the remaining ones to that user's worker (fanout_worker.go).
//
//   - The work of copies is estimated from their number, and that of selectors from their steps (filter.go).
//   - While a worker has a message for a group, later messages from the same connection follow it there. That keeps the
//     order. All copies from other routers count as one connection, because their paths can change.
//   - A subscriber gets no message that was distributed before it attached.
//
// Limiting the subscribers of an address instead would refuse large audiences that harm no one.

// copyWork is the estimated time to give one subscriber a copy.
const copyWork = time.Microsecond

// Allowances for the subscribers of one user.
const (
	ownAllowance    = 10 * time.Millisecond  // per message, on the same user's connection
	guestAllowance  = 500 * time.Microsecond // per message, on another user's connection; enough for 250 plain selectors
	sharedAllowance = TickInterval / 5       // per tick, on all goroutines that serve several users
	freeAllowance   = 8 * copyWork           // per message; so little work is not recorded
)

// subscriberGroup is the local subscribers of one user to one address or pattern.
type subscriberGroup struct {
	user     *subscribingUser
	observer bool // see SendQueue.observer
	wildcard bool

	members     atomic.Pointer[[]*SendQueue] // ordered by SendQueue.joined; written under Table.mu
	lastWork    atomic.Int64                 // what the last costly message took, as a time.Duration; only the worker lowers it
	activeUntil atomic.Int64                 // the latest SendQueue.activeUntil
	servedAt    atomic.Int64                 // Forwarder.ticks when the worker last finished a job
	dropped     atomic.Uint64                // messages that the worker has dropped

	jobs       atomic.Int32   // at the worker
	jobsByConn map[uint64]int // by envelope.conn; guarded by fanoutWorker.mu
}

func (g *subscriberGroup) list() []*SendQueue { return *g.members.Load() }

// between returns the members whose SendQueue.joined is from first to last.
func (g *subscriberGroup) between(first, last uint64) []*SendQueue {
	all := g.list()
	start := sort.Search(len(all), func(i int) bool { return all[i].joined >= first })
	end := sort.Search(len(all), func(i int) bool { return all[i].joined > last })
	return all[start:end]
}

// touch records that a member is active. g may be nil.
func (g *subscriberGroup) touch(until int64) {
	if g != nil && g.activeUntil.Load() < until {
		g.activeUntil.Store(until)
	}
}

// offerWithin offers d to clients until it has done the allowed work. It returns the clients that are left.
func offerWithin(clients []*SendQueue, allowed time.Duration, d *Delivery, b *endpoint.Batch) (left []*SendQueue, work time.Duration) {
	filter := messageFilter{d: d}
	defer filter.release()
	for i, q := range clients {
		// The work of a selector is known only afterwards, and a single one can far exceed the free allowance.
		mayOverrun := q.selector != nil && allowed <= freeAllowance
		if work >= allowed || mayOverrun {
			return clients[i:], work
		}
		selected, selectorWork := filter.passes(q)
		work += selectorWork
		if selected {
			work += copyWork
			q.offerLastHop(d, b)
		} else {
			d.markFiltered()
		}
	}
	return nil, work
}

// fanoutPass gives one message to the local clients, on the distributor's goroutine.
type fanoutPass struct {
	d         *Delivery
	publisher *Publisher // the client whose goroutine this is; nil if the goroutine serves several users
}

// offerToClients gives a copy to the local subscribers of the address and of the patterns that match it.
func (t *Targets) offerToClients(d *Delivery, b *endpoint.Batch) {
	pass := fanoutPass{d: d}
	// Only reader goroutines pass a batch. The one that retries blocked messages does not, and is shared.
	if r, ok := d.source.origin.(*route); ok && r.p.edge == nil && b != nil {
		pass.publisher = r.p
	}
	if len(t.patterns) == 0 {
		for _, g := range t.groups {
			pass.offer(g, g.list(), 0, b)
		}
		return
	}
	// With patterns a user can have many groups, which share one allowance.
	spent := map[*subscribingUser]time.Duration{}
	for g := range t.allGroups {
		spent[g.user] += pass.offer(g, g.list(), spent[g.user], b)
	}
}

// allGroups yields the groups of the address, and then those of its patterns.
func (t *Targets) allGroups(yield func(*subscriberGroup) bool) {
	for _, g := range t.groups {
		if !yield(g) {
			return
		}
	}
	for _, p := range t.patterns {
		for _, g := range p.targets.Load().groups {
			if !yield(g) {
				return
			}
		}
	}
}

// offer serves members of a group whose user has already cost spent for this message, and returns the further work.
func (pass *fanoutPass) offer(g *subscriberGroup, members []*SendQueue, spent time.Duration, b *endpoint.Batch) time.Duration {
	worker := &g.user.worker
	allowed := g.user.allowance(pass.publisher) - spent
	tooCostly := time.Duration(g.lastWork.Load()) > allowed
	if tooCostly || worker.holds(g, pass.d.envelope.conn) {
		// The worker gets all members: the last message exceeded the allowance, or this one must not overtake an
		// earlier one.
		allowed = 0
	}
	left, work := offerWithin(members, allowed, pass.d, b)
	if work >= guestAllowance {
		// Remember the cost, so that a distributor with a smaller allowance passes the next message on without trying.
		g.lastWork.Store(int64(work))
	}
	if spent+work > freeAllowance {
		g.user.meter.record(work, pass.publisher == nil, b)
	}
	if len(left) > 0 {
		worker.add(g, left, work, pass.d, b)
	}
	return work
}

// selects reports whether a member's filters pass d. If finding out exceeds the user's allowance, it assumes that they do.
func (g *subscriberGroup) selects(d *Delivery) bool {
	filter := messageFilter{d: d}
	defer filter.release()
	for _, q := range g.list() {
		if g.user.meter.exhausted() {
			return true
		}
		selected, work := filter.passes(q)
		g.user.meter.record(work, true, nil)
		if selected {
			return true
		}
	}
	return false
}

// allowance returns the work that one message may cause for the user's subscribers on a publisher's goroutine, or on a
// shared one if p is nil.
func (u *subscribingUser) allowance(p *Publisher) time.Duration {
	switch {
	case p == nil && u.meter.exhausted():
		// The user has had its share of the shared goroutines for this tick.
		return freeAllowance
	case p == nil || p.access.actor.User == u.name:
		// The meter bounds the work on a shared goroutine. On the user's own connection, the work delays only that
		// user.
		return ownAllowance
	}
	return guestAllowance
}

// workMeter adds up the work that is done for one user's subscribers.
type workMeter struct {
	shared    atomic.Int64 // on shared goroutines, since the last tick
	unflushed atomic.Int64 // since a batch was last flushed
}

// flushAfter is the work after which a batch is flushed. A connection in the batch writes nothing until then, and it may
// be one between routers.
const flushAfter = 50 * time.Millisecond

func (m *workMeter) exhausted() bool { return time.Duration(m.shared.Load()) >= sharedAllowance }

func (m *workMeter) record(work time.Duration, shared bool, b *endpoint.Batch) {
	if shared {
		m.shared.Add(int64(work))
	}
	if b != nil && time.Duration(m.unflushed.Add(int64(work))) > flushAfter {
		m.unflushed.Store(0)
		b.Flush()
	}
}
