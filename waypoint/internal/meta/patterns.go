package meta

import "github.com/posthouse/posthouse/router/model"

// A client can auto-create a queue at an address that a durable subscription receives through a pattern. That cannot be
// refused, or one subscription on "jobs/#" would prevent all queues there. But it may be a mistake: no one reads the
// queue, it fills, and then it rejects the topic's publishers. So such a queue gets a warning, and leaves no tombstone.

// patternUse counts the active durable subscriptions on one pattern.
type patternUse struct {
	pattern       string
	subscriptions int
}

// countPattern adds change to the use of the pattern of s, if s is an active durable subscription on one. m.mu is held.
func (m *Machine) countPattern(s *Subscription, change int) {
	isDurable := !s.Identity.Volatile && !s.isHistory()
	if s.State != Active || !isDurable || !model.IsPattern(s.Address) {
		return
	}
	use, found := m.durablePatterns.Get(s.Address)
	if !found {
		use = &patternUse{pattern: s.Address}
		m.durablePatterns.Set(s.Address, use)
	}
	use.subscriptions += change
	if use.subscriptions == 0 {
		m.durablePatterns.Delete(s.Address)
	}
}

// durablePatternOver returns a durable subscription's pattern that matches s, if s is an auto-created queue that the
// policy does not declare. Otherwise it returns "".
func (m *Machine) durablePatternOver(s *Subscription) string {
	m.mu.RLock()
	defer m.mu.RUnlock()
	if !s.autoCreated() || m.policy.For(s.Address).IsQueue() {
		return ""
	}
	if use, found := m.durablePatterns.First(s.Address); found {
		return use.pattern
	}
	return ""
}
