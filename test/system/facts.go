package system

import (
	"cmp"
	"slices"
)

// facts is what follows from a finished history, indexed for the checker.
type facts struct {
	*history
	plan *plan

	deliveriesOf  map[*message][]*delivery
	deliveriesAt  map[*backlog][]*delivery
	changesOf     map[*backlog][]*change
	arrivals      map[int]period        // by link, from its first delivery to its last
	seenCommitted map[*transaction]bool // one of its messages was delivered
}

func newFacts(p *plan, h *history) *facts {
	f := &facts{
		history: h, plan: p, deliveriesOf: map[*message][]*delivery{}, deliveriesAt: map[*backlog][]*delivery{},
		changesOf: map[*backlog][]*change{}, arrivals: map[int]period{}, seenCommitted: map[*transaction]bool{},
	}
	for _, d := range h.deliveries {
		f.deliveriesOf[d.message] = append(f.deliveriesOf[d.message], d)
		f.deliveriesAt[d.backlog] = append(f.deliveriesAt[d.backlog], d)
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
func (m *message) mayBeStoredLate() bool { return m.wasResent || (m.node == Site && m.delay > 0) }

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
func (f *facts) disturbances(within period) (all []*fault) {
	for _, fault := range f.faults {
		if fault.extended(settleTime).overlaps(within) {
			all = append(all, fault)
		}
	}
	return all
}

// mayHoldUp reports whether a fault can have kept a delivery or an outcome on its way within a period.
func (f *facts) mayHoldUp(within period) bool {
	return slices.ContainsFunc(f.faults, func(fault *fault) bool {
		holds := slices.Contains([]FaultKind{Freeze, Partition, OneWayPartition, Latency}, fault.kind)
		return holds && fault.node != Site && fault.extended(transitTime).overlaps(within)
	})
}

// mayTakeBack reports whether a fault can have taken a delivery back within a period, without ending the client's link.
func (f *facts) mayTakeBack(d *delivery, within period) bool {
	// An edge attaches again when it changes its uplink.
	return f.mayHoldUp(within) || (d.node == Edge && len(f.disturbances(within)) > 0)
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
