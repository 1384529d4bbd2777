package shard

import (
	"cmp"
	"slices"
	"strconv"
	"strings"

	"github.com/cespare/xxhash/v2"

	"github.com/posthouse/posthouse/router/common/model"
)

// This file tells the subscribers in this cluster about messages that another cluster dropped before it could forward them here.
// The subscription in the other cluster, whose messages a forwarding rule sends here, is called a source (see SourceTable). A
// source's drops are added to the gap of each affected subscription: the record of lost messages that is reported to the
// subscriber.
//
// Every forwarded message has a stamp (metadata) with the running totals of the source's drops. The Raft entry that stores the
// message adds only the increase in these totals to the gaps. For example, if successive messages carry the totals 5, 5 and 12,
// the gaps grow by 5, 0 and 7. Each drop is therefore added exactly once, even if messages are refused, resent or lost in
// transit. The source also sends notices, which are stamps without a message, so that drops are reported on an idle address too.
//
// The source does not know the addresses of the dropped messages. Every subscription that could have selected any of these
// messages gets the full count, as an upper bound.
//
// The drops are reported only to subscriptions on the patterns that the rule is permitted to forward to (model.Origin.Patterns).
// If these patterns later change to include another subscription, that subscription catches up: it gets the source's whole total,
// instead of only the increase.

// maxPatternBytes is how much of a source's fixed memory charge (sourceBytes) is set aside for source.reportedPatterns.
const maxPatternBytes = 256

// rememberedPatterns returns the value to keep in source.reportedPatterns: the patterns themselves, or their hash if they exceed
// maxPatternBytes. A hash still reveals that the patterns have changed, but not which subscriptions the earlier patterns covered.
// After a change, these subscriptions therefore catch up too, and are told of the same drops a second time.
func rememberedPatterns(patterns []string) []string {
	const stringBytes = 16
	joined := strings.Join(patterns, "\x00")
	if len(joined)+stringBytes*len(patterns) <= maxPatternBytes {
		return patterns
	}
	return []string{strconv.FormatUint(xxhash.Sum64String(joined), 16)}
}

// catchesUp reports whether some subscriptions may have missed the earlier reports of the source's drops, and so need the whole
// total. That is the case if the source has drops, and the patterns of o differ from the patterns at the last report.
func (s *source) catchesUp(o *model.Origin) bool {
	return o.Drops != (model.Drops{}) && !slices.Equal(s.reportedPatterns, rememberedPatterns(o.Patterns))
}

func overlapsAny(patterns []string, address string) bool {
	return slices.ContainsFunc(patterns, func(pattern string) bool { return model.Overlap(pattern, address) })
}

// forwarder serves the sending side of forwarding. It records which site (a cluster with forwarding rules) consumes a
// subscription's messages. A site that is reinstalled keeps its name but has a new installation ID, and the shard cannot
// distinguish it from a second site with the same name. So the shard lets any installation attach, and reports each change of
// installation, called a takeover, in the stamps.
type forwarder struct {
	id       uint64 // identifies the installation (Attach.Forwarder); 0 until a rule has attached
	takeover uint64 // the generation of the link that last attached with a different id, or 0 if none has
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

// Stamp returns the fields of a stamp that are the same for all messages of a subscription. It serves the sending side, where the
// subscription in this shard is the source.
func (m *Machine) Stamp(sub uint64) model.Stamp {
	m.mu.RLock()
	defer m.mu.RUnlock()
	c := m.cursors[sub]
	if c == nil {
		return model.Stamp{Subscription: sub}
	}
	// Generation must increase with every seek and every disaster recovery. A recovery may reset the number of seeks to an
	// earlier value. But m.last.recovery, the recovery's ID, is a time in microseconds, so the sum still exceeds every earlier
	// Generation.
	s := model.Stamp{Subscription: sub, Generation: m.last.recovery + c.seeks.count, Floor: c.floor.Totals.Messages}
	// A gap omits the messages that the subscriber itself rejected. Count these as drops too, because the subscribers in the
	// other cluster do not know about the rejections.
	s.Drops.Own = c.losses()[model.CauseRejected].Messages
	for cause, n := range &c.gap.totals {
		switch model.Cause(cause) {
		case model.CauseUpstream:
			s.Drops.Upstream = n
		case model.CauseFarUpstream:
			// These drops happened two or more clusters upstream. Do not report them to the next cluster, or the counts would
			// circulate forever between clusters that forward to each other.
		default:
			s.Drops.Own += n
		}
	}
	if existedAtRecovery := c.gap.version >= m.last.recovery; existedAtRecovery {
		s.Drops.Unknown = m.last.recovery
	}
	s.Link = c.gen
	s.Takeover = c.forwarder.takeover
	// A takeover is a loss of unknown size: the messages that the previous installation consumed never reach the current
	// installation.
	s.Drops.Unknown += s.Takeover
	return s
}

// addUpstreamDrops compares the totals of drops in the stamp of o with the totals that are already known for the source s, and
// adds the increase to the gaps of the affected cursors. The caller must not have updated s with o yet, because the comparison
// needs the old totals and the old floor.
func (ac *applyContext) addUpstreamDrops(s *source, o *Origin) {
	known := s.drops
	if o.Floor > s.floor && o.Drops.Own < known.Own {
		// The source's floor (the number up to which it has settled its messages) has advanced, so this stamp is newer, yet its
		// total of drops is lower. The source must have been rolled back. It is unknown which of its drops were reported before,
		// so treat all as new.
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

// isReachedBy reports whether c receives the gap reports from o. The caller has already checked that the address of c overlaps
// o.Patterns (cursorsOn). The result is false for a reserved address, for a history, and for a subscription that forwards in the
// opposite direction.
func (c *cursor) isReachedBy(o *model.Origin) bool {
	return model.IsForwardable(c.feed.view.Address) && !c.isHistory() && !slices.Contains(o.ReverseBacklogs, c.name)
}

// recordNotice detects that the subscription in the other cluster was replaced by a new one, and gives the affected cursors a gap
// of unknown size. The new subscription arrives as a new source, but with the same Origin.Backlog as the source that it replaces.
// Only notices carry that field.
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
	// The size of the loss is unknown, because nothing counted the replaced subscription's backlog, or the messages published
	// while no subscription existed.
	for _, c := range ac.m.cursorsOn(o.Patterns) {
		if c.isReachedBy(&o.Origin) {
			ac.addIncrease(c, model.Drops{}, model.Drops{Unknown: 1})
		}
	}
}

// addIncrease adds to the gap of c the drops by which total, the source's current totals, exceeds known, the totals that c was
// already told about.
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

// cursorsOn returns the cursors whose address overlaps any of the patterns, sorted by subscription ID.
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

// maxUpstreamDrops is the largest number of drops that one message can add to a gap.
const maxUpstreamDrops = 1 << 30

// addToGap adds n lost messages to the gap of c. The messages were either dropped in another cluster, or were the backlog of a
// subscription that c replaces (ReportReplaced). They have no seqs (sequence numbers) in this shard, but a gap needs a range of
// seqs, so addToGap uses the shard's last seq. For a forwarded message, that is the seq of the message that reports the drops.
func (ac *applyContext) addToGap(c *cursor, n uint64, cause model.Cause) {
	switch {
	case n == 0:
	case n > maxUpstreamDrops || c.gap.version+n > model.MaxStampValue:
		// Only a faulty or hostile source reports so many drops. A gap numbers its drops (gap.version), and the numbers end at
		// model.MaxStampValue, so this source could leave none for other sources. Record a loss of unknown size instead, which
		// uses only one number.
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
