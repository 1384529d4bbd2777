package meta

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
)

// checkInvariantsLocked verifies the invariants that must hold after every log entry.
func (m *Machine) checkInvariantsLocked() error {
	counts, queues := map[string]uint64{}, map[string]uint64{}
	names, used := map[nameKey]uint64{}, map[string]usage{}
	for _, id := range slices.Sorted(maps.Keys(m.subs)) {
		s := m.subs[id]
		used[s.payer()] = used[s.payer()].plus(s.usage())
		var since uint64 // the epoch at which the newest interest of s appeared
		for _, address := range s.interestAddresses() {
			since = max(since, m.interests[address].GetSince())
			if s.HasInterest {
				counts[address]++
			}
		}
		if s.HasInterest && s.Identity.Queue {
			queues[s.Address]++
		}
		if ((s.State == Active && !s.isRetiring()) || s.State == Deleted) && !s.HasInterest {
			return fmt.Errorf("subscription %d is active but has no interest", id)
		}
		if interest := m.interests[s.Address]; s.HasInterest && s.State == Creating && s.Epoch != since &&
			!(s.Identity.Queue && s.Epoch == interest.QueueSince) {
			return fmt.Errorf("subscription %d waits for epoch %d, but its interest is %v", id, s.Epoch, interest)
		}
		if !s.State.ended() && (s.State == Active || s.Replaces == 0) {
			if other := names[nameKeyOf(s.Identity)]; other != 0 {
				return fmt.Errorf("subscriptions %d and %d have the same name", other, id)
			}
			names[nameKeyOf(s.Identity)] = id
		}
		if s.ShardLimitsVersion > s.LimitsVersion {
			return fmt.Errorf("subscription %d: the shard's limits are newer than those in force", id)
		}
		if s.AckedLoss.UpperBound > s.loss().UpperBound {
			return fmt.Errorf("subscription %d has acknowledged more than its partition loss", id)
		}
	}
	for address, t := range m.tombstones {
		used[t.Payer] = used[t.Payer].plus(tombstoneUsage(address, t))
	}
	for name, x := range m.exchanges {
		used[x.Creator] = used[x.Creator].plus(exchangeUsage(name, x))
	}
	if !maps.Equal(names, m.names) {
		return fmt.Errorf("name index is %v, want %v", m.names, names)
	}
	if !maps.Equal(used, m.accounts.byUser) {
		return fmt.Errorf("usage is %v, want %v", m.accounts.byUser, used)
	}
	for _, address := range slices.Sorted(maps.Keys(m.interests)) {
		if interest := m.interests[address]; interest.Count != counts[address] || interest.Count == 0 ||
			interest.Queues != queues[address] || interest.Since > m.header.Epoch {
			return fmt.Errorf("interest %v is inconsistent with %d subscriptions at epoch %d", interest, counts[address], m.header.Epoch)
		}
		delete(counts, address)
	}
	if len(counts) > 0 {
		return fmt.Errorf("interests are missing: %v", counts)
	}
	if !slices.IsSortedFunc(m.interestLog, func(a, b interestChange) int { return cmp.Compare(a.epoch, b.epoch) }) {
		return errors.New("the interest log is not in order")
	}
	return nil
}
