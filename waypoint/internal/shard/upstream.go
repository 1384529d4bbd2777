package shard

import (
	"cmp"
	"slices"
	"strconv"
	"strings"

	"github.com/cespare/xxhash/v2"

	"github.com/posthouse/posthouse/router/common/model"
)

// Every forwarded message carries the running totals of its source's drops, and the entry that stores it adds their
// increase to gaps. So each drop is added once, whichever messages are refused, repeated or lost on the way.
// A notice carries the same totals without a message, so a subscription whose address is quiet gets the report too.
//
// The source does not know the addresses of what it has dropped. Every subscription that could have selected one of
// them gets the whole number, as an upper bound.
//
// A subscription misses such a report while the rule waits for a permission at its address. It catches up with the whole
// total when the permitted patterns change.

// maxPatternBytes is the part of sourceBytes for source.told.
const maxPatternBytes = 256

// rememberedPatterns returns the patterns, or a hash if they are too long. That still shows a change, after which the
// subscriptions of the earlier patterns get the report again.
func rememberedPatterns(patterns []string) []string {
	const stringBytes = 16
	joined := strings.Join(patterns, "\x00")
	if len(joined)+stringBytes*len(patterns) <= maxPatternBytes {
		return patterns
	}
	return []string{strconv.FormatUint(xxhash.Sum64String(joined), 16)}
}

// catchesUp reports whether o may reach subscriptions that have missed earlier drops.
func (s *source) catchesUp(o *model.Origin) bool {
	return o.Drops != (model.Drops{}) && !slices.Equal(s.reportedPatterns, rememberedPatterns(o.Patterns))
}

func overlapsAny(patterns []string, address string) bool {
	return slices.ContainsFunc(patterns, func(pattern string) bool { return model.Overlap(pattern, address) })
}

// forwarder records which installation of a site takes a subscription's messages. The shard cannot tell a site that was
// installed again from a second one with its name. It admits both, and reports each change.
type forwarder struct {
	id       uint64 // Attach.Forwarder; 0 until a rule has attached
	takeover uint64 // model.Stamp.Takeover
}

func (f *forwarder) attach(x *Attach) {
	if x.Forwarder == 0 {
		return
	}
	if f.id != 0 && f.id != x.Forwarder {
		f.takeover = x.Gen
	}
	f.id = x.Forwarder
}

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
	s.Link = c.gen
	s.Takeover = c.forwarder.takeover
	// What another installation has taken is missing at this one.
	s.Drops.Unknown += s.Takeover
	return s
}

// addUpstreamDrops adds the drops that a message is the first to tell of to the gaps. s must not include the
// message yet.
func (ac *applyContext) addUpstreamDrops(s *source, o *Origin) {
	known := s.drops
	if o.Floor > s.floor && o.Drops.Own < known.Own {
		// A later stamp has a lower total, so the source was rolled back. Any of its drops may be new.
		known.Own = 0
	}
	s.drops = model.Drops{Own: max(known.Own, o.Drops.Own), Upstream: max(known.Upstream, o.Drops.Upstream), Unknown: o.Drops.Unknown}
	catchesUp := s.catchesUp(&o.Origin)
	if !o.Drops.Exceeds(known) && !catchesUp {
		return
	}
	for _, c := range ac.m.cursorsOn(o.Patterns) {
		switch {
		case !c.isReachedBy(&o.Origin):
		case catchesUp && !overlapsAny(s.reportedPatterns, c.feed.view.Address):
			ac.addIncrease(c, model.Drops{}, s.drops)
		default:
			ac.addIncrease(c, known, s.drops)
		}
	}
	s.reportedPatterns = rememberedPatterns(o.Patterns)
}

// isReachedBy reports whether a cursor on the origin's patterns is a subscriber to its messages and gaps.
func (c *cursor) isReachedBy(o *model.Origin) bool {
	return model.IsForwardable(c.feed.view.Address) && !c.isHistory() && !slices.Contains(o.ReverseBacklogs, c.name)
}

// recordNotice records what only a notice tells.
func (ac *applyContext) recordNotice(s *source, o *Origin) {
	if s.backlog != (model.Digest{}) {
		return
	}
	replacesAnother := ac.m.Sources.backlogs[o.Backlog] > 0
	s.backlog = o.Backlog
	ac.m.Sources.countBacklog(s, 1)
	if !replacesAnother {
		return
	}
	// No one has counted what the earlier subscription held, or what was published while there was none.
	for _, c := range ac.m.cursorsOn(o.Patterns) {
		if c.isReachedBy(&o.Origin) {
			ac.addIncrease(c, model.Drops{}, model.Drops{Unknown: 1})
		}
	}
}

// addIncrease adds the difference between two totals to a cursor's gap.
func (ac *applyContext) addIncrease(c *cursor, known, total model.Drops) {
	if !total.Exceeds(known) {
		return
	}
	ac.addToGap(c, total.Own-known.Own, model.CauseUpstream)
	ac.addToGap(c, total.Upstream-known.Upstream, model.CauseFarUpstream)
	if total.Unknown > known.Unknown {
		ac.addUnknownToGap(c)
	}
	ac.result.UpstreamGaps = append(ac.result.UpstreamGaps, c.sub)
}

// cursorsOn returns the cursors that select an address of one of the patterns, by subscription ID.
func (m *Machine) cursorsOn(patterns []string) (list []*cursor) {
	if len(patterns) == 0 {
		return nil
	}
	for view, t := range m.feeds {
		if overlapsAny(patterns, view.Address) {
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
		c.gap.add(ac.result.Index, upstreamFeed, Range{From: ac.m.last.seq, Through: ac.m.last.seq, After: Totals{Messages: n}}, cause)
		ac.touch(c, dirtyGap)
	}
}

func (ac *applyContext) addUnknownToGap(c *cursor) {
	c.gap.version++
	c.unknownGap = unknownGap{c.gap.version, cmp.Or(c.unknownGap.cause, model.CauseUpstream)}
	ac.touch(c, dirtyCursor|dirtyGap)
}
