package shard

import (
	"cmp"
	"slices"
	"strconv"
	"strings"

	"github.com/cespare/xxhash/v2"

	"github.com/posthouse/posthouse/router/model"
)

// Every forwarded message carries the running totals of its source's drops, and the entry that stores it adds their
// increase to gaps. So each drop is added once, whichever messages are refused, repeated or lost on the way.
// A notice carries the same totals without a message, so a subscription whose address is quiet gets the report too.
//
// The source does not know the addresses of what it has dropped. Every subscription that could have selected one of
// them gets the whole number, as an upper bound.
//
// A subscription can miss such a report, and yet get the messages that follow the dropped ones: its address was held,
// because the source had no permission there or the subscription did not exist. It catches up with the whole total.

// audience describes the subscriptions that have been notified of a source's drops.
type audience struct {
	patterns  []string // they overlap one of these; see rememberedPatterns
	lastTopic uint64   // the ID of their topic is at most this
}

// maxPatternBytes is the part of sourceBytes for audience.patterns.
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

// catchesUp reports whether o may reach subscriptions that have missed earlier drops. lastTopic is the shard's.
func (s *source) catchesUp(o *model.Origin, lastTopic uint64) bool {
	if len(o.Patterns) == 0 {
		return false
	}
	hasNewTopics := lastTopic > s.told.lastTopic && s.holdsBack(o.Floor)
	return hasNewTopics || !slices.Equal(s.told.patterns, rememberedPatterns(o.Patterns))
}

// hasMissed reports whether the subscriptions of a topic are owed the source's earlier drops. patterns, as they are
// remembered, and floor are those of a message that reaches the topic.
func (s *source) hasMissed(t *topic, patterns []string, floor uint64) bool {
	if t.id > s.told.lastTopic {
		// Unless messages have waited for a new subscription, what came before it is not its concern (G2).
		return s.holdsBack(floor)
	}
	return !slices.Equal(patterns, s.told.patterns) && !overlapsAny(s.told.patterns, t.view.Address)
}

func overlapsAny(patterns []string, address string) bool {
	return slices.ContainsFunc(patterns, func(pattern string) bool { return model.Overlap(pattern, address) })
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
	if o.Drops == (model.Drops{}) {
		return // such a message has no patterns
	}
	patterns := rememberedPatterns(o.Patterns)
	if o.Drops.Exceeds(known) || s.catchesUp(&o.Origin, ac.m.last.topic) {
		for _, c := range ac.m.cursorsOn(o.Patterns) {
			switch {
			case !o.reportsTo(c):
			case s.hasMissed(c.topic, patterns, o.Floor):
				ac.addIncrease(c, model.Drops{}, s.drops)
			default:
				ac.addIncrease(c, known, s.drops)
			}
		}
	}
	s.told = audience{patterns, ac.m.last.topic}
}

// reportsTo reports whether a cursor on the origin's patterns gets its gaps.
func (o *Origin) reportsTo(c *cursor) bool {
	isReserved := strings.HasPrefix(c.topic.view.Address, "$") // no rule can forward to such an address
	return !isReserved && !c.isHistory() && !slices.Contains(o.Returns, c.name)
}

// recordNotice records what only a notice tells.
func (ac *applyContext) recordNotice(s *source, o *Origin) {
	s.newest = max(s.newest, o.After)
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
		if o.reportsTo(c) {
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
	for view, t := range m.topics {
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
		c.gap.add(ac.result.Index, upstreamTopic, Range{From: ac.m.last.seq, Through: ac.m.last.seq, After: Totals{Messages: n}}, cause)
		ac.touch(c, dirtyGap)
	}
}

func (ac *applyContext) addUnknownToGap(c *cursor) {
	c.gap.version++
	c.unknownGap = unknownGap{c.gap.version, cmp.Or(c.unknownGap.cause, model.CauseUpstream)}
	ac.touch(c, dirtyCursor|dirtyGap)
}
