package system

import (
	"errors"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// exception names a case that the checker lets pass. The guarantees must allow it, or it must be a limitation that the
// manual lists and that loses nothing. Each has its source, in deploy/docs.
type exception string

const none exception = ""

// guides/drops.md, guides/last-value.md, guides/replay.md and guides/sites.md
const (
	expiredByTTL   exception = "a message that has reached its TTL is not kept"
	expiredByAge   exception = "a message that has reached max-age is not kept"
	diskWasShort   exception = "a quorum's short disk limits backlogs, and erases kept messages and deleted subscriptions"
	superseded     exception = "last-value supersedes an older message"
	replayed       exception = "a seek replays messages"
	cannotSeek     exception = "a seek fails if its position is not retained, or the backlog would exceed its limits"
	wasEdited      exception = "a seek applies the present address and selector"
	forwardedAgain exception = "a forwarded message that no subscription took can be repeated, out of order"
	refusedForGood exception = "a site drops a message that the hub refuses for good"
)

// concepts/guarantees.md, "Outages" and "Partitions"
const (
	askedForErrors exception = "a transaction, or a publisher that has asked for that, gets errors during an outage"
	noSubscriber   exception = "a partitioned router rejects a direct message without a subscriber"
	bypassed       exception = "a message that a partitioned router accepts can bypass a subscription, which gets a gap"
	unknownGap     exception = "the gap of a router that has not reported has no size"
)

// concepts/addresses.md, concepts/delivery.md, concepts/limits.md and concepts/subscriptions.md
const (
	subscriberIsAway exception = "a direct message is released if its subscribers have become unreachable"
	unroutable       exception = "a message to an exchange is released if nothing takes it"
	heldInTransit    exception = "a fault can hold a delivery up"
	wasDelayed       exception = "a delayed message holds back nothing"
	backlogIsFull    exception = "a full backlog with the overflow reject refuses messages"
	absentConsumer   exception = "after a failover, what an absent consumer may have does not count"
	takenBack        exception = "a delivery that was taken back or dropped leaves the window, and its outcome may not count"
	isMissing        exception = "the subscription is deleted, or not yet created"
)

// reference/corner-cases.md and guides/deduplicate.md
const (
	wrongClock    exception = "wrong clocks can make delayed or expiring messages early or late"
	leaderClock   exception = "a failover can make a delayed or expiring message a second early"
	raisedLocally exception = "a node that was frozen or cut off raises delivery-count on its own"
	repeatedGap   exception = "an edge can repeat a gap report after an ack-timeout"
	reachedDirect exception = "a rejected message may have reached non-durable subscribers"
	lostUnrouted  exception = "a fault can make the outcome of a message that nothing takes accepted, instead of released"
	notMoved      exception = "a fault can hold up the first binding of a queue, or detach its consumers"
	everyCopy     exception = "non-durable subscribers get every copy"
)

// concepts/guarantees.md, "Partitions", guides/dead-letters.md and guides/membership.md
const (
	noDeadLetters     exception = "the policy has no dead-letter address for a while"
	lostPermission    exception = "the user has lost the permission"
	grantedByOperator exception = "an operator may let a user read the dead letters of the operator's queue"
	permissionLag     exception = "a node that is cut off uses the permissions that it last knew"
	changeIsUnsafe    exception = "a change of members is refused while a fault makes it unsafe"
	alreadyDone       exception = "an earlier attempt of the request has succeeded"
)

// lossException returns why a message may be gone for good.
func (f *facts) lossException(b *backlog, m *message) exception {
	switch {
	case m.ttl > 0:
		return expiredByTTL
	case b.limits.MaxAgeMS > 0:
		return expiredByAge
	case f.mayBeSuperseded(b, m):
		return superseded
	case f.quorumMayLackSpace(period{m.sent.began, never}), f.siteMayLackSpace(m, period{m.sent.began, never}):
		return diskWasShort
	case f.mayHaveBypassed(b, m):
		return bypassed
	case m.node == Site && m.size >= minLargeBody && f.refusesLargeMessages(m.flow):
		return refusedForGood
	}
	return none
}

// refusesLargeMessages reports whether a flow has a backlog that rejects any message above its max-bytes.
func (f *facts) refusesLargeMessages(of *flow) bool {
	return f.plan.uses(largeMessages) && slices.ContainsFunc(f.plan.backlogs, func(b *backlog) bool {
		return b.flow == of && b.limits.MaxBytes > 0 && b.limits.Overflow == model.OverflowReject
	})
}

// erasureException returns why a backlog may keep fewer messages at the end of a period.
func (f *facts) erasureException(b *backlog, within period) exception {
	switch {
	case b.mayExpire():
		return expiredByTTL
	case b.limits.MaxAgeMS > 0:
		return expiredByAge
	case f.changed(b, seek, within):
		return replayed
	case f.quorumMayLackSpace(within):
		return diskWasShort
	}
	return none
}

// silenceException returns why a missing message need not be in a gap.
func (f *facts) silenceException(b *backlog, m *message) exception {
	hasUnknownGap := func() bool {
		return slices.ContainsFunc(f.deliveriesAt[b], func(d *delivery) bool { return d.gap != nil && d.gap.isUnknown })
	}
	switch {
	case f.mayBeSuperseded(b, m):
		return superseded
	case f.mayHaveBypassed(b, m) && hasUnknownGap():
		return unknownGap
	case f.wasErased(b, period{m.sent.began, never}):
		return diskWasShort
	}
	return none
}

func (f *facts) mayBeSuperseded(b *backlog, m *message) bool {
	if b.limits.LastValue != model.On || m.key == "" {
		return false
	}
	return slices.ContainsFunc(f.messages, func(newer *message) bool {
		hasSameKey := newer != m && newer.key == m.key && newer.address == m.address
		wasSentEarlier := newer.link == m.link && newer.id < m.id && !newer.mayBeStoredLate()
		return hasSameKey && !wasSentEarlier && !newer.isRefused() && f.storing(newer).ended >= m.sent.began && f.mayTake(b, newer)
	})
}

// mayHaveBypassed reports whether a router can have accepted a message for a non-durable subscriber, without storing it.
func (f *facts) mayHaveBypassed(b *backlog, m *message) bool {
	wasReported := slices.ContainsFunc(f.deliveriesAt[b], func(d *delivery) bool {
		return d.gap != nil && (d.gap.causes["partitioned"] > 0 || d.gap.isUnknown)
	})
	mayBeUnknown := !f.isAlwaysStored(m) || (m.node == Edge && !f.isKnownAtEdge(m))
	return f.plan.uses(directTraffic) && wasReported && mayBeUnknown && f.firstStoredDelivery(m) == nil && len(f.disturbances(m.sent)) > 0
}

// isKnownAtEdge reports whether the edge has stored an earlier message to the same address, and has had time to persist that.
func (f *facts) isKnownAtEdge(m *message) bool {
	return slices.ContainsFunc(f.messages[:m.id], func(earlier *message) bool {
		isStored := earlier.node == Edge && earlier.address == m.address && earlier.outcome == accepted && f.firstStoredDelivery(earlier) != nil
		persisting := earlier.sent.extended(time.Second)
		return isStored && persisting.ended < m.sent.began && len(f.disturbances(persisting)) == 0
	})
}

// isAlwaysStored reports whether every interior router has always known that the address of a message is stored.
func (f *facts) isAlwaysStored(m *message) bool {
	return slices.ContainsFunc(f.plan.backlogs, func(b *backlog) bool {
		return b.creation == atStart && b.first.covers(m.address) && !f.changed(b, edit, always) && !f.wasErased(b, always)
	})
}

// quorumMayLackSpace reports whether the hub can have been short of disk space within a period.
func (f *facts) quorumMayLackSpace(within period) bool { return f.mayAffectQuorum(ShortDisk, within) }

// mayAffectQuorum reports whether one member had a kind of fault within a period, while another may not have counted.
func (f *facts) mayAffectQuorum(kind FaultKind, within period) bool {
	const reportTime = 2 * time.Second // until the leaders know of the repair
	return slices.ContainsFunc(f.faults, func(one *fault) bool {
		known := one.extended(reportTime)
		isImpaired := func(other *fault) bool {
			return other.node != one.node && (other.kind == kind || other.mayMoveLeaders())
		}
		return one.kind == kind && one.isAtMember() && known.overlaps(within) && slices.ContainsFunc(f.disturbances(known), isImpaired)
	})
}

// siteMayLackSpace reports whether a message was sent at the site, and that was short of disk space within a period.
func (f *facts) siteMayLackSpace(m *message, within period) bool {
	isShort := func(fault *fault) bool { return fault.kind == ShortDisk && fault.node == Site }
	return m.node == Site && slices.ContainsFunc(f.disturbances(within), isShort)
}

// wasErased reports whether a deleted backlog could not be restored, within a period. changeException judges that.
func (f *facts) wasErased(b *backlog, within period) bool {
	return slices.ContainsFunc(f.changesOf[b], func(c *change) bool { return c.isTooLate() && c.overlaps(within) })
}

func repeatedGapException(d *delivery) exception {
	if d.node == Edge && d.backlog.limits.AckTimeoutMS > 0 {
		return repeatedGap
	}
	return none
}

// excessException returns why a backlog may exceed max-messages by more than its consumers have asked for.
func (f *facts) excessException(s status) exception {
	const graceTime = 10 * time.Second
	// A consumer is absent after a change of leader, or if its own node has failed.
	isFailover := func(fault *fault) bool { return fault.mayMoveLeaders() || !fault.isAtMember() }
	if s.Limits.Overflow != model.OverflowReject && slices.ContainsFunc(f.disturbances(period{s.at - graceTime, s.at}), isFailover) {
		return absentConsumer
	}
	return none
}

// secondCopyException returns why a backlog may have a second copy of a message.
func (f *facts) secondCopyException(d *delivery) exception {
	if d.deadLetter != nil && f.changed(f.source(d), seek, period{0, d.at}) {
		return replayed
	}
	return none
}

// overtakingException returns why d may arrive after a message that was stored later.
func (f *facts) overtakingException(b *backlog, d, later *delivery) exception {
	switch {
	case d.message.delay > 0:
		return wasDelayed
	case d.message.ttl > 0 && f.mayAffectQuorum(WrongClock, period{d.message.sent.began, d.at}):
		return wrongClock // it has seemed expired for a while
	case f.changed(b, seek, period{d.message.sent.began, d.at}):
		return replayed
	}
	return none
}

// lateStoreException returns why a message may be stored after a later one of its link.
func (f *facts) lateStoreException(b *backlog, m *message) exception {
	if m.node == Site && !f.mustTake(b, m) {
		return forwardedAgain
	}
	return none
}

// repeatException returns why the second of two deliveries may look like a new message.
func (f *facts) repeatException(b *backlog, first, second *delivery) exception {
	if f.changed(b, seek, period{first.message.sent.began, second.at}) {
		return replayed
	}
	return none
}

// countException returns why two deliveries that are both marked as redeliveries may have the same count, or a falling one.
func (f *facts) countException(first, second *delivery) exception {
	mayBeStale := func(d *delivery) bool {
		return slices.ContainsFunc(f.disturbances(period{d.at, d.at}), func(fault *fault) bool {
			// The test does not know which router serves the edge.
			return (fault.node == d.node || d.node == Edge) && (fault.kind == Freeze || fault.kind == Partition)
		})
	}
	// A release raises no count.
	areCounted := first.deliveryCount > 0 && (second.deliveryCount > 0 || first.outcome == released)
	areMarked := !first.firstAcquirer && !second.firstAcquirer && areCounted
	if areMarked && (mayBeStale(first) || mayBeStale(second)) {
		return raisedLocally
	}
	return none
}

// retryException returns why the outcome of a delivery may not have counted when a later one arrives.
func (f *facts) retryException(first, last *delivery) exception {
	if first.backlog.limits.AckTimeoutMS > 0 || f.mayTakeBack(first, period{first.at, last.at}) {
		return takenBack
	}
	return f.repeatException(first.backlog, first, last)
}

// turnException returns why a message may have arrived out of its turn, which came within a period.
func (f *facts) turnException(d *delivery, turn period) exception {
	if f.mayHoldUp(turn) {
		return heldInTransit
	}
	return f.repeatException(d.backlog, d, d)
}

// replayException returns why a message may not come again after a seek.
func (f *facts) replayException(ch *change, m *message) exception {
	switch {
	case f.changed(ch.backlog, edit, period{m.sent.began, never}):
		return wasEdited
	case f.mayAffectQuorum(WrongClock, period{m.sent.began, ch.ended}):
		return wrongClock
	}
	return f.lossException(ch.backlog, m)
}

// counterException returns why the counters of a backlog may have drops that its gaps lack.
func (f *facts) counterException(b *backlog) exception {
	switch {
	case f.changed(b, seek, always):
		return replayed
	case f.wasErased(b, always):
		return diskWasShort
	}
	return none
}

// moveException returns why the rejected messages of a backlog may have been dropped instead of moved.
func (f *facts) moveException(b *backlog) exception {
	switch {
	case f.plan.uses(policyChanges):
		return noDeadLetters
	case len(f.permissionChanges(b.owner, b.flow)) > 0:
		return lostPermission
	case f.quorumMayLackSpace(always):
		return diskWasShort
	}
	return none
}

// windowException returns why some of a link's unsettled deliveries may no longer count when the next one arrives.
func (f *facts) windowException(window []*delivery, next *delivery) exception {
	b := next.backlog
	within := period{window[0].at - transitTime, next.at}
	limitDrops := b.limits.MaxBytes > 0 || b.limits.MaxAgeMS > 0 || b.limits.LastValue == model.On
	hasLeft := slices.ContainsFunc(window, func(d *delivery) bool {
		hasTimedOut := b.limits.AckTimeoutMS > 0 && next.at-d.at+transitTime >= time.Duration(b.limits.AckTimeoutMS)*time.Millisecond
		return d.message.ttl > 0 || hasTimedOut
	})
	operatorDrops := f.changed(b, seek, within) || f.changed(b, purge, within)
	if limitDrops || hasLeft || operatorDrops || f.mayTakeBack(window[0], within) {
		return takenBack
	}
	return none
}

// lateException returns why a message may arrive after its time to live.
func (f *facts) lateException(d *delivery) exception {
	switch {
	case f.mayHoldUp(period{d.at, d.at}):
		return heldInTransit
	case f.mayAffectQuorum(WrongClock, period{d.at - lateExpiry, d.at}):
		return wrongClock // for that long, downtime may be the return of a wrong clock
	}
	return none
}

// rollbackException returns why the commit of a transaction that only sends may have failed.
func (f *facts) rollbackException(m *message) exception {
	rejects := func(b *backlog) bool {
		isTarget := slices.ContainsFunc(f.messages, func(part *message) bool { return part.txn == m.txn && part.flow == b.flow })
		return b.limits.Overflow == model.OverflowReject && isTarget
	}
	switch {
	case len(f.disturbances(period{m.sent.began, m.txn.committed.ended})) > 0:
		return askedForErrors
	case slices.ContainsFunc(f.plan.backlogs, rejects):
		return backlogIsFull
	case slices.ContainsFunc(f.messages, func(part *message) bool { return part.txn == m.txn && f.mayBeUnroutable(part) }):
		return unroutable
	}
	return none
}

func (f *facts) refusedDeliveryException(d *delivery) exception {
	if d.backlog == nil && d.message.txn == nil {
		return reachedDirect
	}
	return none
}

// earlyException returns why a message may have arrived before its delay or its time to live was over.
func (f *facts) earlyException(d *delivery, wait time.Duration) exception {
	waiting := period{d.message.sent.began, d.at}
	switch {
	case f.mayAffectQuorum(WrongClock, waiting):
		return wrongClock
	case d.at >= waiting.began+wait-time.Second && len(f.disturbances(waiting)) > 0:
		return leaderClock
	}
	return none
}

func directCopyException(m *message) exception {
	if m.wasResent || m.node == Site {
		return everyCopy
	}
	return none
}

// permissionDelay is how long a node that can reach the cluster may take to learn of a change of permissions.
const permissionDelay = time.Second

func (f *facts) permissionException(revocation *change, d *delivery) exception {
	if d.deadLetter != nil && f.source(d).isQueue {
		return grantedByOperator // no user of the workload has created a queue
	}
	if d.deadLetter != nil {
		// Only a node with a lease moves dead letters, so no fault can prolong this.
		const leaseTime = 3 * time.Second
		if d.message.sent.began <= revocation.ended+leaseTime {
			return permissionLag
		}
		return none
	}
	known := revocation.ended + permissionDelay
	// The faults are in the order of their beginnings, so one can prolong the effect of another.
	for _, fault := range f.faults {
		// Only a direct message can pass a node that cannot reach the cluster.
		began := revocation.ended
		if d.backlog == nil {
			began = known
		}
		if recovered := fault.extended(settleTime).ended; fault.mayIsolate(d.node) && fault.began <= began && recovered > revocation.began {
			known = max(known, recovered)
		}
	}
	if d.message.sent.began <= known {
		return permissionLag
	}
	return none
}

// refusalException returns why a message outside a transaction may have been refused.
func (f *facts) refusalException(m *message) exception {
	isDisturbed := len(f.disturbances(m.sent)) > 0
	mayBeDirect := isDisturbed && !f.isAlwaysStored(m)
	hasBacklog := func(property func(*backlog) bool) bool {
		return slices.ContainsFunc(f.plan.backlogs, func(b *backlog) bool { return b.flow == m.flow && property(b) })
	}
	isNeeded := hasBacklog(func(b *backlog) bool { return f.mustTake(b, m) })
	if m.outcome == released && isDisturbed && !isNeeded && f.plan.uses(directTraffic) {
		return subscriberIsAway
	}
	if m.outcome == released && f.mayBeUnroutable(m) {
		return unroutable
	}
	if m.refusal == nil {
		return none
	}
	reason, _ := m.refusal.Info["reason"].(string)
	isOutage := slices.Contains([]string{"no-quorum", "disk", "memory", "no-credit"}, reason) && isDisturbed
	isDisconnectedEdge := m.refusal.Condition == amqp.ErrCondResourceLimitExceeded // an interior router has another condition
	rejects := func(b *backlog) bool {
		return b.limits.Overflow == model.OverflowReject || (b.hasQueueName() && b.limits.Overflow == model.OverflowUnset)
	}
	switch {
	case (reason == "limit" || reason == "size") && hasBacklog(func(b *backlog) bool { return b.limits.Overflow == model.OverflowReject }):
		return backlogIsFull
	case reason == "disk" && hasBacklog(rejects) && f.quorumMayLackSpace(m.sent):
		return diskWasShort
	case isOutage && !m.isPatient:
		return askedForErrors
	case mayBeDirect && (reason == "removed" || (reason == "no-quorum" && !isDisconnectedEdge)):
		return noSubscriber
	}
	return none
}

// linkEndException returns why a node may have ended or refused a link.
func (f *facts) linkEndException(end linkEnd) exception {
	// A node that was cut off acts on what it last knew. Faults that overlap can cut it off for longer than any one of them.
	oneOutageAgo := max(end.link.began-maxOutage-settleTime, 0)
	known := period{min(oneOutageAgo, f.isolatedSince(end.node, end.link.began)), end.link.ended}
	condition := conditionOf(end.err)
	wasRevoked := slices.ContainsFunc(absences(f.permissionChanges(end.user, end.flow), revoke, grant), known.overlaps)
	if condition == amqp.ErrCondUnauthorizedAccess && wasRevoked {
		return lostPermission
	}
	wasMissing := end.backlog != nil && f.mayBeMissing(end.backlog, known)
	if wasMissing && (condition == amqp.ErrCondNotFound || condition == amqp.ErrCondResourceDeleted) {
		return isMissing
	}
	return none
}

// isolatedSince returns since when faults may have kept a node from the quorum without a break, until the given time.
func (f *facts) isolatedSince(node string, until time.Duration) time.Duration {
	since := until
	for _, fault := range slices.Backward(f.faults) {
		if fault.mayIsolate(node) && fault.extended(settleTime).ended >= since {
			since = min(since, fault.began)
		}
	}
	return since
}

// expiryException returns why the message of a queue may have been accepted although the queue had expired before it arrived.
func (f *facts) expiryException(q *expiringQueue) exception {
	// Its router must have missed the removal of the queue, and then have lost the shard's result. That takes time.
	wasHeldUp := q.sent.ended-q.sent.began > 100*time.Millisecond
	if wasHeldUp && len(f.disturbances(q.sent)) > 0 {
		return lostUnrouted
	}
	return none
}

// workerException returns why a worker that attached before the first binding may not have got a message.
func (f *facts) workerException(q *expiringQueue) exception {
	if len(f.disturbances(q.used)) > 0 {
		return notMoved
	}
	return none
}

// changeException returns why an operator's request may have been refused.
func (f *facts) changeException(c *change) exception {
	switch {
	case c.kind == setMembers && errors.Is(c.err, admin.ErrConflict) && len(f.disturbances(c.period)) > 0:
		return changeIsUnsafe
	case c.wasRepeated && c.kind == deletion:
		return alreadyDone
	case c.kind == edit && slices.ContainsFunc(absences(f.permissionChanges(c.backlog.owner, c.backlog.flow), revoke, grant), c.overlaps):
		return lostPermission
	case c.kind == seek && (errors.Is(c.err, admin.ErrConflict) || errors.Is(c.err, admin.ErrLimitExceeded)):
		return cannotSeek
	case c.isTooLate() && f.quorumMayLackSpace(period{max(c.began-2*maxOutage, 0), c.ended}):
		return diskWasShort
	}
	return none
}
