package pb

import "github.com/posthouse/posthouse/router/common/model"

// HasQueueName reports whether clients and operators know s as a queue, although it may be a bound one.
func (s *SubscriptionInfo) HasQueueName() bool { return s.Queue || s.Bound }

// RuleKey returns the owner and the address by which the policy gives s its limits and its dead-letter queue. A bound queue
// keeps those of a queue.
func (s *SubscriptionInfo) RuleKey() (owner, address string) {
	if s.Bound {
		return model.QueueOwner, model.QueueAddress(s.Name)
	}
	return s.Owner, s.Address
}
