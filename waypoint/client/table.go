package client

import (
	"fmt"
	"maps"
	"slices"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// table is what the router knows of addresses at an epoch. It is never changed, only exchanged.
//
// The captures are a base and the changes to it since, so that one subscription more does not cost a copy of all of them: a change copies the
// changes only, and these are merged into a new base when they have become many.
type table struct {
	origin  origin
	epoch   uint64
	base    map[string]capture
	changes map[string]capture
	count   int
	queues  []string // that the change to this epoch added; nil after a full update
	policy  *model.Policy
	keeps   bool // the policy keeps some addresses
	shards  *[rpc.Slots]*shard
}

// capture is whether publishes to an address go to its shard.
type capture uint8

const (
	free     capture = iota
	captured         // somebody has subscribed durably
	kept             // ... or is to find it later: the address is one that the policy keeps, and there is a subscription for that
)

func (t *table) capture(address string) capture {
	if len(t.changes) > 0 {
		if is, changed := t.changes[address]; changed {
			return is
		}
	}
	return t.base[address]
}

// toKeep says whether the policy keeps an address.
func (t *table) toKeep(address string) bool { return t.keeps && t.policy.For(address).IsQueue() }

// isQueue reports whether an address is a queue: the policy declares it, or it was auto-created.
func (t *table) isQueue(address string) bool { return t.capture(address) == kept || t.toKeep(address) }

func (t *table) setPolicy(p *model.Policy) {
	t.policy, t.keeps = p, slices.ContainsFunc(p.Rules, func(a model.Rule) bool { return a.IsQueue() })
}

func (t *table) shardOf(address string) *shard { return t.shards[rpc.Slot(address)] }

// full makes a table of a whole set.
func (t *table) full(l *change) *table {
	n := *t
	n.origin, n.epoch, n.queues = fromMeta, l.epoch, nil
	n.base = make(map[string]capture, len(l.add)+len(l.kept))
	for _, address := range l.add {
		n.base[address] = captured
	}
	for _, address := range l.kept {
		n.base[address] = kept
	}
	for _, address := range l.del {
		delete(n.base, address)
	}
	n.changes, n.count = nil, len(n.base)
	return &n
}

// with makes a table that has a change more.
func (t *table) with(l *change) *table {
	n := *t
	n.epoch, n.queues = l.epoch, l.kept
	if len(l.add)+len(l.kept)+len(l.del) == 0 {
		return &n
	}
	n.changes = make(map[string]capture, len(t.changes)+len(l.add)+len(l.kept)+len(l.del))
	maps.Copy(n.changes, t.changes)
	set := func(address string, is capture) {
		before := n.capture(address)
		switch {
		case before == is:
			return
		case before == free:
			n.count++
		case is == free:
			n.count--
		}
		if n.base[address] == is {
			delete(n.changes, address)
		} else {
			n.changes[address] = is
		}
	}
	for _, address := range l.del {
		set(address, free)
	}
	for _, address := range l.add {
		set(address, captured)
	}
	for _, address := range l.kept {
		set(address, kept)
	}
	if len(n.changes) > mergeAt+len(n.base)/16 {
		n.merge()
	}
	return &n
}

// mergeAt is how many changes are looked up beside the base before it is made anew, together with a part of the base's size.
const mergeAt = 64

func (n *table) merge() {
	base := make(map[string]capture, n.count)
	for address, is := range n.base {
		if _, changed := n.changes[address]; !changed {
			base[address] = is
		}
	}
	for address, is := range n.changes {
		if is != free {
			base[address] = is
		}
	}
	n.base, n.changes = base, nil
}

// change is a change of the table, put together from one or more Leases.
type change struct {
	epoch  uint64
	since  uint64
	full   bool
	add    []string
	kept   []string
	del    []string
	policy []byte
	slots  []uint32
}

// gather adds a Lease to what the ones before it have begun. It tells whether the change is whole.
func (c *change) gather(begun bool, m *pb.LeaseUpdate) (whole bool, err error) {
	if begun && (c.epoch != m.Epoch || c.full != m.Full || c.since != m.Since) {
		return false, fmt.Errorf("a change to epoch %d goes on as one to %d", c.epoch, m.Epoch)
	}
	c.epoch, c.full, c.since = m.Epoch, m.Full, m.Since
	c.add = append(c.add, m.Add...)
	c.kept = append(c.kept, m.Queues...)
	c.del = append(c.del, m.Remove...)
	if len(m.Policy) > 0 {
		c.policy = m.Policy
	}
	if len(m.Slots) > 0 {
		if len(m.Slots) != rpc.Slots {
			return false, fmt.Errorf("%d slots", len(m.Slots))
		}
		c.slots = m.Slots
	}
	return !m.More, nil
}

// apply makes the table after a change.
func (c *change) apply(t *table, shardOf func(uint32) *shard) (*table, error) {
	var n *table
	switch {
	case c.epoch < t.epoch:
		return nil, fmt.Errorf("epoch %d after %d", c.epoch, t.epoch)
	case c.full:
		n = t.full(c)
	case c.since != t.epoch:
		return nil, fmt.Errorf("a change of epoch %d came at %d", c.since, t.epoch)
	default:
		n = t.with(c)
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
				return nil, fmt.Errorf("slot %d is in shard %d", i, id)
			}
			shards[i] = shardOf(id)
		}
		n.shards = shards
	}
	return n, nil
}
