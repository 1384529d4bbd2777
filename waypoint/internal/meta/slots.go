package meta

import (
	"fmt"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Slots determines which shard stores an address. The address's namespace is its leading segments, as many as the policy's
// namespace-depth says: "orders" for "orders.eu.paid" at depth 1. rpc.Slot hashes the namespace to one of 256 slots, and Slots
// holds the shard of each slot.
type Slots [rpc.Slots]uint32

// spreadSlots assigns the slots to shards 1 to n, round-robin.
func spreadSlots(n uint32) []uint32 {
	s := make([]uint32, len(Slots{}))
	for i := range s {
		s[i] = 1 + uint32(i)%n
	}
	return s
}

// Shard returns the shard that stores a namespace.
func (s *Slots) Shard(namespace string) uint32 { return s[rpc.Slot(namespace)] }

// movedBy returns the addresses that policy would place in another shard, and the patterns that policy would spread over several
// shards, sorted. It checks the given addresses and the addresses of all subscriptions in any state, because even a deleted
// subscription may have messages in its shard for as long as meta has its record.
func (m *Machine) movedBy(policy *model.Policy, addresses []string) []string {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.movedByLocked(policy, addresses)
}

func (m *Machine) movedByLocked(policy *model.Policy, addresses []string) (moved []string) {
	check := func(address string) {
		changesShard := m.slots.Shard(policy.Namespace(address)) != m.slots.Shard(m.policy.Namespace(address))
		if changesShard || policy.CheckStoredPattern(address) != nil {
			moved = append(moved, address)
		}
	}
	for _, address := range addresses {
		check(address)
	}
	for _, s := range m.subs {
		check(s.Address)
		if s.Pending != nil {
			check(s.Pending.Address)
		}
	}
	slices.Sort(moved)
	return slices.Compact(moved)
}

// maxMovedShown bounds the addresses that errMoved names.
const maxMovedShown = 10

// errMoved returns the error for a policy that would move addresses away from their stored messages.
func errMoved(addresses []string) *rpc.Error {
	var names []string
	for _, address := range addresses[:min(len(addresses), maxMovedShown)] {
		names = append(names, fmt.Sprintf("%q", address))
	}
	list := strings.Join(names, ", ")
	if more := len(addresses) - len(names); more > 0 {
		list += fmt.Sprintf(" and %d more", more)
	}
	return rpc.Errorf(amqp.ErrCondNotAllowed,
		"the new namespace-depth would move addresses with a queue or durable subscription to another shard: %s; "+
			"keep the current namespace-depth, or drain those queues and subscriptions and remove them, "+
			"including deleted ones, with posthouse subscription rm --now", list)
}
