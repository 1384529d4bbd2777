package system

import (
	"fmt"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
)

// The rules of deploy/docs/guides/limits.md for the backlogs of the random workload (G6): each drop was necessary, removed
// the right messages, and was not late.
//
// Several clients use such a backlog at once, so the checker does not know its exact contents. The rules compare two
// consecutive statuses instead. For example, a backlog with a max-messages of 20 had 15 messages at the second status. Since
// the first status, it has dropped some for that limit, and its consumers have acknowledged 3. It cannot have had more than 18
// after the last drop, so it has dropped too many.

func (c checker) retentionHolds(b *backlog) {
	for _, s := range c.statusesOf[b] {
		c.countersAddUp(s)
		c.overflowIsAsPlanned(s)
		c.limitsWereChosen(s)
		c.oldestIsWithinMaxAge(s)
	}
	for _, i := range c.intervals(b) {
		c.sizeLimitsHold(i)
		c.dropsLeaveAFullBacklog(i)
		c.newestAreDropped(i)
		c.dropNewestEnds(i)
		c.onlyOldMessagesExpire(i)
	}
	c.oldestAreDropped(b)
	c.seeksKeepTheLosses(b)
}

// G6: a seek lowers no count of dropped messages.
func (c checker) seeksKeepTheLosses(b *backlog) {
	if !c.hasVirtualTime {
		return // a run among processes may begin with the previous release, whose seeks reset the counts
	}
	var before status
	for _, s := range c.statusesOf[b] {
		if s.asked < before.at {
			continue // two overlapping requests may have been served in either order
		}
		for cause, count := range before.Causes {
			if s.ID == before.ID && s.Seeks != before.Seeks && s.Causes[cause] < count {
				c.violation(fmt.Sprintf("G6: a seek has lowered the drops of %s for %s:\n    %v\n    %v", b.name, cause, before, s))
			}
		}
		before = s
	}
}

// interval is two consecutive statuses of a backlog, between which its counters have not been reset.
type interval struct {
	backlog       *backlog
	before, after status
}

// period returns the longest time that can lie between the two statuses.
func (i interval) period() period { return period{i.before.asked, i.after.at} }

func (i interval) String() string { return fmt.Sprintf("\n    %v\n    %v", i.before, i.after) }

// dropped returns how many messages were dropped for some causes.
func (i interval) dropped(causes ...string) (count uint64) {
	for _, cause := range causes {
		count += i.after.Causes[cause] - i.before.Causes[cause]
	}
	return count
}

// removed returns how many messages have left the backlog for any reason, or have not entered it.
func (i interval) removed() uint64 {
	return i.before.Messages + (i.after.Enqueued - i.before.Enqueued) - i.after.Messages
}

// intervals returns those of a backlog, until the operator raises its limits at the end of the run.
func (f *facts) intervals(b *backlog) (all []interval) {
	var before status
	for _, s := range f.statusesOf[b] {
		if s.asked < before.at || s.at > f.reported {
			continue // two overlapping requests may have been served in either order
		}
		if s.ID == before.ID && s.Seeks == before.Seeks {
			all = append(all, interval{b, before, s})
		}
		before = s
	}
	return all
}

// intervalAround returns the last status of a backlog before a period, and the first one after it. It reports false if there
// are none, or if the counters were reset in between.
func (f *facts) intervalAround(b *backlog, within period) (_ interval, isKnown bool) {
	statuses := f.statusesOf[b]
	first := slices.IndexFunc(statuses, func(s status) bool { return s.at >= within.began }) - 1
	last := slices.IndexFunc(statuses, func(s status) bool { return s.asked > within.ended })
	if first < 0 || last < 0 {
		return interval{}, false
	}
	i := interval{b, statuses[first], statuses[last]}
	return i, i.before.ID == i.after.ID && i.before.Seeks == i.after.Seeks
}

// maxMessagesWithin returns the lowest and the highest max-messages that a backlog may have had within a period.
func (f *facts) maxMessagesWithin(b *backlog, within period) (lowest, highest uint64) {
	possible := []uint64{b.limits.MaxMessages}
	for _, c := range f.changesOf[b] {
		value := c.maxMessages
		if c.kind == create {
			value = b.limits.MaxMessages
		}
		if value == 0 || c.began > within.ended || !c.mayHaveTakenEffect() {
			continue
		}
		if isInForce := c.kind == setLimit && c.err == nil && c.ended < within.began; isInForce {
			possible = nil
		}
		possible = append(possible, value)
	}
	return slices.Min(possible), slices.Max(possible)
}

// largestFitting returns the size of the largest message that can be in a backlog with max-bytes.
func largestFitting(b *backlog) uint64 {
	if b.limits.MaxBytes > maxBody {
		return maxBody + messageOverhead
	}
	return maxSmallBody + messageOverhead
}

// countStoring returns how many messages with a property may have been offered to a backlog within a period.
func (f *facts) countStoring(b *backlog, within period, has func(*message) bool) (count uint64) {
	for _, m := range f.messages {
		if m.flow == b.flow && has(m) && f.storing(m).overlaps(within) {
			count++
		}
	}
	return count
}

// consumerSlack returns how many messages the consumers of a backlog can exempt from max-messages within a period.
func (f *facts) consumerSlack(b *backlog, within period) (slack uint64) {
	// The leader learns of a link's end or of an outcome a little later, and enforces the limit at its next tick.
	recently := period{within.began - transitTime, within.ended}
	for _, link := range f.linksOf[b] {
		if !link.overlaps(recently) {
			continue
		}
		window := uint64(link.credit)
		if b.limits.MaxInFlight > 0 {
			window = min(window, b.limits.MaxInFlight)
		}
		slack += window
		for _, d := range f.deliveriesOn[link.number] {
			if d.outcome != unknown && recently.contains(d.settled) {
				slack++ // the consumer has renewed its credit, and the outcome may not be committed yet
			}
		}
	}
	return slack
}

// G6: every message that a backlog was offered is in it, or has left it in one of three ways.
func (c checker) countersAddUp(s status) {
	if s.Enqueued != s.Acknowledged+s.Dropped+s.Superseded+s.Messages {
		c.violation(fmt.Sprintf("G6: the counters do not add up:\n    %v", s))
	}
}

// G6: a bound queue has the overflow mode that was set for it, or else that of its bindings.
func (c checker) overflowIsAsPlanned(s status) {
	b, got := s.backlog, s.Limits.Enforced().Overflow
	if want := b.overflowIf(s.Limits.IsBounded()); b.isBound && got != want {
		c.violation(fmt.Sprintf("G6: %s has the overflow mode %v, but should have %v:\n    %v", b.name, got, want, s))
	}
}

// G19: a backlog has no limit on its size or age that the plan has not given it, and no mode that drops without a size limit.
func (c checker) limitsWereChosen(s status) {
	if !c.hasVirtualTime {
		return // a run among processes may begin with the previous release, which has built-in limits
	}
	b, l := s.backlog, s.Limits
	hasOtherSize := (l.MaxMessages > 0 && b.limits.MaxMessages == 0) || (l.MaxBytes > 0 && b.limits.MaxBytes == 0)
	hasOtherAge := l.MaxAgeMS > 0 && b.limits.MaxAgeMS == 0
	hasOtherMode := !b.hasSizeLimit() && l.Enforced().Overflow != b.overflow()
	// At the end of the run, the operator raises the limits.
	if s.at <= c.reported && (hasOtherSize || hasOtherAge || hasOtherMode) {
		c.violation(fmt.Sprintf("G19: %s has a limit or mode that no one has chosen:\n    %v", b.name, s))
	}
}

// wasRestored reports whether an operator has undeleted the subscription between two statuses.
func (f *facts) wasRestored(i interval) bool {
	return slices.ContainsFunc(f.changesOf[i.backlog], func(c *change) bool { return c.kind == restore && c.overlaps(i.period()) })
}

// G6: a backlog stays within max-bytes, and exceeds max-messages only by what its consumers have room for.
func (c checker) sizeLimitsHold(i interval) {
	b, s := i.backlog, i.after
	if b.limits.MaxBytes > 0 && s.Bytes > b.limits.MaxBytes && !c.allows(c.admissionException(i)) {
		c.violation(fmt.Sprintf("G6: %s exceeds its max-bytes of %d:%v", b.name, b.limits.MaxBytes, i))
	}
	if b.limits.MaxMessages == 0 {
		return
	}
	_, allowed := c.maxMessagesWithin(b, period{s.asked - transitTime, s.at})
	if b.overflow() == model.OverflowReject {
		// A lower limit drops nothing in this mode, but the backlog may not grow beyond it.
		_, allowed = c.maxMessagesWithin(b, i.period())
		if c.wasRestored(i) {
			// A deleted subscription drops its oldest messages instead of rejecting, so those in flight have not counted.
			allowed += c.consumerSlack(b, i.period())
		}
		allowed = max(allowed, i.before.Messages)
	} else {
		allowed += c.consumerSlack(b, period{s.asked, s.at})
	}
	if s.Messages > allowed && !c.allows(c.excessException(i)) {
		c.violation(fmt.Sprintf("G6: %s exceeds max-messages, and may have only %d:%v", b.name, allowed, i))
	}
}

// G6: a size limit drops messages only from a backlog that is full, and no more than necessary.
func (c checker) dropsLeaveAFullBacklog(i interval) {
	b, s := i.backlog, i.after
	drops := i.dropped("max-messages", "max-bytes", "suspended")
	// A backlog that was already skipping new messages goes on until it has fallen to the low mark, or is resumed.
	if drops == 0 || i.before.Overflowing != nil {
		return
	}
	others := i.removed() - drops
	var wasFull bool
	if b.limits.MaxMessages > 0 {
		lowest, _ := c.maxMessagesWithin(b, i.period())
		wasFull = s.Messages+others >= lowest
	} else {
		// The backlog had no room for one more message.
		wasFull = s.Bytes+(others+1)*largestFitting(b) > b.limits.MaxBytes
		wasFull = wasFull || drops <= c.countStoring(b, i.period(), b.mayBeTooLarge)
	}
	if !wasFull && !c.allows(c.shortageException(i.period())) {
		c.violation(fmt.Sprintf("G6: %s has dropped more messages than its limit requires:%v", b.name, i))
	}
}

// G6: drop-newest and suspend keep the oldest message.
func (c checker) newestAreDropped(i interval) {
	drops := i.dropped("max-messages", "max-bytes", "suspended")
	hasOnlyOverflowed := drops > 0 && drops == i.removed()
	// A backlog with the overflow reject drops only while it is deleted, and then its oldest messages.
	keepsOldest := i.backlog.overflow() == model.OverflowDropNewest || i.backlog.overflow() == model.OverflowSuspend
	if !keepsOldest || i.before.Messages == 0 || !hasOnlyOverflowed {
		return
	}
	// The cluster's time may stand still during an outage. It then stops at the last commit, a little before the fault.
	age := i.before.oldestAge() + c.calmTime(period{i.before.at, i.after.asked})
	if c.isDisturbed(i.period()) {
		age -= transitTime
	}
	if i.after.oldestAge() < age-clockTolerance {
		c.violation(fmt.Sprintf("G6: %s has dropped its oldest message instead of a new one:%v", i.backlog.name, i))
	}
}

// G6: drop-oldest drops no message while an older one waits for its first delivery.
func (c checker) oldestAreDropped(b *backlog) {
	if b.overflow() != model.OverflowDropOldest {
		return
	}
	// A message that is too large is dropped although it is the newest.
	mayDropTooLarge := slices.ContainsFunc(c.messages, func(m *message) bool { return m.flow == b.flow && b.mayBeTooLarge(m) })
	for _, link := range c.linksOf[b] {
		var dropped uint64 // a lower bound on the sequence number of a message that is known to have overflowed
		for _, d := range c.deliveriesOn[link.number] {
			for _, r := range d.gapRanges() {
				if r.cause == "max-messages" || (r.cause == "max-bytes" && !mayDropTooLarge) {
					dropped = max(dropped, r.from)
				}
			}
			if d.firstAcquirer && d.sequence < dropped && !c.allows(c.survivorException(d)) {
				c.violation(fmt.Sprintf("G6: %s has dropped a newer message, at %d or later, and kept this one", b.name, dropped), d.message)
				return
			}
		}
	}
}

// G6: drop-newest takes messages again once the backlog has fallen to the low mark.
func (c checker) dropNewestEnds(i interval) {
	b, before, after := i.backlog, i.before, i.after
	hasStayedClosed := before.Overflowing != nil && after.Overflowing != nil && before.Overflowing.Since.Equal(after.Overflowing.Since)
	if b.overflow() != model.OverflowDropNewest || !hasStayedClosed || after.asked-before.at < probeBeat {
		return
	}
	lowest, _ := c.maxMessagesWithin(b, i.period())
	isAboveLowMark := (lowest > 0 && before.Messages > lowMark(lowest)) || (b.limits.MaxBytes > 0 && before.Bytes > lowMark(b.limits.MaxBytes))
	if !isAboveLowMark && !c.allows(c.shortageException(i.period())) && !c.allows(c.slowLeaderException(i.period())) {
		c.violation(fmt.Sprintf("G6: %s goes on dropping new messages below its low mark:%v", b.name, i))
	}
}

// mayBeFull reports whether a backlog with the overflow reject can have had a reason to refuse messages within a period.
func (f *facts) mayBeFull(b *backlog, within period) bool {
	if b.overflow() != model.OverflowReject || !b.hasSizeLimit() {
		return false
	}
	// A router learns a little later that a backlog takes messages again.
	within.began -= transitTime
	i, isKnown := f.intervalAround(b, within)
	if !isKnown || f.mayHoldUp(within) {
		return true // nothing is known about the backlog, or about what the router knew
	}
	before, after := i.before, i.after
	// A transaction needs room for all of its messages, and reserves it while it is prepared.
	added := after.Enqueued - before.Enqueued + f.countStoring(b, within, func(m *message) bool { return m.txn != nil })
	if b.limits.MaxMessages > 0 {
		lowest, _ := f.maxMessagesWithin(b, period{before.asked, after.at})
		return before.Messages+added > lowMark(lowest)
	}
	return before.Bytes+(added+1)*largestFitting(b) > lowMark(b.limits.MaxBytes)
}

// G6: max-age drops a message only when the oldest one has reached that age.
func (c checker) onlyOldMessagesExpire(i interval) {
	b, within := i.backlog, i.period()
	highestAge := i.before.oldestAge() + within.ended - within.began
	isEarly := i.dropped("max-age") > 0 && highestAge < b.limits.MaxAge()-clockTolerance
	if isEarly && !c.allows(c.earlyExpiryException(within, b.limits.MaxAge()-highestAge)) {
		c.violation(fmt.Sprintf("G6: %s has dropped messages before its max-age of %v:%v", b.name, b.limits.MaxAge(), i))
	}
}

// G6: no message stays in a backlog for longer than max-age.
func (c checker) oldestIsWithinMaxAge(s status) {
	maxAge := s.backlog.limits.MaxAge()
	if maxAge > 0 && s.oldestAge() > maxAge+c.expiryTime() && !c.allows(c.overAgeException(s)) {
		c.violation(fmt.Sprintf("G6: %s has a message beyond its max-age of %v:\n    %v", s.backlog.name, maxAge, s))
	}
}

// expiryTime returns how long a leader may take to drop a message at its max-age, without faults.
func (h *history) expiryTime() time.Duration { return expiryLag + h.propagationTime() }

// G6: no message is delivered after max-age. The cluster's time may stand still during an outage, so only calm time counts.
func (c checker) deliveryIsWithinMaxAge(d *delivery) {
	if d.backlog == nil || d.backlog.limits.MaxAgeMS == 0 || d.isCopy {
		return // a copy's age begins with its redelivery
	}
	age := c.calmTime(period{c.storing(d.message).ended, d.at})
	if age > d.backlog.limits.MaxAge()+c.expiryTime() && !c.allows(c.repeatException(d.backlog, d, d)) {
		c.violation(fmt.Sprintf("G6: %s has delivered a message after its max-age", d.backlog.name), d.message)
	}
}

// G6: the gaps of a backlog count no more than it has dropped.
func (c checker) gapsStayWithinTheCounters(b *backlog) {
	statuses := c.statusesOf[b]
	last := statuses[len(statuses)-1]
	limit := last.Dropped - last.Causes["rejected"]
	for _, d := range c.deliveriesAt[b] {
		if d.gap != nil && d.at < last.asked && d.gap.total > limit && !c.allows(c.overcountException(b)) {
			c.violation(fmt.Sprintf("G6: the gaps of %s report %d drops, which is more than these:\n    %v", b.name, d.gap.total, last))
			return
		}
	}
}

// G6, G9: without faults, a non-durable subscriber gets each message that is accepted while it is attached, or a gap for it.
func (c checker) directMessagesAddUp(link *consumerLink) {
	if link.ready == never {
		return
	}
	margin := c.propagationTime()
	calm := period{link.ready + margin, min(link.ended, c.calmUntil(link.began-margin)) - margin}
	received := map[*message]bool{}
	var reported uint64
	for _, d := range c.deliveriesOn[link.number] {
		received[d.message] = true
		if d.gap != nil {
			reported += d.gap.messages
		}
	}
	var missed []*message
	for _, m := range c.messages {
		// A message from the site has no known time at the hub.
		isOwed := link.asked.takes(m) && m.node != Site && c.isStored(m)
		if isOwed && !received[m] && calm.contains(m.sent.began) && calm.contains(c.storing(m).ended+m.delay) {
			missed = append(missed, m)
		}
	}
	if uint64(len(missed)) > reported {
		c.violation(fmt.Sprintf("G6: a non-durable subscriber has missed %d messages, but its gaps report %d: %v", len(missed), reported, link),
			missed[0])
	}
}
