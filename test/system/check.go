package system

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// checker compares a history with the guarantees of deploy/docs/concepts/guarantees.md. Each method states one rule. A rule
// lets a case pass only through allows, with an exception from exceptions.go.
type checker struct {
	*facts
	report *Report
}

func check(seed uint64, p *plan, h *history) *Report {
	c := checker{newFacts(p, h), newReport(seed, p, h)}
	// After a run that was given up, many messages are missing only because they still wait.
	isComplete := len(h.problems) == 0
	for _, b := range p.backlogs {
		c.retentionHolds(b) // first, because a wrong drop also explains a lost message
		if isComplete && !b.holdsDeadLetters() {
			c.acceptedMessagesAreHandled(b)
			c.dropsAreReported(b)
			c.gapsCoverTheCounters(b)
			c.gapsStayWithinTheCounters(b)
			c.seeksReplay(b)
			c.rejectedMessagesMove(b)
		}
		c.ownersNeedThePermission(b)
		c.messagesAreStoredOnce(b)
		c.orderHolds(b)
		c.redeliveriesAreMarked(b)
		c.gapsAreTrue(b)
		c.windowHolds(b)
		c.keptMessagesStay(b)
		c.failuresAreBounded(b)
		c.acceptedMessagesStayGone(b)
		c.confirmedOutcomesAreFinal(b)
		c.acknowledgementsAreCommitted(b)
		c.groupsHaveOneHolder(b)
		c.retriesGoFirst(b)
		c.higherPrioritiesGoFirst(b)
		c.olderValuesAreSuperseded(b)
	}
	for _, d := range h.deliveries {
		c.deliveryIsDue(d)
		c.deliveryIsWithinMaxAge(d)
		c.permissionFollowsTheMessage(d)
	}
	for _, m := range h.messages {
		c.outageRejectsNothing(m)
	}
	for _, f := range h.floods {
		c.temporaryQueuesKeepMessages(f)
	}
	for _, s := range h.strays {
		c.onlyTopicsDiscard(s)
	}
	for _, a := range h.audits {
		c.statusIsTrue(a)
	}
	for _, probe := range h.probes {
		c.probeFollowsTheModel(probe)
	}
	for _, link := range c.linksOf[nil] {
		c.directMessagesAddUp(link)
	}
	for _, link := range h.telemetry {
		c.telemetryAddsUp(link)
	}
	for _, end := range h.linkEnds {
		c.linksLast(end)
	}
	for _, change := range h.changes {
		c.changeSucceeds(change)
	}
	if h.usedTimeForDeadLetters {
		c.allows(awaitsDeadLetterQueue) // Only count the exception. actor.conduct has already enforced the time limit.
	}
	c.transactedWorkIsDoneOnce()
	c.directMessagesArriveOnce()
	c.directGapsAddUp()
	c.metricsCountTheDrops()
	c.exclusiveQueuesAreNotInherited()
	c.onlyEmptyQueuesExpire()
	c.linksAbandonNoBacklog()
	c.workersOutlastTheFirstBinding()
	c.requestsAreAnswered(isComplete)
	c.telemetryArrivesInOrder(isComplete)
	return c.report
}

// violation reports a broken rule, with the histories of the messages concerned.
func (c checker) violation(text string, messages ...*message) {
	for _, m := range messages {
		text += "\n    " + m.String()
		for _, d := range c.deliveriesOf[m] {
			text += "\n      " + d.String()
		}
	}
	c.report.Violations = append(c.report.Violations, text)
}

// allows reports whether an exception applies, and counts that.
func (c checker) allows(e exception) bool {
	if e != none {
		c.report.Exceptions[string(e)]++
	}
	return e != none
}

// owed returns the messages that a backlog must have stored (G1, G2). That includes all of a transaction if any part of it
// has taken effect.
func (c checker) owed(b *backlog) []*message {
	return slices.DeleteFunc(slices.Clone(c.messages), func(m *message) bool { return !c.isStored(m) || !c.mustTake(b, m) })
}

// G1, G2, G17: in the end a consumer has accepted every message, its dead letter, or its redelivered copy.
func (c checker) acceptedMessagesAreHandled(b *backlog) {
	for _, m := range c.owed(b) {
		if !c.wasSettled(b, m, never, accepted) && !c.allows(c.lossException(b, m)) {
			c.violation(fmt.Sprintf("G1: %s has lost an accepted message, or has not kept it after a drop", b.name), m)
		}
	}
}

// G6: the gaps count at least the messages that consumers have neither accepted nor rejected.
func (c checker) dropsAreReported(b *backlog) {
	var missed []*message
	supersessions := c.supersessions(b)
	for _, m := range c.owed(b) {
		isMissed := m.sent.began < c.drained && !c.wasSettled(b, m, c.reported, accepted, rejected)
		switch {
		case !isMissed:
		case c.allows(c.silenceException(b, m)):
			// This comes first, because a message that was never stored is not among the supersessions that the backlog has counted.
		case supersessions > 0 && c.mayBeSuperseded(b, m) && c.allows(superseded):
			supersessions--
		default:
			missed = append(missed, m)
		}
	}
	// A new link may repeat a report, so the sum of the reports can exceed the running total.
	var sum, total uint64
	for _, d := range c.deliveriesAt[b] {
		if d.gap != nil && d.at < c.reported {
			sum += d.gap.messages
			total = max(total, d.gap.total)
		}
	}
	if reported := min(sum, total); reported < uint64(len(missed)) {
		last := missed[len(missed)-1]
		c.violation(fmt.Sprintf("G6: %s has missed %d messages, but its gaps report %d; the last:", b.name, len(missed), reported), last)
	}
}

// G6: the gaps count every drop that the admin API has counted, except those that a consumer has asked for.
func (c checker) gapsCoverTheCounters(b *backlog) {
	var total uint64
	for _, d := range c.deliveriesAt[b] {
		if d.gap != nil {
			total = max(total, d.gap.total)
		}
	}
	for _, s := range c.statusesOf[b] {
		isUnreported := s.at < c.drained && s.Dropped-s.Causes["rejected"] > total
		if isUnreported && !c.allows(c.counterException(b)) {
			c.violation(fmt.Sprintf("G6: the gaps of %s report only %d of these drops:\n    %v", b.name, total, s))
			return
		}
	}
}

// G17: a message that is kept stays, until it is redelivered.
func (c checker) keptMessagesStay(b *backlog) {
	var previous status
	for _, s := range c.statusesOf[b] {
		if s.asked < previous.at {
			continue // two overlapping requests may have been served in either order
		}
		hasShrunk := s.ID == previous.ID && s.Recoverable.Messages+s.Redelivered < previous.Recoverable.Messages+previous.Redelivered
		if hasShrunk && !c.allows(c.erasureException(b, period{previous.asked, s.at})) {
			c.violation(fmt.Sprintf("G17: %s has erased kept messages:\n    %v\n    %v", b.name, previous, s))
		}
		previous = s
	}
}

// G6: a gap names only causes that can apply, and a link reports each drop once.
func (c checker) gapsAreTrue(b *backlog) {
	sums, totals := map[int]uint64{}, map[int]uint64{} // by link
	for _, d := range c.deliveriesAt[b] {
		if d.gap == nil {
			continue
		}
		if !d.gap.isConsistent() {
			c.violation(fmt.Sprintf("G6: the causes or ranges of a gap of %s contradict its size", b.name), d.message)
		}
		for cause := range d.gap.causes {
			if !c.canDrop(b, cause, period{0, d.at}) {
				c.violation(fmt.Sprintf("G6: %s reports a drop for %s, which cannot apply", b.name, cause), d.message)
			}
		}
		// The total counts each drop once.
		sums[d.link] += d.gap.messages
		if sums[d.link] > max(d.gap.total, totals[d.link]) && !c.allows(c.repeatedGapException(d)) {
			c.violation(fmt.Sprintf("G6: %s has reported a drop twice on one link", b.name), d.message)
		}
		totals[d.link] = max(totals[d.link], d.gap.total)
	}
}

// isConsistent reports whether the causes and the ranges of a gap each account for its messages.
func (g *gap) isConsistent() bool {
	var byRange uint64
	for _, r := range g.ranges {
		byRange += r.messages
	}
	// Messages that bypassed the subscription have no sequence numbers.
	return g.causesAddUp() && byRange == g.messages-g.causes["partitioned"]
}

func (g *gap) causesAddUp() bool {
	var sum uint64
	for _, messages := range g.causes {
		sum += messages
	}
	return sum == g.messages
}

// G5, and deduplication: a message has one place in a backlog, and each of its drops makes at most one dead letter.
func (c checker) messagesAreStoredOnce(b *backlog) {
	type origin struct {
		message    *message
		deadLetter deadLetter
	}
	firsts := map[origin]*delivery{}
	for _, d := range c.deliveriesAt[b] {
		key := origin{message: d.message}
		if d.deadLetter != nil {
			key.deadLetter = deadLetter{subscription: d.deadLetter.subscription, sequence: d.deadLetter.sequence}
		}
		switch first := firsts[key]; {
		case d.isCopy:
		case first == nil:
			firsts[key] = d
		case first.sequence != d.sequence && !c.allows(c.secondCopyException(first, d)):
			c.violation(fmt.Sprintf("G5: %s has stored a message twice", b.name), d.message)
		}
	}
}

// G3: the messages of one link are stored in the order sent. Those of one group are first delivered in the order stored.
func (c checker) orderHolds(b *backlog) {
	seen := map[uint64]bool{} // sequence numbers
	var firsts []*delivery
	for _, d := range c.deliveriesAt[b] {
		if !seen[d.sequence] && !b.holdsDeadLetters() {
			seen[d.sequence] = true
			firsts = append(firsts, d)
		}
	}

	latest := map[string]*delivery{} // by group
	for _, d := range firsts {
		group, isOrdered := groupOf(b, d.message)
		switch later := latest[group]; {
		case !isOrdered:
		case later == nil || later.sequence < d.sequence:
			latest[group] = d
		case !c.allows(c.overtakingException(b, d, later)):
			c.violation(fmt.Sprintf("G3: %s has delivered the first of these messages after the second", b.name), d.message, later.message)
		}
	}

	slices.SortFunc(firsts, func(x, y *delivery) int { return cmp.Compare(x.sequence, y.sequence) })
	lastSent := map[int]*message{} // by link
	for _, d := range firsts {
		m := d.message
		// A result has no link of its own, and a copy is a new message.
		if m.resultOf != nil || d.isCopy || m.mayBeStoredLate() {
			continue
		}
		switch later := lastSent[m.link]; {
		case later == nil || later.id < m.id:
			lastSent[m.link] = m
		case !c.allows(c.lateStoreException(b, m)):
			c.violation(fmt.Sprintf("G3: %s has stored the first of these messages after the second", b.name), m, later)
		}
	}
}

// groupOf returns the group within which a message keeps its order; see concepts/delivery.md.
func groupOf(b *backlog, m *message) (group string, isOrdered bool) {
	if b.isExclusive() || b.limits.MaxActiveConsumers == 1 {
		return "", true
	}
	return m.group, m.group != ""
}

// G4: only one delivery of a message claims to be its first, and each that follows a failure has a higher count.
func (c checker) redeliveriesAreMarked(b *backlog) {
	earlier := map[uint64][]*delivery{} // by sequence number
	for _, d := range c.deliveriesAt[b] {
		// Deliveries on two links can arrive in either order, so the comparison is symmetric.
		for _, other := range earlier[d.sequence] {
			bothFirst := d.firstAcquirer && other.firstAcquirer
			sameCount := d.deliveryCount == other.deliveryCount && d.outcome != released && other.outcome != released
			hasFallen := d.link == other.link && d.deliveryCount < other.deliveryCount
			if (bothFirst || sameCount || hasFallen) && !c.allows(cmp.Or(c.repeatException(b, other, d), c.countException(other, d))) {
				c.violation(fmt.Sprintf("G4: %s has not marked a redelivery", b.name), d.message)
				break
			}
		}
		earlier[d.sequence] = append(earlier[d.sequence], d)
	}
}

// G6: a message does not come again after max-deliveries failures. Those on other links may never have reached the node.
func (c checker) failuresAreBounded(b *backlog) {
	failures := map[place][]*delivery{}
	for _, d := range c.deliveriesAt[b] {
		key := d.place()
		earlier := failures[key]
		isUsedUp := b.limits.MaxDeliveries > 0 && uint64(len(earlier)) >= b.limits.MaxDeliveries && earlier[len(earlier)-1].settled < d.at
		if isUsedUp && !c.allows(c.retryException(earlier[0], d)) {
			c.violation(fmt.Sprintf("G6: %s exceeds max-deliveries", b.name), d.message)
		}
		if d.outcome == failed {
			failures[key] = append(earlier, d)
		}
	}
}

// G6: a consumer has at most max-in-flight unacknowledged deliveries.
func (c checker) windowHolds(b *backlog) {
	if b.limits.MaxInFlight == 0 {
		return
	}
	unsettled := map[int][]*delivery{} // by link
	for _, d := range c.deliveriesAt[b] {
		window := slices.DeleteFunc(unsettled[d.link], func(other *delivery) bool { return other.outcome != unknown && other.settled <= d.at })
		unsettled[d.link] = append(window, d)
		if uint64(len(window)) >= b.limits.MaxInFlight && !c.allows(c.windowException(window, d)) {
			c.violation(fmt.Sprintf("G6: %s exceeds max-in-flight", b.name), d.message, window[0].message)
			return
		}
	}
}

// A consumer gets only messages that were not refused, that it has subscribed to, and that are neither delayed nor expired.
func (c checker) deliveryIsDue(d *delivery) {
	m, b := d.message, c.source(d)
	switch {
	case m.isRefused() && !c.allows(c.refusedDeliveryException(d)):
		c.violation("G1: a message was delivered although it was rejected or rolled back", m)
	case b != nil && !c.mayTake(b, m):
		c.violation(fmt.Sprintf("G2: %s has a message that it has not subscribed to", b.name), m)
	case b == nil && !d.asked.takes(m):
		c.violation("a non-durable subscriber has got a message that it has not subscribed to", m)
	case d.deadLetter != nil && !c.isDead(b, d):
		c.violation(fmt.Sprintf("G6: %s has made a dead letter without its reason", b.name), m)
	case d.deadLetter == nil && d.at < m.sent.began+m.delay-clockTolerance && !c.allows(c.earlyException(d, m.delay)):
		c.violation("a delayed message was delivered early", m)
	case b != nil && d.deadLetter == nil && m.ttl > 0 && d.at > c.storing(m).ended+m.ttl+transitTime && !c.allows(c.lateException(d)):
		c.violation("an expired message was delivered", m)
	}
}

// clockTolerance is the precision of the cluster's time.
const clockTolerance = 5 * time.Millisecond

// isDead reports whether the reason of a dead letter can be true.
func (c checker) isDead(b *backlog, d *delivery) bool {
	switch d.deadLetter.reason {
	case "rejected":
		return c.wasSettled(b, d.message, d.at, rejected)
	case "expired":
		return c.hasOutlived(d, d.message.ttl)
	case "max-age":
		return c.hasOutlived(d, time.Duration(b.limits.MaxAgeMS)*time.Millisecond)
	case "max-deliveries":
		return b.limits.MaxDeliveries > 0 && !c.hadAttemptsLeft(b, d)
	}
	return c.canDrop(b, d.deadLetter.reason, period{0, d.at})
}

// hasOutlived reports whether a lifetime can have passed when a dead letter arrives. A lifetime of 0 never does.
func (c checker) hasOutlived(d *delivery, lifetime time.Duration) bool {
	return lifetime > 0 && (d.at >= d.message.sent.began+lifetime-clockTolerance || c.allows(c.earlyException(d, lifetime)))
}

// hadAttemptsLeft reports whether a dead letter's message is known to have been delivered fewer than max-deliveries times.
func (c checker) hadAttemptsLeft(b *backlog, letter *delivery) bool {
	var last *delivery
	for _, d := range c.deliveriesOf[letter.message] {
		// A seek starts the count again.
		isAttempt := d.backlog == b && d.sequence == letter.deadLetter.sequence
		if isAttempt && (last == nil || d.deliveryCount >= last.deliveryCount) {
			last = d
		}
	}
	// A delivery on a link that has ended may not have arrived.
	sawAll := last != nil && b.consumers == 1 && c.arrivals[last.link].ended > letter.at
	return sawAll && uint64(last.deliveryCount)+1 < b.limits.MaxDeliveries && !c.allows(c.retryException(last, letter))
}

// G13: a user gains no message without having been allowed to receive from its address since it was published.
func (c checker) permissionFollowsTheMessage(d *delivery) {
	m := d.message
	changes := c.permissionChanges(d.user, m.flow)
	for i, revocation := range changes {
		isGrantedAgain := i+1 < len(changes) && changes[i+1].began <= d.at
		isForbidden := revocation.kind == revoke && revocation.err == nil && revocation.ended < m.sent.began && !isGrantedAgain
		if isForbidden && !c.allows(c.permissionException(revocation, d)) {
			c.violation(fmt.Sprintf("G13: %s has got a message that was published after this change: %v", d.user, revocation), m)
		}
	}
}

// G13: an owner changes its subscription only while it may receive from the address.
func (c checker) ownersNeedThePermission(b *backlog) {
	for _, ch := range c.changesOf[b] {
		if !ch.byOwner {
			continue
		}
		changes := c.permissionChanges(b.owner, b.flow)
		for i, revocation := range changes {
			isGrantedAgain := i+1 < len(changes) && changes[i+1].began <= ch.ended
			isForbidden := revocation.kind == revoke && revocation.err == nil && revocation.ended < ch.began && !isGrantedAgain
			// After a fault, the member that the owner has asked may not know of the revocation yet.
			if isForbidden && !c.isDisturbed(period{revocation.began, ch.ended}) {
				c.violation(fmt.Sprintf("G13: the owner has made the change %v after this one: %v", ch, revocation))
			}
		}
	}
}

// G16: an outage is back-pressure. A message is rejected only for a reason that the publisher can act on.
func (c checker) outageRejectsNothing(m *message) {
	hasCommitFailed := m.txn != nil && m.txn.outcome == rejected && m.txn.err != nil
	// A consumer's commit also fails if one of its deliveries has timed out or was dropped.
	if hasCommitFailed && m.resultOf == nil && !c.allows(c.rollbackException(m)) {
		c.violation("G16: a transaction was rolled back without a valid reason", m)
	}
	if m.txn != nil || (m.outcome != rejected && m.outcome != released) {
		return
	}
	if !c.allows(c.refusalException(m)) {
		c.violation("G16: a message was refused without a valid reason", m)
	}
}

// G16: an outage never ends only a link, and a client that has left takes nothing over.
func (c checker) linksLast(end linkEnd) {
	if c.allows(c.linkEndException(end)) {
		return
	}
	subject := "a link"
	if end.backlog != nil {
		subject = "the consumer of " + end.backlog.name
	}
	what := "ended"
	if conditionOf(end.err) == amqp.ErrCondStolen {
		what = "stolen"
	}
	c.violation(fmt.Sprintf("G16: %s at %s, attached %v, was %s: %v", subject, end.node, end.link, what, end.err))
}

func conditionOf(err error) amqp.Symbol {
	if e, ok := errors.AsType[*amqp.Error](err); ok && e != nil {
		return e.Condition
	}
	return ""
}

// G11: a valid request of an operator succeeds.
func (c checker) changeSucceeds(change *change) {
	isRefused := errors.As(change.err, new(*admin.Error)) && isAnswered(change.err)
	if isRefused && !c.allows(c.changeException(change)) {
		c.violation(fmt.Sprintf("G11: a valid change was refused: %v", change))
	}
}

// Transactions: a message is acknowledged by only one commit.
func (c checker) transactedWorkIsDoneOnce() {
	for _, result := range c.messages {
		done := result.resultOf
		if done == nil || !c.hasCommitted(result.txn) {
			continue
		}
		for _, d := range c.deliveriesOf[done.message] {
			if d == done || d.backlog != done.backlog || d.sequence != done.sequence || d.at < done.at {
				continue
			}
			if c.settlement(d) == accepted && !c.allows(c.repeatException(d.backlog, done, d)) {
				c.violation(fmt.Sprintf("G5: two transactions have acknowledged a message of %s", d.backlog.name), d.message)
			}
		}
	}
}

// G6: the link of a non-durable subscriber reports each drop once, and skips none.
func (c checker) directGapsAddUp() {
	sums := map[int]uint64{} // by link
	for _, d := range c.deliveriesAt[nil] {
		if d.gap == nil {
			continue
		}
		sums[d.link] += d.gap.messages
		if sums[d.link] != d.gap.total || !d.gap.causesAddUp() {
			c.violation("G6: the gaps of a non-durable subscriber, or their causes, do not add up to their total", d.message)
		}
	}
}

// G5: a non-durable subscriber gets one copy of each publish.
func (c checker) directMessagesArriveOnce() {
	type arrival struct {
		message *message
		link    int
	}
	seen := map[arrival]bool{}
	for _, d := range c.deliveriesAt[nil] {
		key := arrival{d.message, d.link}
		if seen[key] && !c.allows(c.directCopyException(d.message)) {
			c.violation("G5: a non-durable subscriber has got a message twice", d.message)
		}
		seen[key] = true
	}
}

// G5, G9: a request is served once unless it is marked, its reply reaches only its caller, and calls work after the faults.
func (c checker) requestsAreAnswered(isComplete bool) {
	answered := map[int]bool{} // the links with a successful call after the faults
	for _, call := range c.calls {
		if call.served > 1 || slices.ContainsFunc(call.replies, func(link int) bool { return link != call.link }) {
			c.violation(fmt.Sprintf("G5: a request was served twice, or its reply went astray: %+v", *call))
		}
		if call.sent > c.calmed && len(call.replies) > 0 {
			answered[call.link] = true
		}
	}
	if isComplete && c.plan.uses(requests) && len(answered) == 0 {
		c.violation("G9: no request was answered after the faults")
	}
}
