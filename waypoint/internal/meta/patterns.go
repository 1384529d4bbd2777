package meta

import "github.com/posthouse/posthouse/router/common/model"

// This file detects a queue that a client may have auto-created by mistake, at an address that is in use as a topic. For example,
// a durable subscription receives "jobs/#", and a client auto-creates the queue "jobs/new". If nobody consumes from the queue, it
// fills up, and then rejects the topic's publishers.
//
// Meta only logs a warning, because a refusal would let that one subscription prevent all queues under "jobs/". Removing such a
// queue leaves no tombstone (the marker that rejects publishes to a removed queue), so that the topic works again at once.

// patternUse counts the active durable subscriptions on one pattern.
type patternUse struct {
	pattern       string
	subscriptions int
}

// countPattern adds change to the patternUse of each pattern of s, if s is an active durable subscription. The caller holds m.mu.
func (m *Machine) countPattern(s *Subscription, change int) {
	isDurable := !s.Identity.Volatile && !s.isHistory()
	if s.State != Active || !isDurable {
		return
	}
	for _, address := range s.addresses() {
		if !model.IsPattern(address) {
			continue
		}
		use, found := m.durablePatterns.Get(address)
		if !found {
			use = &patternUse{pattern: address}
			m.durablePatterns.Set(address, use)
		}
		use.subscriptions += change
		if use.subscriptions == 0 {
			m.durablePatterns.Delete(address)
		}
	}
}

// durablePatternOver returns a durable subscription's pattern that matches s, if s is an auto-created queue that the
// policy does not declare. Otherwise it returns "".
func (m *Machine) durablePatternOver(s *Subscription) string {
	m.mu.RLock()
	defer m.mu.RUnlock()
	if !s.Identity.Queue || !s.autoCreated() || m.policy.For(s.Address).IsQueue() {
		return ""
	}
	if use, found := m.durablePatterns.First(s.Address); found {
		return use.pattern
	}
	return ""
}
