package meta

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
)

// maxSelectors is how many selectors the subscriptions on one address have at most: each is evaluated for each message.
const maxSelectors = 250

func checkSelector(text string) error {
	if text == "" {
		return nil
	}
	if _, err := selector.Parse(text); err != nil {
		return refusal(amqp.ErrCondInvalidField, "the selector %q can't be read: %v", text, err)
	}
	return nil
}

// selectable says whether a subscription may have its selector, and refuses the request if not.
func (ql *quotaLedger) admitSelector(q *request, c *create) bool {
	if c.selector == "" {
		return true
	}
	has := ql.machine.selectors(c.address)
	for coming := range ql.creating {
		if coming.address == c.address && coming.selector != "" {
			has[coming.selector] = struct{}{}
		}
	}
	if _, known := has[c.selector]; known || len(has) < maxSelectors {
		return true
	}
	q.fail(refusal(amqp.ErrCondResourceLimitExceeded, "the subscriptions on %q have %d different selectors, and no more are taken: use one that is there, or an address for each kind of message", c.address, len(has)))
	return false
}

// selectors are those of the subscriptions on an address.
func (m *Machine) selectors(address string) map[string]struct{} {
	m.mu.RLock()
	defer m.mu.RUnlock()
	has := map[string]struct{}{}
	for selector := range m.selecting[address] {
		has[selector] = struct{}{}
	}
	return has
}

func (m *Machine) countSelector(s *Subscription, n int) {
	if s.Selector == "" {
		return
	}
	on := m.selecting[s.Address]
	if on == nil {
		on = map[string]int{}
		m.selecting[s.Address] = on
	}
	if on[s.Selector] += n; on[s.Selector] == 0 {
		delete(on, s.Selector)
	}
	if len(on) == 0 {
		delete(m.selecting, s.Address)
	}
}
