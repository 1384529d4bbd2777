package pb

import "github.com/posthouse/posthouse/router/common/model"

// HasQueueName reports whether clients and operators know s as a queue. That includes a bound queue: when a client binds a
// queue to an exchange, a shared subscription replaces the queue and takes over its name.
func (s *SubscriptionInfo) HasQueueName() bool { return s.Queue || s.Bound }

// RuleKey returns the owner and the address with which to look up the limits and the dead-letter queue of s in the policy. A
// bound queue has the same key as a plain queue of that name.
func (s *SubscriptionInfo) RuleKey() (owner, address string) {
	if s.Bound {
		return model.QueueOwner, model.QueueAddress(s.Name)
	}
	return s.Owner, s.Address
}
