package table

import (
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/internal/forward/multicast"
	"github.com/posthouse/posthouse/router/internal/forward/neighbor"
	"github.com/posthouse/posthouse/router/internal/forward/subscriber"
	"github.com/posthouse/posthouse/router/internal/syncutil"
)

// user holds the table's state for the subscribers of one user.
type user struct {
	*subscriber.User
	groups   map[*Address]*subscriber.Group
	interest userInterest
}

// Subscribe adds a user's subscriber to an address, and returns the address. Routers announce the addresses that have subscribers
// (their "interest") to the whole network, which costs memory at every interior router. The error is amqp:resource-limit-exceeded
// if the user may add no more interest (interest.go).
func (t *Table) Subscribe(name, userName string, s *subscriber.Subscriber) (*Address, *amqp.Error) {
	t.mu.Lock()
	a := t.acquireLocked(name)
	g, err := t.groupLocked(a, userName)
	if err != nil {
		t.releaseLocked(a)
		t.mu.Unlock()
		return nil, amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "cannot receive from %.200q: %v", name, err)
	}
	a.count(s, 1)
	if !s.TakesBundles() && a.withoutBundles == 1 {
		// s is the address's first subscriber that cannot take bundles (batches of small messages). Recompute the targets before
		// s joins, so that bundles are split into single messages from now on. Otherwise s could see a gap, by getting one
		// message and then missing an unsplit bundle.
		t.routeLocked(a)
	}
	g.Add(s)
	// Appending in place is safe for concurrent readers, whose slices end before the new element.
	a.subscribers = append(a.subscribers, s)
	t.consumersChangedLocked(a)
	t.mu.Unlock()
	a.notifyBalancer()
	return a, nil
}

// count updates the subscriber counts of an address. delta is 1 to add s and -1 to remove s. Table.mu is held.
func (a *Address) count(s *subscriber.Subscriber, delta int) {
	if !s.TakesBundles() {
		a.withoutBundles += delta
	}
	if s.HasSelector() {
		a.selective += delta
	}
}

// interestSelective is the value that a router announces for a topic or pattern, instead of the usual 1, if a local receiver may
// have a selector. The value stops publishers from forming bundles (batches of small messages that travel as one delivery).
//
// Bundles would let a slow subscriber delay a fast one (G9). A publisher gets the credit for a bundle back only when each of its
// messages has been taken by some subscriber. If the fast subscriber selects only some of the messages, the rest wait for the
// slow subscriber. That slows down the publisher, and so the fast subscriber too.
const interestSelective = 2

// hasSelectiveRouter reports whether another router has announced interestSelective for a topic or pattern. Table.mu is held.
func (a *Address) hasSelectiveRouter() bool { return len(a.remoteConsumers) > 0 }

// groupLocked returns the group that holds a user's subscribers to an address, and creates the group if necessary.
func (t *Table) groupLocked(a *Address, userName string) (*subscriber.Group, error) {
	u := t.users[userName]
	if u == nil {
		u = &user{User: t.cfg.Subscribers.NewUser(userName), groups: map[*Address]*subscriber.Group{}}
		t.users[userName] = u
	}
	if g := u.groups[a]; g != nil {
		return g, nil
	}
	if err := u.interest.take(userName, a, t.interestAllowanceLocked()); err != nil {
		return nil, err
	}
	g := u.NewGroup(a.Name)
	u.groups[a] = g
	a.groups = append(a.groups, g)
	return g, nil
}

// Unsubscribe undoes Subscribe. It is idempotent.
func (t *Table) Unsubscribe(a *Address, s *subscriber.Subscriber) {
	t.mu.Lock()
	if !slices.Contains(a.subscribers, s) {
		t.mu.Unlock()
		return
	}
	a.subscribers = syncutil.Without(a.subscribers, s)
	a.count(s, -1)
	u := t.users[s.User().Name()]
	if g := u.groups[a]; g.Remove(s) {
		a.groups = syncutil.Without(a.groups, g)
		delete(u.groups, a)
		u.interest.release(a)
	}
	t.consumersChangedLocked(a)
	t.releaseLocked(a)
	t.mu.Unlock()
	if x := a.Balancer(); x != nil {
		x.ConsumerLeft(s)
		x.ConsumersChanged()
	}
}

// SetEdgeInterest records whether an attached edge has receivers of an address.
func (t *Table) SetEdgeInterest(edge *neighbor.Link, name string, interested bool) {
	t.mu.Lock()
	a := t.acquireLocked(name)
	// Each interested edge holds one reference to the address.
	switch had := slices.Contains(a.edges, edge); {
	case interested && !had:
		a.refs++
		a.edges = append(a.edges, edge)
	case had && !interested:
		a.refs--
		a.edges = syncutil.Without(a.edges, edge)
	}
	t.consumersChangedLocked(a)
	t.releaseLocked(a)
	t.mu.Unlock()
	a.notifyBalancer()
}

// localConsumers counts the subscribers and edges of an address. Table.mu is held.
func (a *Address) localConsumers() int { return len(a.subscribers) + len(a.edges) }

// consumersChangedLocked recomputes the targets of an address, and announces this router's interest if the interest has changed.
func (t *Table) consumersChangedLocked(a *Address) {
	t.routeLocked(a)
	consumers := uint64(min(a.localConsumers(), 1))
	switch {
	case a.TempOwner == t.cfg.Node:
		// Announce nothing for this router's own temporary address, because other routers find this router in the address's name.
		consumers = 0
	case a.balancer != nil && consumers > 0:
		consumers = anycastInterest(a.localConsumers(), t.leaving)
	case !a.IsTemporary() && a.selective+len(a.edges) > 0: // an edge counts as selective, because its clients may have selectors
		consumers = interestSelective
	}
	if consumers != a.announced {
		a.announced = consumers
		t.hooks.SetInterest(a.Name, consumers)
	}
}

// SetRemoteInterest records the value that another router has announced for an address:
//   - 0 if the router no longer has consumers;
//   - the result of anycastInterest, normally the approximate number of consumers, for a balanced or closest address;
//   - 1 or interestSelective for any other address.
func (t *Table) SetRemoteInterest(node, name string, consumers uint64) {
	interested := consumers > 0
	t.mu.Lock()
	a := t.addresses[name]
	had := a != nil && slices.Contains(a.remote.Nodes(), node)
	// An announced value of 1 is not stored in remoteConsumers, so a missing entry counts as 1.
	unchanged := had == interested && (!had || max(a.remoteConsumers[node], 1) == consumers)
	if unchanged {
		t.mu.Unlock()
		return
	}
	if interested && !had {
		// Each interested router holds one reference to the address.
		a = t.acquireLocked(name)
	}
	delete(a.remoteConsumers, node)
	if consumers > 1 {
		if a.remoteConsumers == nil {
			a.remoteConsumers = map[string]uint64{}
		}
		a.remoteConsumers[node] = consumers
	}
	if interested {
		a.remote = multicast.AudienceOf(append(a.remote.Nodes(), node))
	} else {
		a.remote = multicast.AudienceOf(syncutil.Without(a.remote.Nodes(), node))
	}
	t.routeLocked(a)
	if !interested {
		t.releaseLocked(a)
	}
	t.mu.Unlock()
	a.notifyBalancer()
}

// WithConsumers returns the addresses that have local consumers, except temporary addresses and patterns.
func (t *Table) WithConsumers() (list []*Address) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, a := range t.addresses {
		if a.localConsumers() > 0 && a.TempOwner == "" && !a.pattern {
			list = append(list, a)
		}
	}
	return list
}

// HasExactSubscribers reports whether an address has non-durable receivers at any reachable router or edge, not counting
// patterns.
func (t *Table) HasExactSubscribers(address string) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	a := t.addresses[address]
	return a != nil && (a.localConsumers() > 0 || !a.remote.IsEmpty())
}

// Receivers returns the routers that have consumers of an address, sorted, and the number of local consumers. Both
// include the subscribers of matching patterns.
func (t *Table) Receivers(address string) (nodes []string, local int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	entries := t.match(nil, address)
	if a := t.addresses[address]; a != nil {
		entries = append(entries, a)
	}
	edges := map[*neighbor.Link]struct{}{}
	for _, a := range entries {
		nodes = append(nodes, a.remote.Nodes()...)
		local += len(a.subscribers)
		for _, edge := range a.edges {
			edges[edge] = struct{}{}
		}
	}
	local += len(edges)
	if local > 0 {
		nodes = append(nodes, t.cfg.Node)
	}
	slices.Sort(nodes)
	return slices.Compact(nodes), local
}
