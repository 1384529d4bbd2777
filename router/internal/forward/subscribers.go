package forward

import (
	"slices"
	"sync"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/model"
)

// subscribingUser is what the non-durable subscribers of one user share at this router.
type subscribingUser struct {
	name   string // auth.Anonymous without logins
	meter  workMeter
	worker fanoutWorker
	// tempQueueTurn lets one of the user's temporary queues dispatch in the background at a time.
	tempQueueTurn sync.Mutex

	// Guarded by Table.mu.
	groups   map[*Address]*subscriberGroup
	interest userInterest
	joined   uint64 // the last SendQueue.joined
}

// Subscribe adds the queue of a user's client to an address, and returns the address. It fails if the user may not add to
// the network's interest (interest.go). RemoveConsumer undoes it.
func (t *Table) Subscribe(name, user string, q *SendQueue) (*Address, *amqp.Error) {
	t.mu.Lock()
	a := t.acquireLocked(name)
	if err := t.joinGroupLocked(a, t.userLocked(user, q.fwd), q); err != nil {
		t.releaseLocked(a)
		t.mu.Unlock()
		return nil, amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "cannot receive from %.200q: %v", name, err)
	}
	t.addConsumerLocked(a, q)
	t.mu.Unlock()
	a.notifyBalancer()
	return a, nil
}

func (t *Table) userLocked(name string, f *Forwarder) *subscribingUser {
	u := t.users[name]
	if u == nil {
		u = &subscribingUser{name: name, worker: fanoutWorker{fwd: f}, groups: map[*Address]*subscriberGroup{}}
		t.users[name] = u
	}
	return u
}

func (t *Table) joinGroupLocked(a *Address, u *subscribingUser, q *SendQueue) error {
	g := u.groups[a]
	if g == nil {
		if err := u.interest.take(u.name, a, t.interestAllowanceLocked()); err != nil {
			return err
		}
		g = &subscriberGroup{user: u, wildcard: q.wildcard, observer: model.BeginsWithWildcard(a.Name)}
		g.members.Store(new([]*SendQueue))
		u.groups[a] = g
		a.groups = append(a.groups, g)
	}
	u.joined++
	q.mu.Lock() // no other goroutine offers to it yet, so this cannot invert the lock order
	q.group = g
	q.joined = u.joined
	q.droppedBefore = g.dropped.Load()
	q.mu.Unlock()
	members := append(g.list(), q)
	g.members.Store(&members)
	return nil
}

func (t *Table) leaveGroupLocked(a *Address, q *SendQueue) {
	g := q.group
	members := without(g.list(), q)
	g.members.Store(&members)
	if len(members) == 0 {
		a.groups = without(a.groups, g)
		delete(g.user.groups, a)
		g.user.interest.release(a)
	}
}

// renewAllowances starts a new tick for each user. It forgets a user only here, so that attaching again renews nothing.
func (t *Table) renewAllowances() {
	t.mu.Lock()
	defer t.mu.Unlock()
	for name, u := range t.users {
		u.meter.shared.Store(0)
		if len(u.groups) == 0 {
			delete(t.users, name)
		}
	}
}

// without returns a copy of list that lacks its element x. Lists in snapshots may be appended to, but not changed.
func without[T comparable](list []T, x T) []T {
	i := slices.Index(list, x)
	return slices.Concat(list[:i], list[i+1:])
}
