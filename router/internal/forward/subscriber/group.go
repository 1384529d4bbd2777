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

// Who does the work of fan-out (G15).
//
// Evaluating selectors and making copies is cheapest on the goroutine that has read the message. But that goroutine
// belongs to the publisher, or to a connection between routers that all users share. So it spends only an allowance on the
// subscribers of each user, and leaves the remaining ones to that user's worker (worker.go).
//
//   - The work of copies is estimated from their number, and that of selectors from their steps (filter.go).
//   - While a worker has a message for a group, later messages from the same connection follow it there. That keeps the
//     order. All copies from other routers count as one connection, because their paths can change.
//   - A subscriber gets no message that was distributed before it attached.
//
// Limiting the subscribers of an address instead would refuse large audiences that harm no one.

// The estimated times to give one subscriber a copy, and each further message of a run.
const (
	copyWork          = time.Microsecond
	bundleMessageWork = copyWork / 10
)

// Allowances for the subscribers of one user.
const (
	sameUserAllowance  = 10 * time.Millisecond  // per message, on the same user's connection
	otherUserAllowance = 500 * time.Microsecond // per message, on another user's connection; enough for 250 plain selectors
	sharedAllowance    = TickInterval / 5       // per tick, on all goroutines that serve several users
	unmeteredAllowance = 8 * copyWork           // per message; so little work is not recorded
)

// User is what the subscribers of one user share.
type User struct {
	// Background is held by a goroutine that works for the user's temporary queues, so that together they take one processor.
	Background sync.Mutex

	name   string
	meter  workMeter
	worker worker
}

// NewUser returns the state of a user, whose name is auth.Anonymous without logins.
func (set *Set) NewUser(name string) *User { return &User{name: name, worker: worker{set: set}} }

// RenewAllowance must be called once per tick.
func (u *User) RenewAllowance() { u.meter.shared.Store(0) }

// Group is the subscribers of one user to one address or pattern. Calls of Add and Remove must not be concurrent.
type Group struct {
	user             *User
	exemptFromPacing bool // see Subscriber.observer
	wildcard         bool

	lastJoined uint64
	members    atomic.Pointer[[]*Subscriber] // ordered by membership.joined
	activity   Activity                      // of any member
	lastWork   atomic.Int64                  // what the last costly message took, as a time.Duration; only the worker lowers it
	servedAt   atomic.Int64                  // Set.ticks when the worker last finished a job
	dropped    atomic.Uint64                 // messages that the worker has dropped

	jobs       atomic.Int32   // at the worker
	jobsByConn map[uint64]int // by delivery.Envelope.Conn; guarded by worker.mu
}

// membership is a subscriber's place in its group.
type membership struct {
	group        *Group
	joined       uint64
	groupDropped uint64 // Group.dropped when it joined, or last counted those drops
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
	s.mu.Lock() // no message has reached it yet, so this cannot invert the lock order
	s.membership = membership{group: g, joined: g.lastJoined, groupDropped: g.dropped.Load()}
	s.mu.Unlock()
	members := append(g.list(), s) // earlier snapshots end before the new element
	g.members.Store(&members)
}

// Remove undoes Add, and reports whether the group is empty.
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
	// Reader is the user to whose connection the goroutine belongs. It is empty if the goroutine serves several users.
	Reader string
	// Spent must be an empty map if a user can have several of the groups, which then share one allowance. Otherwise it may be nil.
	Spent map[*User]time.Duration
}

// Offer gives a copy to each member of g that selects the message.
func (f *Fanout) Offer(g *Group, b *endpoint.Batch) {
	user := g.user
	spent := f.Spent[user]
	allowed := user.allowance(f.Reader) - spent
	tooCostly := time.Duration(g.lastWork.Load()) > allowed
	if tooCostly || user.worker.hasJobFrom(g, f.Delivery.Conn) {
		// The worker gets all members: the last message exceeded the allowance, or this one must not overtake an earlier one.
		allowed = 0
	}
	left, work := offerWithin(g.list(), allowed, f.Delivery, b)
	if work >= otherUserAllowance {
		// Remember the cost, so that a distributor with a smaller allowance passes the next message on without trying.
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

// offerWithin offers d to subscribers until it has done the allowed work. It returns those that are left.
func offerWithin(all []*Subscriber, allowed time.Duration, d *delivery.Delivery, b *endpoint.Batch) (left []*Subscriber, work time.Duration) {
	filter := messageFilter{d: d}
	defer filter.release()
	wasTaken := d.Taken()
	var offered, unselected bool
	for left = all; len(left) > 0; left = left[1:] {
		s := left[0]
		// The work of a selector is known only afterwards, and a single one can far exceed the free allowance.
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
	// A message that a subscriber has just taken is accepted already.
	if justTaken := d.Taken() && !wasTaken; offered && d.OnEnqueue && !justTaken {
		d.Record(delivery.Accepted, b)
	}
	if unselected {
		d.MarkUnselected()
	}
	return left, work
}

// Selects reports whether a member's filters pass d. If finding out exceeds the user's allowance, it assumes that they do.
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

// allowance returns the work that one message may cause for the user's subscribers. reader is as in Fanout.
func (u *User) allowance(reader string) time.Duration {
	switch {
	case reader == "" && u.meter.exhausted():
		// The user has had its share of the shared goroutines for this tick.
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
