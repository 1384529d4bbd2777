package system

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
)

// The rules of deploy/docs/concepts/delivery.md and the guides: which message a consumer gets next.

// transitTime is how long a delivery may take from the leader to its consumer, while no fault holds it up.
const transitTime = time.Second

// place is a stored message on one link.
type place struct {
	link     int
	sequence uint64
}

func (d *delivery) place() place { return place{d.link, d.sequence} }

// isFresh reports whether a delivery is the first of its message, and no delay or time to live has affected its turn.
func (d *delivery) isFresh() bool {
	return d.firstAcquirer && !d.isCopy && d.message.delay == 0 && d.message.ttl == 0
}

// G4: a message that a consumer has accepted does not come again on its link.
func (c checker) acceptedMessagesStayGone(b *backlog) {
	previous := map[place]*delivery{}
	for _, d := range c.deliveriesAt[b] {
		first := previous[d.place()]
		wasAccepted := first != nil && first.outcome == accepted && first.txn == nil
		if wasAccepted && !c.allows(c.retryException(first, d)) {
			c.violation(fmt.Sprintf("G4: %s has repeated a message that was accepted", b.name), d.message)
		}
		previous[d.place()] = d
	}
}

// G4: once the node has confirmed that a message was accepted or rejected, no link gets that message again.
func (c checker) confirmedOutcomesAreFinal(b *backlog) {
	confirmed := map[uint64]*delivery{} // by sequence number
	requests := 0
	for _, d := range c.deliveriesAt[b] {
		first := confirmed[d.sequence]
		if first != nil && d.at > first.confirmed && !c.allows(c.turnException(d, period{d.at, d.at})) {
			c.violation(fmt.Sprintf("G4: %s has repeated a message whose outcome was confirmed", b.name), d.message)
		}
		if d.confirmed > 0 {
			confirmed[d.sequence] = d
		}
		if d.wantsConfirmation && d.outcome == accepted && !c.isDisturbed(period{d.at, d.settled}) {
			requests++
		}
	}
	// A single outcome may have come after its delivery was dropped or taken back, but not all of many.
	const many = 20
	if requests >= many && len(confirmed) == 0 {
		c.violation(fmt.Sprintf("G4: %s has confirmed none of %d outcomes", b.name, requests))
	}
}

// maxAckDelay is how long an acknowledgement that nobody waits for may be put off.
const maxAckDelay = 25 * time.Millisecond

// G4: an acknowledgement that nobody waits for is committed soon. From then on, no link gets the message again, whatever fails.
func (c checker) acknowledgementsAreCommitted(b *backlog) {
	committed := map[uint64]*delivery{} // by sequence number
	committing := func(d *delivery) period { return period{d.at, d.settled}.extended(maxAckDelay + c.propagationTime()) }
	for _, d := range c.deliveriesAt[b] {
		first := committed[d.sequence]
		// No fault was under way at the commit, so a later one cannot have held up a delivery from before it.
		if first != nil && d.at > committing(first).ended && !c.allows(c.repeatException(b, first, d)) {
			c.violation(fmt.Sprintf("G4: %s has repeated a message that was accepted well before", b.name), d.message)
		}
		if d.outcome != accepted || d.txn != nil {
			continue
		}
		// Only a later delivery shows that the link was still attached.
		within := committing(d)
		staysAttached := c.arrivals[d.link].ended > within.ended
		if staysAttached && !c.isDisturbed(within) && !c.mayHaveElected(within) && !c.mayHaveTimedOut(d, within) {
			committed[d.sequence] = d
		}
	}
}

// G3: only one consumer at a time has unsettled messages of a group.
func (c checker) groupsHaveOneHolder(b *backlog) {
	unsettled := map[string][]*delivery{} // by group
	for _, d := range c.deliveriesAt[b] {
		group, isOrdered := groupOf(b, d.message)
		if !isOrdered {
			continue
		}
		// Only a later delivery shows that a link was still attached.
		held := slices.DeleteFunc(unsettled[group], func(other *delivery) bool {
			return other.settled <= d.at || c.arrivals[other.link].ended <= d.at
		})
		for _, other := range held {
			if other.link != d.link && !c.allows(cmp.Or(c.retryException(other, d), c.windowException([]*delivery{other}, d))) {
				c.violation(fmt.Sprintf("G3: %s has given one group to two consumers", b.name), other.message, d.message)
				return
			}
		}
		unsettled[group] = append(held, d)
	}
}

// G3: with a max-in-flight of 1, no later message of its group passes one that has failed.
func (c checker) retriesGoFirst(b *backlog) {
	if b.limits.MaxInFlight != 1 {
		return
	}
	type linkGroup struct {
		link  int
		group string
	}
	previous := map[place]*delivery{}
	latest := map[linkGroup]*delivery{}
	for _, d := range c.deliveriesAt[b] {
		group, isOrdered := groupOf(b, d.message)
		key := linkGroup{d.link, group}
		attempt, other := previous[d.place()], latest[key]
		wasPassed := attempt != nil && attempt.outcome == failed && other.sequence > d.sequence
		if isOrdered && wasPassed && !c.allows(c.overtakingException(b, d, other)) {
			c.violation(fmt.Sprintf("G3: %s has retried the first of these messages after the second", b.name), d.message, other.message)
		}
		previous[d.place()] = d
		latest[key] = d
	}
}

// With priority-delivery, a message that waits goes before those of a lower priority.
func (c checker) higherPrioritiesGoFirst(b *backlog) {
	if b.limits.PriorityDelivery != model.On {
		return
	}
	earlier := map[int][]*delivery{} // by link
	for _, d := range c.deliveriesAt[b] {
		if !d.isFresh() || d.message.group != "" {
			continue
		}
		waiting := c.storing(d.message).ended + transitTime
		for _, other := range earlier[d.link] {
			hasOvertaken := other.message.priority < d.message.priority && other.at > waiting
			if hasOvertaken && !c.allows(c.turnException(d, period{other.at, d.at})) {
				c.violation(fmt.Sprintf("%s has delivered a lower priority first", b.name), other.message, d.message)
				return
			}
		}
		earlier[d.link] = append(earlier[d.link], d)
	}
}

// With last-value, at most two values of a key wait: the newest, and one that is spared for a slow consumer.
func (c checker) olderValuesAreSuperseded(b *backlog) {
	if b.limits.LastValue != model.On {
		return
	}
	type key struct {
		link         int
		address, key string
	}
	waited := map[key][]*delivery{} // the values that were stored before their link's first delivery
	for _, d := range c.deliveriesAt[b] {
		hasWaited := c.storing(d.message).ended+transitTime < c.arrivals[d.link].began
		if !d.isFresh() || d.message.key == "" || !hasWaited {
			continue
		}
		k := key{d.link, d.message.address, d.message.key}
		waited[k] = append(waited[k], d)
		if oldest := waited[k][0]; len(waited[k]) > 2 && !c.allows(c.turnException(d, period{oldest.at, oldest.at})) {
			c.violation(fmt.Sprintf("%s has delivered a value that was superseded", b.name), oldest.message, d.message)
			return
		}
	}
}

// A seek to a time in the past delivers what has been stored since.
func (c checker) seeksReplay(b *backlog) {
	for _, ch := range c.changesOf[b] {
		if ch.rewind == 0 || ch.err != nil {
			continue
		}
		isReplay := func(d *delivery) bool { return c.source(d) == b && d.at >= ch.began }
		for _, m := range c.owed(b) {
			isInRange := m.sent.began > ch.ended-ch.rewind+transitTime && c.storing(m).ended < ch.began
			if isInRange && !slices.ContainsFunc(c.deliveriesOf[m], isReplay) && !c.allows(c.replayException(ch, m)) {
				c.violation(fmt.Sprintf("%s has not replayed a message after this change: %v", b.name, ch), m)
				break
			}
		}
	}
}

// Rejected messages move to the dead-letter queue. An unconfirmed rejection may not have reached the leader, but one of many has.
func (c checker) rejectedMessagesMove(b *backlog) {
	if !b.flow.deadLetters {
		return
	}
	const many = 10
	unmoved := 0
	for _, d := range c.deliveriesAt[b] {
		hasMoved := slices.ContainsFunc(c.deliveriesOf[d.message], func(other *delivery) bool {
			return other.deadLetter != nil && c.source(other) == b
		})
		switch {
		case d.outcome != rejected:
		case hasMoved:
			unmoved = 0
		case c.allows(c.moveException(d)):
		case d.confirmed > 0:
			c.violation(fmt.Sprintf("%s has no dead letter for a confirmed rejection", b.name), d.message)
		default:
			if unmoved++; unmoved == many {
				c.violation(fmt.Sprintf("%s has no dead letter after %d rejections", b.name, many), d.message)
			}
		}
	}
}
