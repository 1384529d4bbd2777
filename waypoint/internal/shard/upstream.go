package shard

import (
	"cmp"
	"slices"

	"github.com/posthouse/posthouse/router/model"
)

// Every forwarded message carries the running totals of its source's drops, and the entry that stores it adds their
// increase to gaps. So each drop is added once, whichever messages are refused, repeated or lost on the way.
//
// The source does not know the addresses of what it has dropped. Every subscription that could have selected one of
// them gets the whole number, as an upper bound.

// Stamp returns the fields of a stamp that are the same for all messages of a subscription.
func (m *Machine) Stamp(sub uint64) model.Stamp {
	m.mu.RLock()
	defer m.mu.RUnlock()
	c := m.cursors[sub]
	if c == nil {
		return model.Stamp{Subscription: sub}
	}
	// A recovery's ID is a time in microseconds, so it exceeds any earlier sum.
	s := model.Stamp{Subscription: sub, Generation: m.last.recovery + c.seeks.count, Floor: c.floor.Totals.Messages}
	// A gap omits what the subscriber has rejected. But the subscribers at the other cluster do not know of that.
	s.Drops.Own = c.dropped[model.CauseRejected].Messages
	for cause, n := range &c.gap.totals {
		switch model.Cause(cause) {
		case model.CauseUpstream:
			s.Drops.Upstream = n
		case model.CauseFarUpstream:
			// These go no further, or they would circle forever between clusters that forward to each other.
		default:
			s.Drops.Own += n
		}
	}
	if existedAtRecovery := c.gap.version >= m.last.recovery; existedAtRecovery {
		s.Drops.Unknown = m.last.recovery
	}
	return s
}

// addUpstreamDrops adds the drops that a message is the first to tell of to the gaps. s must still have its
// earlier floor.
func (ac *applyContext) addUpstreamDrops(s *source, o *Origin) {
	known := s.drops
	if o.Floor > s.floor && o.Drops.Own < known.Own {
		// A later stamp has a lower total, so the source was rolled back. Any of its drops may be new.
		known.Own = 0
	}
	s.drops = model.Drops{Own: max(known.Own, o.Drops.Own), Upstream: max(known.Upstream, o.Drops.Upstream), Unknown: o.Drops.Unknown}
	if !o.Drops.Exceeds(known) || len(o.Patterns) == 0 {
		return
	}
	for _, c := range ac.m.cursorsOn(o.Patterns) {
		if c.isHistory() || slices.Contains(o.Returns, c.name) {
			continue
		}
		ac.addToGap(c, s.drops.Own-known.Own, model.CauseUpstream)
		ac.addToGap(c, s.drops.Upstream-known.Upstream, model.CauseFarUpstream)
		if s.drops.Unknown > known.Unknown {
			ac.addUnknownToGap(c)
		}
		ac.result.UpstreamGaps = append(ac.result.UpstreamGaps, c.sub)
	}
}

// cursorsOn returns the cursors that select an address of one of the patterns, by subscription ID.
func (m *Machine) cursorsOn(patterns []string) (list []*cursor) {
	for view, t := range m.topics {
		if slices.ContainsFunc(patterns, func(pattern string) bool { return model.Overlap(pattern, view.Address) }) {
			list = append(list, t.cursors...)
		}
	}
	slices.SortFunc(list, func(a, b *cursor) int { return cmp.Compare(a.sub, b.sub) })
	return list
}

// maxUpstreamDrops is the largest number that one message can add to a gap.
const maxUpstreamDrops = 1 << 30

// addToGap adds n messages that have no seqs in this shard. Their range is that of the message that tells of them.
func (ac *applyContext) addToGap(c *cursor, n uint64, cause model.Cause) {
	switch {
	case n == 0:
	case n > maxUpstreamDrops || c.gap.version+n > model.MaxStampValue:
		// Only a faulty or hostile source gets here. It must not use up the versions, which other sources need too.
		ac.addUnknownToGap(c)
	default:
		c.gap.add(ac.result.Index, upstreamTopic, Range{From: ac.m.last.seq, Through: ac.m.last.seq, After: Totals{Messages: n}}, cause)
		ac.touch(c, dirtyGap)
	}
}

func (ac *applyContext) addUnknownToGap(c *cursor) {
	c.gap.version++
	c.unknownGap = unknownGap{c.gap.version, cmp.Or(c.unknownGap.cause, model.CauseUpstream)}
	ac.touch(c, dirtyCursor|dirtyGap)
}
