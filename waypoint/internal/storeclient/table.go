package storeclient

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// addressTable tells a router whether a publish must be stored, and in which shard. The table is an immutable snapshot of the
// durable addresses (those with a queue or a durable subscription), the policy and the shard map. Meta, the Raft group that holds
// the cluster's metadata, numbers the versions of this state, and each version is called an epoch.
//
// Every update creates a new table. To avoid copying all addresses each time, the addresses are split into a base map, which
// successive tables share, and a small map of changes, which is copied. When the changes grow too large, they are merged into a
// new base; see mergeThreshold.
type addressTable struct {
	origin  origin
	epoch   uint64
	base    map[string]interest
	changes map[string]interest
	// basePatterns indexes the wildcard patterns among the keys of base, and addedPatterns those among the keys of changes.
	// Either may be nil.
	basePatterns, addedPatterns *model.PatternMap[string]
	count                       int
	queues                      []string // the queues added by the update to this epoch; nil after a full update
	policy                      *model.Policy
	hasQueueRules               bool // the policy declares at least one queue
	shards                      *[rpc.Slots]*shard
}

// interest is the reason why the table lists an address, for example because the address has a queue. The values are persisted,
// and so must not change.
//
// Besides the constants below, an interest can hold an rpc.Subscribers value, which is greater than boundInterest. Like
// subscriptionInterest, such a value means that the address's messages are stored. The value is either a hash of the name of the
// address's only durable subscription, or rpc.NoSubscribers, as when the messages are stored only for replay.
type interest uint32

const (
	noInterest           interest = iota
	subscriptionInterest          // the address or pattern has a durable subscription
	queueInterest                 // the address has a queue
	tombstoneInterest             // the address's queue was removed recently, so publishes are rejected
	boundInterest                 // the address names a queue that is fed by exchanges, so publishes to it are rejected
)

func (t *addressTable) interest(address string) interest {
	if len(t.changes) > 0 {
		if in, changed := t.changes[address]; changed {
			return in
		}
	}
	return t.base[address]
}

// stores reports whether publishes to an address go to its shard, because the address has a queue or a durable subscription, or
// matches a subscription's pattern.
func (t *addressTable) stores(address string) bool {
	if in := t.interest(address); in != noInterest {
		return in != tombstoneInterest && in != boundInterest
	}
	return t.matchesPattern(address)
}

func (t *addressTable) matchesPattern(address string) (found bool) {
	for _, patterns := range [...]*model.PatternMap[string]{t.basePatterns, t.addedPatterns} {
		if patterns != nil && !found {
			patterns.Each(address, func(pattern string) bool {
				// A pattern stays in basePatterns after t.changes has removed it, so check that the pattern is still listed.
				found = t.interest(pattern) != noInterest
				return !found
			})
		}
	}
	// Temporary addresses and anycast (balanced or closest) addresses are never stored, even if a subscription's pattern matches
	// them.
	return found && !strings.HasPrefix(address, model.TemporaryPrefix) && !t.policy.For(address).Distribution.Anycast()
}

// setBase replaces all addresses.
func (t *addressTable) setBase(addresses map[string]interest) {
	t.base = addresses
	t.basePatterns = indexPatterns(addresses)
	t.count = len(addresses)
	t.changes = nil
	t.addedPatterns = nil
}

// indexPatterns returns an index of the keys of m that are patterns, or nil if there are none.
func indexPatterns(m map[string]interest) (index *model.PatternMap[string]) {
	for key := range m {
		if model.IsPattern(key) {
			if index == nil {
				index = new(model.PatternMap[string])
			}
			index.Set(key, key)
		}
	}
	return index
}

// declaresQueue reports whether the policy declares a queue at the address. The queue may not have been created yet.
func (t *addressTable) declaresQueue(address string) bool {
	return t.hasQueueRules && t.policy.For(address).IsQueue() && !model.IsPattern(address)
}

// isQueue reports whether an address is a queue, either declared by the policy or auto-created.
func (t *addressTable) isQueue(address string) bool {
	in := t.interest(address)
	return in == queueInterest || in == boundInterest || t.declaresQueue(address)
}

func (t *addressTable) setPolicy(p *model.Policy) {
	t.policy = p
	t.hasQueueRules = slices.ContainsFunc(p.Rules, func(a model.Rule) bool { return a.IsQueue() })
}

// shardOf returns the shard of an address's namespace.
func (t *addressTable) shardOf(address string) *shard {
	return t.shards[rpc.Slot(t.policy.Namespace(address))]
}

// withSnapshot returns a table whose addresses are replaced by a full update.
func (t *addressTable) withSnapshot(u *tableUpdate) *addressTable {
	n := *t
	n.origin = fromMeta
	n.epoch = u.epoch
	n.queues = nil
	n.base = make(map[string]interest, len(u.add)+len(u.queues))
	for i, address := range u.add {
		n.base[address] = u.added(i)
	}
	for _, address := range u.queues {
		n.base[address] = queueInterest
	}
	for _, address := range u.bound {
		n.base[address] = boundInterest
	}
	for _, address := range u.tombstones {
		n.base[address] = tombstoneInterest
	}
	for _, address := range u.del {
		delete(n.base, address)
	}
	n.setBase(n.base)
	return &n
}

// withDelta returns a table with an incremental update applied.
func (t *addressTable) withDelta(u *tableUpdate) *addressTable {
	n := *t
	n.epoch = u.epoch
	n.queues = u.queues
	if u.size() == 0 {
		return &n
	}
	// Readers use t without a lock, so t.changes must be copied.
	n.changes = make(map[string]interest, len(t.changes)+u.size())
	maps.Copy(n.changes, t.changes)
	set := func(address string, in interest) {
		before := n.interest(address)
		switch {
		case before == in:
			return
		case before == noInterest:
			n.count++
		case in == noInterest:
			n.count--
		}
		// n.changes holds only differences from the base. A removal is stored as noInterest, which hides the base's entry.
		if n.base[address] == in {
			delete(n.changes, address)
		} else {
			n.changes[address] = in
		}
	}
	for _, address := range u.del {
		set(address, noInterest)
	}
	for i, address := range u.add {
		set(address, u.added(i))
	}
	for _, address := range u.queues {
		set(address, queueInterest)
	}
	for _, address := range u.bound {
		set(address, boundInterest)
	}
	for _, address := range u.tombstones {
		set(address, tombstoneInterest)
	}
	if len(n.changes) > mergeThreshold+len(n.base)/16 {
		n.setBase(n.addresses())
	} else {
		n.addedPatterns = indexPatterns(n.changes)
	}
	return &n
}

// The changes are merged into the base when they exceed mergeThreshold plus a sixteenth of the base's size. For example, a base
// of 16,000 addresses allows 1,064 changes.
const mergeThreshold = 64

// addresses returns a new map of all durable addresses.
func (t *addressTable) addresses() map[string]interest {
	all := make(map[string]interest, t.count)
	maps.Copy(all, t.base)
	maps.Copy(all, t.changes)
	maps.DeleteFunc(all, func(_ string, in interest) bool { return in == noInterest })
	return all
}

// tableUpdate is an update of the address table, assembled from one or more LeaseUpdate messages.
type tableUpdate struct {
	epoch       uint64
	since       uint64
	full        bool
	add         []string
	subscribers []uint32
	queues      []string
	bound       []string // the queues that are fed by exchanges (boundInterest); these are also listed in queues
	tombstones  []string
	del         []string
	policy      []byte
	slots       []uint32
}

// added returns the interest of the address c.add[i]. That is the rpc.Subscribers value in c.subscribers[i], or the plain
// subscriptionInterest if the address has several subscriptions or the update has no such value for it.
func (c *tableUpdate) added(i int) interest {
	if i >= len(c.subscribers) || rpc.Subscribers(c.subscribers[i]) == rpc.SeveralSubscribers {
		return subscriptionInterest
	}
	return interest(c.subscribers[i])
}

// size returns the number of addresses in the update.
func (c *tableUpdate) size() int { return len(c.add) + len(c.queues) + len(c.tombstones) + len(c.del) }

// collect adds a message to the update and reports whether the update is complete. continued is true for all but the
// first message.
func (c *tableUpdate) collect(continued bool, m *pb.LeaseUpdate) (complete bool, err error) {
	if continued && (c.epoch != m.Epoch || c.full != m.Full || c.since != m.Since) {
		return false, fmt.Errorf("an update to epoch %d continued as one to epoch %d", c.epoch, m.Epoch)
	}
	c.epoch = m.Epoch
	c.full = m.Full
	c.since = m.Since
	c.add = append(c.add, m.Add...)
	c.subscribers = append(c.subscribers, m.Subscribers...)
	c.queues = append(c.queues, m.Queues...)
	c.bound = append(c.bound, m.Bound...)
	c.tombstones = append(c.tombstones, m.Tombstones...)
	c.del = append(c.del, m.Remove...)
	if len(m.Policy) > 0 {
		c.policy = m.Policy
	}
	if len(m.Slots) > 0 {
		if len(m.Slots) != rpc.Slots {
			return false, fmt.Errorf("the shard map has %d slots", len(m.Slots))
		}
		c.slots = m.Slots
	}
	return !m.More, nil
}

// apply returns the table that results from the update.
func (c *tableUpdate) apply(t *addressTable, shardOf func(uint32) *shard) (*addressTable, error) {
	var n *addressTable
	switch {
	case c.epoch < t.epoch:
		// Never go back to an older table, which could lack addresses that meta relies on this router to know.
		return nil, fmt.Errorf("received epoch %d after epoch %d", c.epoch, t.epoch)
	case c.full:
		n = t.withSnapshot(c)
	case c.since != t.epoch:
		// An incremental update is valid only for the table that it was computed from.
		return nil, fmt.Errorf("received changes since epoch %d at epoch %d", c.since, t.epoch)
	default:
		n = t.withDelta(c)
	}
	if len(c.policy) > 0 {
		p, err := model.DecodePolicy(c.policy)
		if err != nil {
			return nil, err
		}
		n.setPolicy(p)
	}
	if len(c.slots) > 0 {
		shards := new([rpc.Slots]*shard)
		for i, id := range c.slots {
			if id < 1 || id > rpc.Slots {
				return nil, fmt.Errorf("slot %d maps to invalid shard %d", i, id)
			}
			shards[i] = shardOf(id)
		}
		n.shards = shards
	}
	return n, nil
}
