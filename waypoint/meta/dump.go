package meta

import (
	"bufio"
	"cmp"
	"fmt"
	"io"
	"maps"
	"slices"
)

// dump writes the whole state as text, in an order that depends on nothing but the state: two replicas are equal if and
// only if their dumps are.
func (m *Machine) dump(w io.Writer) error {
	m.mu.RLock()
	defer m.mu.RUnlock()
	b := bufio.NewWriter(w)
	fmt.Fprintf(b, "header %+v\n", m.header)
	fmt.Fprintf(b, "policy %s\n", m.encodedPolicy)
	fmt.Fprintf(b, "slots %v\n", m.slots)
	for _, id := range slices.Sorted(maps.Keys(m.subs)) {
		fmt.Fprintf(b, "subscription %+v\n", *m.subs[id])
	}
	for _, address := range slices.Sorted(maps.Keys(m.interests)) {
		fmt.Fprintf(b, "interest %q %v\n", address, m.interests[address])
	}
	for _, h := range slices.SortedFunc(maps.Keys(m.routers), compareRouters) {
		fmt.Fprintf(b, "router %+v\n", m.routers[h])
	}
	return b.Flush()
}

// checkInvariants verifies what must hold at every index. It is for tests.
func (m *Machine) checkInvariants() error {
	m.mu.RLock()
	defer m.mu.RUnlock()
	counts, kept := map[string]uint64{}, map[string]uint64{}
	owners, used := map[nameKey]uint64{}, map[string]usage{}
	for _, id := range slices.Sorted(maps.Keys(m.subs)) {
		s := m.subs[id]
		if !s.State.ended() {
			u := used[s.Identity.Owner]
			u.add(s.Limits.MaxBytes)
			used[s.Identity.Owner] = u
		}
		if s.HasInterest {
			counts[s.Address]++
		}
		if s.HasInterest && s.Identity.Queue {
			kept[s.Address]++
		}
		if (s.State == Active && !s.isRetiring() || s.State == Deleted) && !s.HasInterest {
			return fmt.Errorf("subscription %d is active and its address is not captured", id)
		}
		if c := m.interests[s.Address]; s.HasInterest && s.State == Creating && s.Epoch != c.Since && !(s.Identity.Queue && s.Epoch == c.QueueSince) {
			return fmt.Errorf("subscription %d waits for epoch %d, its capture is %+v", id, s.Epoch, c)
		}
		if !s.State.ended() && (s.State == Active || s.Replaces == 0) {
			if other := owners[nameKeyOf(s.Identity)]; other != 0 {
				return fmt.Errorf("subscriptions %d and %d have the same names", other, id)
			}
			owners[nameKeyOf(s.Identity)] = id
		}
		if s.ShardLimitsVersion > s.LimitsVersion {
			return fmt.Errorf("subscription %d: limits kept are newer than those in force", id)
		}
		if s.AckedLoss.AtMost > s.loss().AtMost {
			return fmt.Errorf("subscription %d has heard of more than it may have missed", id)
		}
	}
	if !maps.Equal(owners, m.names) {
		return fmt.Errorf("names are %v, by the subscriptions %v", m.names, owners)
	}
	if !maps.Equal(used, m.usage) {
		return fmt.Errorf("users take %v, by the subscriptions %v", m.usage, used)
	}
	for _, address := range slices.Sorted(maps.Keys(m.interests)) {
		if c := m.interests[address]; c.Count != counts[address] || c.Count == 0 || c.Queues != kept[address] || c.Since > m.header.Epoch {
			return fmt.Errorf("capture %+v, %d subscriptions, epoch %d", c, counts[address], m.header.Epoch)
		}
		delete(counts, address)
	}
	if len(counts) > 0 {
		return fmt.Errorf("captures are missing: %v", counts)
	}
	if !slices.IsSortedFunc(m.interestLog, func(a, b interestChange) int { return cmp.Compare(a.epoch, b.epoch) }) {
		return fmt.Errorf("changes of captures are not in order")
	}
	return nil
}
