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

// This file keeps a user with many subscribers from delaying the messages of other users (guarantee G15).
//
// Fan-out is the work of evaluating selectors and giving each subscriber a copy of a message. It is cheapest on the goroutine
// that read the message, which is called the distributor. But while the distributor does fan-out, it reads nothing more from its
// connection, which belongs to the publisher, or joins two routers and is shared by all users. The distributor therefore spends
// only a limited time (an allowance) on the subscribers of each user, and leaves the remaining subscribers to that user's worker,
// a background goroutine (worker.go). These rules apply:
//   - Time ("work") is estimated and not measured: from the number of copies, and from the evaluation steps of selectors
//     (filter.go).
//   - One user's subscribers to one address form a Group. While a worker has a message for a group, later messages from the same
//     connection also go to the worker, which preserves the order. All copies from other routers count as one connection, because
//     a publisher's messages can switch to another path between routers.
//   - A subscriber gets no message that was distributed before the subscriber attached.
//
// For example, user A publishes to a topic where user B has 2,000 subscribers without selectors. A copy counts as 1 µs and the
// allowance is 500 µs, so A's reader goroutine gives the first message to 500 subscribers, and B's worker serves the other 1,500.
// That message took 2 ms in total (Group.lastWork), which exceeds the allowance, so the worker serves all 2,000 subscribers for
// later messages.
//
// Limiting the number of subscribers of an address would also bound the work, but would refuse large audiences that do no harm.

// copyWork is the estimated time to give one subscriber a copy. For a bundle (a batch of small messages), each message after the
// first adds bundleMessageWork.
const (
	copyWork          = time.Microsecond
	bundleMessageWork = copyWork / 10
)

// Allowances: how much time a distributor may spend on the subscribers of one user.
const (
	sameUserAllowance = 10 * time.Millisecond // per message, if the distributor reads that user's own connection
	// Per message, if the distributor reads another user's connection. This is enough for 250 plain selectors.
	otherUserAllowance = 500 * time.Microsecond
	sharedAllowance    = TickInterval / 5 // per tick, in total for all distributors that serve several users
	// unmeteredAllowance is the work per message that is too small to be recorded in the user's workMeter. A shared distributor
	// may still do this much after the user has used up sharedAllowance.
	unmeteredAllowance = 8 * copyWork
)

// User holds the state that the subscribers of one user share.
type User struct {
	// Background is locked by a temporary queue's goroutine while it dispatches to the user's consumers, so that all these
	// goroutines together use at most one processor.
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
	exemptFromPacing bool // The pattern begins with a wildcard, so publishers never wait for the members.
	wildcard         bool

	lastJoined uint64
	members    atomic.Pointer[[]*Subscriber] // the subscribers, in the order in which they joined
	activity   Activity                      // when any member last took or settled a message
	// lastWork is the work that a recent message caused for the group, as a time.Duration. Offer uses it to predict the cost of
	// the next message. The worker sets lastWork after each job, but a distributor only if its work reached otherUserAllowance.
	lastWork atomic.Int64
	servedAt atomic.Int64  // Set.ticks when the worker last finished a message for the group
	dropped  atomic.Uint64 // messages that the worker has dropped

	jobs       atomic.Int32   // the messages (jobs) that the worker still has for the group
	jobsByConn map[uint64]int // those jobs, counted by publishing connection; guarded by worker.mu
}

// membership is a subscriber's place in its group. Members are numbered in the order in which they joined.
type membership struct {
	group  *Group
	joined uint64
	// groupDropped is the value of Group.dropped when the subscriber joined, or last added the group's drops to its gap report.
	// Drops beyond this value have yet to be reported to the subscriber.
	groupDropped uint64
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
	s.mu.Lock() // The caller holds the address table's lock. Taking s.mu as well cannot deadlock, because no message has reached s yet.
	s.membership = membership{group: g, joined: g.lastJoined, groupDropped: g.dropped.Load()}
	s.mu.Unlock()
	members := append(g.list(), s) // Appending in place is safe for concurrent readers, whose slices end before the new element.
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

// Name returns the user's name.
func (u *User) Name() string { return u.name }

func (g *Group) list() []*Subscriber { return *g.members.Load() }

// between returns the members whose serial number (membership.joined) is in the range [first, last].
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
	// Spent adds up the work for each user, so that a user's groups share one allowance. If the message may be offered to several
	// groups of one user, the caller must set Spent to an empty map. Otherwise Spent may be nil.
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
		// When the allowance is nearly used up, leave selectors to the worker. A selector's cost is known only afterward, and can
		// far exceed unmeteredAllowance.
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
	// With d.OnEnqueue, the publisher does not wait for the subscribers' outcomes: the message counts as accepted once any
	// subscriber is offered a copy, so record that outcome. Skip this if a subscriber took its copy in the loop above
	// (justTaken), because Delivery.MarkTaken has then recorded the same outcome.
	if justTaken := d.Taken() && !wasTaken; offered && d.OnEnqueue && !justTaken {
		d.Record(delivery.Accepted, b)
	}
	if unselected {
		d.MarkUnselected()
	}
	return left, work
}

// Selects reports whether d passes the filters of any member. If the user's sharedAllowance runs out before all members are
// checked, Selects assumes that a member matches.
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
		// Two cases get the large allowance. On a goroutine that users share (reader is empty), sharedAllowance already bounds
		// the total per tick. On the user's own connection, the work delays only that user.
		return sameUserAllowance
	}
	return otherUserAllowance
}

// workMeter adds up the work that is done for one user's subscribers.
type workMeter struct {
	shared    atomic.Int64 // on shared goroutines, since the last tick
	unflushed atomic.Int64 // since the meter last flushed an endpoint.Batch
}

// flushAfter is the amount of work after which the endpoint.Batch, which defers the writes to connections, is flushed early.
// Otherwise a long fan-out would stall every connection in the batch, including connections between routers, which all users
// share.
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
