package shard

import "github.com/posthouse/posthouse/router/common/model"

// WithLastValue returns the sorted IDs of the subscriptions that have last-value turned on. In such a subscription, a new message
// supersedes (replaces) the older message with the same key. The call scans all cursors.
func (m *Machine) WithLastValue() []uint64 {
	return m.subsWhere(func(c *cursor) bool { return c.limits.LastValue == model.On })
}

// IsSuperseded reports whether a message is superseded but still in the backlog. The leader marks a superseded message with a
// FlagSuperseded operation if the message cannot be dropped yet, for example because it is in flight.
func (m *Machine) IsSuperseded(sub, seq uint64) bool { return m.failedMessage(sub, seq).superseded }

func (ac *applyContext) flagSuperseded(x *FlagSuperseded) {
	c := ac.m.cursors[x.Sub]
	if c == nil {
		return
	}
	for _, seq := range x.Seqs {
		if seq <= c.feed.head.Seq && !c.settled(seq) {
			// The flag is kept in the message's failedMessage record, even if no delivery has failed.
			f := ac.m.ensureFailed(c, seq)
			f.superseded = true
			ac.writeDeliveries(c, f)
		}
	}
}
