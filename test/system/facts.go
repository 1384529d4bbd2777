package system

import (
	"cmp"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
)

// facts is what follows from a finished history, indexed for the checker.
type facts struct {
	*history
	plan *plan

	deliveriesOf  map[*message][]*delivery
	deliveriesAt  map[*backlog][]*delivery
	changesOf     map[*backlog][]*change
	statusesOf    map[*backlog][]status // in the order of their answers
	linksOf       map[*backlog][]*consumerLink
	deliveriesOn  map[int][]*delivery   // by link
	arrivals      map[int]period        // by link, from its first delivery to its last
	seenCommitted map[*transaction]bool // one of its messages was delivered
}

func newFacts(p *plan, h *history) *facts {
	f := &facts{
		history: h, plan: p, deliveriesOf: map[*message][]*delivery{}, deliveriesAt: map[*backlog][]*delivery{},
		changesOf: map[*backlog][]*change{}, arrivals: map[int]period{}, seenCommitted: map[*transaction]bool{},
		statusesOf: map[*backlog][]status{}, linksOf: map[*backlog][]*consumerLink{}, deliveriesOn: map[int][]*delivery{},
	}
	for _, s := range h.statuses {
		f.statusesOf[s.backlog] = append(f.statusesOf[s.backlog], s)
	}
	for _, l := range h.consumerLinks {
		f.linksOf[l.backlog] = append(f.linksOf[l.backlog], l)
	}
	for _, d := range h.deliveries {
		f.deliveriesOf[d.message] = append(f.deliveriesOf[d.message], d)
		f.deliveriesAt[d.backlog] = append(f.deliveriesAt[d.backlog], d)
		f.deliveriesOn[d.link] = append(f.deliveriesOn[d.link], d)
		f.arrivals[d.link] = period{cmp.Or(f.arrivals[d.link].began, d.at), d.at}
		if d.message.txn != nil {
			f.seenCommitted[d.message.txn] = true
		}
	}
	for _, b := range p.backlogs {
		if b.holdsDeadLetters() { // the policy declares it
			f.changesOf[b] = []*change{{kind: create, backlog: b, definition: b.first, period: period{-1, -1}}}
		}
	}
	for _, c := range h.changes {
		f.changesOf[c.backlog] = append(f.changesOf[c.backlog], c)
	}
	return f
}

// hasCommitted reports whether all of a transaction must have taken effect. If any part has, then so must the rest.
func (f *facts) hasCommitted(t *transaction) bool { return t.outcome == accepted || f.seenCommitted[t] }

// isStored reports whether every backlog that takes a message must have it.
func (f *facts) isStored(m *message) bool {
	if m.txn != nil {
		return f.hasCommitted(m.txn)
	}
	return m.outcome == accepted || f.firstStoredDelivery(m) != nil
}

// isRefused reports whether no backlog may have a message. The refusal of a resend says nothing about the first copy.
func (m *message) isRefused() bool {
	if m.txn != nil {
		return m.txn.outcome == rejected
	}
	return !m.wasResent && (m.outcome == rejected || m.outcome == released)
}

// mayBeStoredLate reports whether later messages of a link may pass this one. A resend is on another link, and a site
// forwards a delayed message when it is due.
func (m *message) mayBeStoredLate() bool {
	return m.wasResent || m.wasRepeated() || (m.node == Site && m.delay > 0)
}

func (f *facts) firstStoredDelivery(m *message) *delivery {
	if i := slices.IndexFunc(f.deliveriesOf[m], func(d *delivery) bool { return d.backlog != nil }); i >= 0 {
		return f.deliveriesOf[m][i]
	}
	return nil
}

// storing returns when the hub can have stored a message.
func (f *facts) storing(m *message) period {
	p := m.sent
	switch {
	case m.txn != nil:
		p.ended = m.txn.committed.ended
	case m.node == Site, m.wasResent && m.outcome != accepted:
		p.ended = never
	}
	if d := f.firstStoredDelivery(m); d != nil {
		p.ended = min(p.ended, d.at)
	}
	// The repetition is stored if the backlogs that took the first copy no longer take it, and another one now does.
	p.ended = max(p.ended, m.repeated.ended)
	return p
}

// mayHaveTakenEffect is false for a change that was refused at its only attempt.
func (c *change) mayHaveTakenEffect() bool { return c.err == nil || c.wasRepeated }

// changed reports whether a backlog may have had a change of some kind within a period.
func (f *facts) changed(b *backlog, kind changeKind, within period) bool {
	return slices.ContainsFunc(f.changesOf[b], func(c *change) bool { return c.kind == kind && c.mayHaveTakenEffect() && c.overlaps(within) })
}

var always = period{0, never}

// definitions returns those that a backlog may have had within a period. Before its creation it has the zero definition.
func (f *facts) definitions(b *backlog, within period) []definition {
	possible := []definition{{}}
	changes := f.changesOf[b]
	for i, c := range changes {
		if c.began > within.ended {
			break
		}
		switch {
		case c.kind == deletion && changes[i+1].isTooLate():
			possible = append(possible, definition{})
		case (c.kind == create || c.kind == edit) && c.mayHaveTakenEffect():
			if isInForce := c.err == nil && c.ended < within.began; isInForce {
				possible = nil
			}
			possible = append(possible, c.definition)
		}
	}
	return possible
}

// isTooLate reports whether a change is an undelete that has found nothing. The operator then creates the backlog again.
func (c *change) isTooLate() bool { return c.kind == restore && c.err != nil }

// mustTake reports whether a backlog took a stored message, however its changes and the publish were ordered.
func (f *facts) mustTake(b *backlog, m *message) bool {
	return b.flow == m.flow && !slices.ContainsFunc(f.definitions(b, f.storing(m)), func(d definition) bool { return !d.takes(m) })
}

// mayBeUnroutable reports whether a message went to an exchange at which no backlog was sure to take it.
func (f *facts) mayBeUnroutable(m *message) bool {
	return m.flow.isExchange && !slices.ContainsFunc(f.plan.backlogs, func(b *backlog) bool { return f.mustTake(b, m) })
}

// mayLackBacklog reports whether a message went to a plain topic that was not sure to have a backlog or a history, whatever the
// selectors.
func (f *facts) mayLackBacklog(m *message) bool {
	alwaysCovers := func(b *backlog) bool {
		return b.flow == m.flow && !slices.ContainsFunc(f.definitions(b, f.storing(m)), func(d definition) bool { return !d.covers(m.address) })
	}
	hasHistory := f.plan.uses(seeks)
	return !m.flow.isExchange && !hasHistory && !slices.ContainsFunc(f.plan.backlogs, alwaysCovers)
}

// mayTake reports whether a backlog can have taken a message.
func (f *facts) mayTake(b *backlog, m *message) bool {
	within := f.storing(m)
	if m.wasResent {
		within.ended = never // a fault can hold one copy back until after the outcome of another
	}
	if f.changed(b, seek, period{within.began, never}) {
		within.ended = never // a seek applies the present definition to earlier messages
	}
	return slices.ContainsFunc(f.definitions(b, within), func(d definition) bool { return d.takes(m) })
}

// absences returns the periods that begin with a change of one kind, and end with the next change of another.
func absences(changes []*change, from, to changeKind) (all []period) {
	isAbsent := false
	for _, c := range changes {
		switch {
		case c.kind == from && !isAbsent:
			all = append(all, period{c.began, never})
			isAbsent = true
		case c.kind == to && isAbsent && c.mayHaveTakenEffect():
			all[len(all)-1].ended = c.ended
			isAbsent = false
		}
	}
	return all
}

// mayBeMissing reports whether a backlog may have been deleted, or not yet created, at some time within a period.
func (f *facts) mayBeMissing(b *backlog, within period) bool {
	isUncreated := slices.ContainsFunc(f.definitions(b, within), func(d definition) bool { return d.addresses == nil })
	return isUncreated || slices.ContainsFunc(absences(f.changesOf[b], deletion, restore), within.overlaps)
}

// permissionChanges returns the revocations and grants of a user's permission to receive from a flow.
func (f *facts) permissionChanges(user string, from *flow) []*change {
	return slices.DeleteFunc(slices.Clone(f.changesOf[nil]), func(c *change) bool { return c.user != user || c.flow != from })
}

// disturbances returns the faults and the changes of members that can have had an effect within a period.
func (h *history) disturbances(within period) (all []*fault) {
	for _, fault := range h.faults {
		if fault.extended(settleTime).overlaps(within) {
			all = append(all, fault)
		}
	}
	return all
}

func (h *history) isDisturbed(within period) bool { return len(h.disturbances(within)) > 0 }

// mayHaveElected reports whether a group may have got a new leader within a period.
func (h *history) mayHaveElected(within period) bool {
	return !slices.ContainsFunc(h.stableLeaders, func(p period) bool { return p.contains(within.began) && p.contains(within.ended) })
}

// calmUntil returns when the first disturbance from a moment on begins. That is the moment itself if it is disturbed.
func (h *history) calmUntil(from moment) moment {
	if all := h.disturbances(period{from, never}); len(all) > 0 {
		return max(from, all[0].began) // the faults are in the order of their beginnings
	}
	return never
}

// calmTime returns how much of a period was not disturbed.
func (h *history) calmTime(within period) (calm time.Duration) {
	from := within.began
	for _, fault := range h.disturbances(within) {
		calm += max(fault.began-from, 0)
		from = max(from, fault.extended(settleTime).ended)
	}
	return calm + max(within.ended-from, 0)
}

// propagationTime returns how long a direct message, or the news of a subscriber, may take to reach any node without faults.
func (h *history) propagationTime() time.Duration {
	if h.hasVirtualTime {
		return 50 * time.Millisecond
	}
	return transitTime
}

// mayHoldUp reports whether a fault can have kept a delivery or an outcome on its way within a period.
func (f *facts) mayHoldUp(within period) bool {
	return slices.ContainsFunc(f.faults, func(fault *fault) bool {
		holds := slices.Contains([]FaultKind{Freeze, Partition, OneWayPartition, BrokenLink, Latency, SlowLink}, fault.kind)
		return holds && fault.node != Site && fault.extended(transitTime).overlaps(within)
	})
}

// mayTakeBack reports whether a fault can have taken a delivery back within a period, without ending the client's link.
func (f *facts) mayTakeBack(d *delivery, within period) bool {
	// An edge attaches again when it changes its uplink.
	return f.mayHoldUp(within) || (d.node == Edge && f.isDisturbed(within))
}

// source returns the backlog for which a delivery counts. A dead letter counts for the one that it came from.
func (f *facts) source(d *delivery) *backlog {
	if d.deadLetter != nil {
		return f.plan.backlog(d.deadLetter.subscription)
	}
	return d.backlog
}

// settlement returns the outcome of a delivery that may have reached the node.
func (f *facts) settlement(d *delivery) outcome {
	if d.txn != nil && !f.hasCommitted(d.txn) {
		return failed
	}
	return d.outcome
}

// wasSettled reports whether a message has got one of some outcomes from the consumers of a backlog or of its dead letters.
func (f *facts) wasSettled(b *backlog, m *message, before moment, outcomes ...outcome) bool {
	return slices.ContainsFunc(f.deliveriesOf[m], func(d *delivery) bool {
		return f.source(d) == b && d.at < before && slices.Contains(outcomes, f.settlement(d))
	})
}

// canDrop reports whether a backlog can have dropped a message for a cause; see reference/amqp.md.
func (f *facts) canDrop(b *backlog, cause string, within period) bool {
	l := b.limits
	// A deleted subscription rejects no publisher.
	overflowDrops := b.overflow() != model.OverflowReject || f.changed(b, deletion, within)
	switch cause {
	case "max-messages":
		return l.MaxMessages > 0 && overflowDrops
	case "max-bytes":
		return l.MaxBytes > 0 && overflowDrops
	case "max-age":
		return l.MaxAgeMS > 0
	case "max-deliveries":
		return l.MaxDeliveries > 0
	case "suspended":
		return l.Overflow == model.OverflowSuspend
	case "expired":
		return b.mayExpire()
	case "disk":
		return overflowDrops && f.quorumMayLackSpace(within)
	case "limit-in-flight":
		return slices.ContainsFunc([]string{"max-messages", "max-bytes", "max-age", "expired", "disk"}, func(limit string) bool {
			return f.canDrop(b, limit, within)
		})
	case "operator":
		return f.changed(b, purge, within)
	case "seek":
		return f.changed(b, seek, within)
	case "partitioned":
		return f.isDisturbed(within)
	case "upstream":
		return b.flow.isForwarded && (b.flow.hasTTL || slices.ContainsFunc(f.messages, f.mayBeRefusedForGood))
	}
	return false
}
