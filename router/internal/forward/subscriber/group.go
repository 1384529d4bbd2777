package subscriber

import (
	"sort"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/syncutil"
)

// Fair sharing of fan-out work (G15).
//
// Evaluating selectors and making copies is cheapest on the distributor, the goroutine that read the message. But the distributor
// belongs to the publisher, or to a connection between routers that all users share, so a user with many subscribers could delay
// other users. The distributor therefore spends only an allowance of time on the subscribers of each user, and leaves the
// remaining subscribers to that user's worker (worker.go). These rules apply:
//   - The work of copies is estimated from the number of copies, and the work of selectors from the evaluation steps (filter.go).
//   - While a worker has a message for a group, later messages from the same connection also go to the worker, which preserves
//     the order. All copies from other routers count as one connection, because their paths can change.
//   - A subscriber gets no message that was distributed before the subscriber attached.
//
// For example, user A publishes to a topic where user B has 2,000 subscribers without selectors. A copy counts as 1 µs and the
// allowance is 500 µs, so A's reader goroutine gives the first message to 500 subscribers, and B's worker serves the other 1,500.
// That message took 2 ms in total (Group.lastWork), which exceeds the allowance, so the worker serves all 2,000 subscribers for
// later messages.
//
// Limiting the subscribers of an address instead would refuse large audiences that do no harm.

// The estimated times to give one subscriber a copy, and each further message of a bundle.
const (
	copyWork          = time.Microsecond
	bundleMessageWork = copyWork / 10
)

// Allowances: how much time a distributor may spend on the subscribers of one user.
const (
	sameUserAllowance  = 10 * time.Millisecond  // per message, on the same user's connection
	otherUserAllowance = 500 * time.Microsecond // per message, on another user's connection; enough for 250 plain selectors
	sharedAllowance    = TickInterval / 5       // per tick, on all goroutines that serve several users
	unmeteredAllowance = 8 * copyWork           // per message; work up to this amount is not recorded
)

// User holds the state that the subscribers of one user share.
type User struct {
	// Background is held by each goroutine that dispatches for the user's temporary queues, so that together the queues use at
	// most one processor.
	Background sync.Mutex

	name   string
	meter  workMeter
	worker worker
}

// NewUser returns the state of a user. name is auth.Anonymous if there are no logins.
func (set *Set) NewUser(name string) *User { return &User{name: name, worker: worker{set: set}} }

// RenewAllowance resets the user's usage of sharedAllowance. It must be called once per tick.
func (u *User) RenewAllowance() { u.meter.shared.Store(0) }

// Group holds one user's subscribers to one address or pattern. Calls of Add and Remove must not be concurrent.
type Group struct {
	user             *User
	exemptFromPacing bool // see Subscriber.exemptFromPacing
	wildcard         bool

	lastJoined uint64
	members    atomic.Pointer[[]*Subscriber] // ordered by membership.joined
	activity   Activity                      // combined for all members
	// lastWork is the work that a recent message caused for the group, as a time.Duration. A distributor records only a costly
	// message (at least otherUserAllowance), and the worker records every message that it finishes.
	lastWork atomic.Int64
	servedAt atomic.Int64  // Set.ticks when the worker last finished a job
	dropped  atomic.Uint64 // messages that the worker has dropped

	jobs       atomic.Int32   // the group's unfinished jobs at the worker
	jobsByConn map[uint64]int // by delivery.Envelope.Conn; guarded by worker.mu
}

// membership is a subscriber's place in its group.
type membership struct {
	group        *Group
	joined       uint64
	groupDropped uint64 // Group.dropped at the join, or at the last countGroupDropsLocked
}

// NewGroup returns an empty group for an address or pattern.
func (u *User) NewGroup(address string) *Group {
	g := &Group{user: u, wildcard: model.IsPattern(address), exemptFromPacing: model.BeginsWithWildcard(address)}
	g.members.Store(new([]*Subscriber))
	return g
}

// Add adds a new subscriber.
func (g *Group) Add(s *Subscriber) {
	g.lastJoined++
	s.mu.Lock() // No message has reached s yet, so this cannot invert the lock order.
	s.membership = membership{group: g, joined: g.lastJoined, groupDropped: g.dropped.Load()}
	s.mu.Unlock()
	members := append(g.list(), s) // earlier snapshots end before the new element
	g.members.Store(&members)
}

// Remove undoes Add, and reports whether the group has become empty.
func (g *Group) Remove(s *Subscriber) (empty bool) {
	members := syncutil.Without(g.list(), s)
	g.members.Store(&members)
	return len(members) == 0
}

// User returns the user of a subscriber that has been added to a group.
func (s *Subscriber) User() *User { return s.group.user }

// Name returns the argument of NewUser.
func (u *User) Name() string { return u.name }

func (g *Group) list() []*Subscriber { return *g.members.Load() }

// between returns the members whose membership.joined is from first to last.
func (g *Group) between(first, last uint64) []*Subscriber {
	all := g.list()
	start := sort.Search(len(all), func(i int) bool { return all[i].joined >= first })
	end := sort.Search(len(all), func(i int) bool { return all[i].joined > last })
	return all[start:end]
}

// Fanout gives one message to any number of groups, on the distributor's goroutine.
type Fanout struct {
	Delivery *delivery.Delivery
	// Reader is the user whose connection the distributor reads. It is empty if the distributor serves several users.
	Reader string
	// Spent adds up the work for each user, so that a user's groups share one allowance. Spent must start as an empty map if a
	// user can have several of the groups, and may otherwise be nil.
	Spent map[*User]time.Duration
}

// Offer gives a copy to each member of g that selects the message. Members beyond the allowance are left to the user's worker.
func (f *Fanout) Offer(g *Group, b *endpoint.Batch) {
	user := g.user
	spent := f.Spent[user]
	allowed := user.allowance(f.Reader) - spent
	tooCostly := time.Duration(g.lastWork.Load()) > allowed
	if tooCostly || user.worker.hasJobFrom(g, f.Delivery.Conn) {
		// The worker serves all members, because the last message exceeded the allowance, or because this message must not
		// overtake an earlier message at the worker.
		allowed = 0
	}
	left, work := offerWithin(g.list(), allowed, f.Delivery, b)
	if work >= otherUserAllowance {
		// Remember the cost, so that a distributor with a smaller allowance passes the next message straight to the worker.
		g.lastWork.Store(int64(work))
	}
	if spent+work > unmeteredAllowance {
		user.meter.record(work, f.Reader == "", b)
	}
	if f.Spent != nil {
		f.Spent[user] += work
	}
	if len(left) > 0 {
		user.worker.add(g, left, work, f.Delivery, b)
	}
}

// offerWithin offers d to subscribers until the work reaches allowed. It returns the remaining subscribers and the work done.
func offerWithin(all []*Subscriber, allowed time.Duration, d *delivery.Delivery, b *endpoint.Batch) (left []*Subscriber, work time.Duration) {
	filter := messageFilter{d: d}
	defer filter.release()
	wasTaken := d.Taken()
	var offered, unselected bool
	for left = all; len(left) > 0; left = left[1:] {
		s := left[0]
		// The work of a selector is known only afterward, and a single selector can far exceed unmeteredAllowance. So with that
		// little allowance, no selector is evaluated.
		mayOverrun := s.HasSelector() && allowed <= unmeteredAllowance
		if work >= allowed || mayOverrun {
			break
		}
		selected, selectorWork := filter.passes(s)
		work += selectorWork
		if selected {
			work += copyWork + bundleMessageWork*time.Duration(d.Messages()-1)
			offered = true
			s.offer(d, b)
		} else {
			unselected = true
		}
	}
	// MarkTaken has already accepted a message that a subscriber has just taken.
	if justTaken := d.Taken() && !wasTaken; offered && d.OnEnqueue && !justTaken {
		d.Record(delivery.Accepted, b)
	}
	if unselected {
		d.MarkUnselected()
	}
	return left, work
}

// Selects reports whether d passes the filters of any member. If the user's sharedAllowance runs out first, the result is true.
func (g *Group) Selects(d *delivery.Delivery) bool {
	filter := messageFilter{d: d}
	defer filter.release()
	for _, s := range g.list() {
		if g.user.meter.exhausted() {
			return true
		}
		selected, work := filter.passes(s)
		g.user.meter.record(work, true, nil)
		if selected {
			return true
		}
	}
	return false
}

// allowance returns the work that one message may cause for the user's subscribers. reader is Fanout.Reader.
func (u *User) allowance(reader string) time.Duration {
	switch {
	case reader == "" && u.meter.exhausted():
		// The user has used up sharedAllowance for this tick.
		return unmeteredAllowance
	case reader == "" || reader == u.name:
		// The meter bounds the work on a shared goroutine. On the user's own connection, the work delays only that user.
		return sameUserAllowance
	}
	return otherUserAllowance
}

// workMeter adds up the work that is done for one user's subscribers.
type workMeter struct {
	shared    atomic.Int64 // on shared goroutines, since the last tick
	unflushed atomic.Int64 // since a batch was last flushed
}

// flushAfter is the work after which a batch is flushed. A connection in the batch writes nothing until the flush, and may be a
// connection between routers, which all users share.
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
