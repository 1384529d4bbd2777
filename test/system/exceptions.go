package system

import (
	"cmp"
	"errors"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// exception names a case that the checker lets pass. The guarantees must allow it, or it must be a limitation that the
// manual lists and that loses nothing. Each has its source, in deploy/docs.
//
// Every exception can hide a bug. Its comment names one, and says what keeps the exception narrow.
type exception string

const none exception = ""

// guides/drops.md, guides/last-value.md, guides/replay.md and guides/sites.md
const (
	// Could hide a time to live that ends early. It does not cover a message that was skipped while it was young.
	expiredByTTL exception = "a message that has reached its TTL is not kept"
	// Could hide a max-age that ends early, with the same bound. The rules for retention and the probes check the ages.
	expiredByAge exception = "a message that has reached max-age is not kept"
	// Could hide kept messages that are erased when only one disk is short. It needs a second impaired member, and a gap must
	// still report each loss.
	diskWasShort exception = "a quorum's short disk limits backlogs, and erases kept messages and deleted subscriptions"
	// Could hide the silent loss of any message with a key. It excuses no more messages than the backlog has counted as superseded.
	superseded exception = "last-value supersedes an older message"
	// Could hide a seek that replays too much. Without faults, it covers only the messages that the seek goes back to.
	replayed exception = "a seek replays messages"
	// Could hide a seek that always fails. It covers only a seek into the past, and the error for limits only if there are some.
	cannotSeek exception = "a seek fails if its position is not retained, or the backlog would exceed its limits"
	// Could hide a seek that never waits for dead letters. It needs a fault, or dead-letter queues that the plan keeps full.
	seekIsBlocked exception = "a seek is refused while dead letters or a transaction cannot finish"
	// Could hide keys that an undelete forgets. It needs a subscription that was created, not restored, after the first attempt.
	createdAgain exception = "a subscription that is created again stores a message that its publisher sends again"
	// Could hide a seek that replays nothing after an edit. It covers only messages that a later definition does not take.
	wasEdited exception = "a seek applies the present address and selector"
	// Could hide a site that forwards out of order. It covers only messages that the backlog need not have taken.
	forwardedAgain exception = "a forwarded message that no subscription took can be repeated, out of order"
	// Could hide the same bug for messages with a TTL. The message must have arrived after its TTL, and after a fault.
	expiredAtSite exception = "a forwarded message that has expired at its site can still arrive over a lost connection, out of order"
	// Could hide a site that drops messages when the hub is merely full. It covers only messages above a max-bytes.
	refusedForGood exception = "a site drops a message that the hub refuses for good"
	// Could hide gaps that count drops twice. It needs a gap with one of these causes.
	lostElsewhere exception = "a gap also counts what was lost at a site or in a partition"
)

// concepts/guarantees.md, "Outages" and "Partitions"
const (
	// Could hide rejections during a harmless fault, such as a wrong clock. The fault must be able to stop the publisher's node.
	askedForErrors exception = "a transaction, or a publisher that has asked for that, gets errors during an outage"
	// Could hide a stored address that a router has forgotten. It does not cover an address that has always been stored.
	noSubscriber exception = "a partitioned router rejects a direct message without a subscriber"
	// Could hide the loss of a stored message. The address must have been new to the router, and no backlog may have the message.
	bypassed exception = "a message that a partitioned router accepts can bypass a subscription, which gets a gap"
	// Could hide a router that reports too small a count. It needs a gap that says that its size is unknown.
	unknownGap exception = "the gap of a router that has not reported has no size"
)

// concepts/addresses.md, concepts/delivery.md, guides/limits.md and guides/subscribe.md
const (
	// Could hide a stored message that is released. It does not cover a message that a backlog must take.
	subscriberIsAway exception = "a direct message is released if its subscribers have become unreachable"
	// Could hide a binding that is ignored, with the same bound.
	unroutable exception = "a message to an exchange is released if nothing takes it"
	// Could hide a rejection although the publisher asked for a topic, which the strays check. No backlog may be sure to exist.
	reachesNoOne exception = "a durable message is rejected if its address has no backlog or subscriber"
	// Could hide a router that forgets a topic when the subscriber's node fails. It needs a fault.
	forgottenTopic exception = "a router that has restarted or was cut off does not know of a subscriber that has left"
	// Could hide a full temporary queue that accepts. It needs a fault.
	temporaryIsVolatile exception = "a temporary queue lives in the memory of one node"
	// Could hide an expired message that is delivered. It needs a fault that delays packets, and ends a second after that.
	heldInTransit exception = "a fault can hold a delivery up"
	// Could hide a delayed message that is forgotten for a while. It covers only messages that passed it during its delay.
	wasDelayed exception = "a delayed message holds back nothing"
	// Could hide a backlog that goes on rejecting after it has drained. The statuses must allow that it was above the low mark.
	backlogIsFull exception = "a full backlog with the overflow reject refuses messages"
	// Could hide a limit that a new leader does not enforce. It needs a router that was a holder during the outage.
	absentConsumer exception = "after a failover, what an absent consumer may have does not count"
	// Could hide the same bug. It applies only if some group may have had an election within the last reattachGrace. The last
	// consumer must have left within holderLinger before an election, or a deletion must have ended an exclusive subscription's link.
	lingeringHolder exception = "a new leader also waits for a departed consumer whose router is still listed as a holder"
	// Could hide a reservation that is forgotten. It needs a streamed message, or a change of the backlog during a transaction.
	wasAdmitted exception = "a streamed message or a prepared transaction that was admitted is stored"
	// Could hide a limit that is not enforced while the dead-letter queue is full. It needs a status that names that reason.
	awaitsMove exception = "a message that is being moved to a dead-letter queue is not dropped"
	// Could hide a max-age that is never enforced. It needs expired messages to be dead-lettered, and a message in flight.
	expiresInFlight exception = "a message in flight is left to its consumer if expired messages are dead-lettered"
	// Could hide a limit that a new leader enforces late. It ends with the grace time after the outage.
	leaderIsLate exception = "limits are enforced late during and just after an outage"
	// Could hide an outcome that is ignored. It needs a delivery that was held for the ack-timeout, a drop in flight, or a fault.
	takenBack exception = "a delivery that was taken back or dropped leaves the window, and its outcome may not count"
	// Could hide a link that is refused after an undelete. Without faults, it ends a second after the change.
	isMissing exception = "the subscription is deleted, or not yet created"
)

// reference/corner-cases.md and guides/deduplicate.md
const (
	// Could hide a single wrong clock that expires messages. It needs a second impaired member.
	wrongClock exception = "wrong clocks can make delayed or expiring messages early or late"
	// Could hide a new leader whose clock starts ahead. It covers one second, and needs a fault.
	leaderClock exception = "a failover can make a delayed or expiring message a second early"
	// Could hide a failure that is not counted. Both deliveries must be marked, and one of their nodes frozen or cut off.
	raisedLocally exception = "a node that was frozen or cut off raises delivery-count on its own"
	// Could hide a group that moves while its consumer still has a message. That message must have reached its TTL, and must have
	// come through another node than the later message, just after that node was frozen or cut off.
	expiredInTransit exception = "a node that was frozen or cut off can deliver a message that has since been taken back and dropped"
	// Could hide an edge that repeats every gap. A delivery of the link must have been held for the ack-timeout.
	repeatedGap exception = "an edge can repeat a gap report after an ack-timeout"
	// Could hide a released message that is delivered. It needs a fault, or a rejection by a backlog.
	reachedDirect exception = "a rejected message may have reached non-durable subscribers"
	// Could hide a queue that expires with a message. The publish must have been held up by a fault.
	lostUnrouted exception = "a fault can make the outcome of a message that nothing takes accepted, instead of released"
	// Could hide a binding that always detaches the workers. Every run repeats that case after the faults.
	notMoved exception = "a fault can hold up the first binding of a queue, or detach its consumers"
	// Could hide a redundant route. The message must have been sent twice, or forwarded by a site that may have repeated it.
	everyCopy exception = "non-durable subscribers get every copy"
)

// concepts/guarantees.md, "Partitions", guides/dead-letters.md and guides/membership.md
const (
	// Could hide dead letters that end with the first change of the policy. It lasts only while the policy has no address.
	noDeadLetters exception = "the policy has no dead-letter address for a while"
	// Could hide a grant that has no effect. Without faults, it ends a second after the grant.
	lostPermission exception = "the user has lost the permission"
	// Could hide dead letters of a user's own queue that bypass a revocation. No user of the workload creates such a queue.
	grantedByOperator exception = "an operator may let a user read the dead letters of the operator's queue"
	// Could hide a revocation that never reaches a node. It ends a second after the change, or when the node has recovered.
	permissionLag exception = "a node that is cut off uses the permissions that it last knew"
	// Could hide a change of members that is always refused. The operator repeats the change until it succeeds.
	changeIsUnsafe exception = "a change of members is refused while a fault makes it unsafe"
	// Could hide a deletion that fails. The error must say that the subscription is gone or deleted.
	alreadyDone exception = "an earlier attempt of the request has succeeded"
	// Could hide a member that forgets its users when it restarts. It applies only to a member that was added or damaged during the
	// run, and only while meta has no leader. The source is the status 503 in reference/openapi.yaml.
	awaitsUsers exception = "a member with an empty disk cannot check a login until meta has a leader"
	// Could hide dead letters that are moved too slowly. The backlog's status must name the dead-letter queue. The backlog then gets
	// the usual time to drain once more, and one deadLetterRetry for each batch that fits into that queue.
	awaitsDeadLetterQueue exception = "a backlog drains only as fast as a small dead-letter queue admits its dead letters"
)

// reattachGrace is how long a new leader waits for the routers to report their deliveries.
const reattachGrace = 10 * time.Second

// holderLinger is how long a shard goes on listing a router as a holder of a shared backlog, after the router's last link has ended.
const holderLinger = time.Second

// leaderReturnTime is how long a repaired member must be stable before its groups return to it (raft.Config.BalanceStable).
const leaderReturnTime = 10 * time.Second

// lossException returns why a message may be gone for good.
func (f *facts) lossException(b *backlog, m *message) exception {
	switch {
	case m.ttl > 0 && !f.wasSkippedWhileYoung(b, m):
		return expiredByTTL
	case b.limits.MaxAgeMS > 0 && !f.wasSkippedWhileYoung(b, m):
		return expiredByAge
	case f.mayBeSuperseded(b, m):
		return superseded
	case f.quorumMayLackSpace(period{m.sent.began, never}), f.siteMayLackSpace(m, period{m.sent.began, never}):
		return diskWasShort
	case f.mayHaveBypassed(b, m):
		return bypassed
	case f.mayBeRefusedForGood(m):
		return refusedForGood
	}
	return none
}

// wasSkippedWhileYoung reports whether an exclusive subscription has delivered a later message of the same publisher before a
// message could expire. Unless the subscription has dropped the message for another cause, the message has then expired early.
func (f *facts) wasSkippedWhileYoung(b *backlog, m *message) bool {
	lifetime := min(cmp.Or(m.ttl, never), cmp.Or(b.limits.MaxAge(), never))
	youth := period{m.sent.began, m.sent.began + lifetime - clockTolerance}
	// A site may already have dropped the message, a delay lets others pass, and a fault can make the time end early.
	isInOrder := b.isExclusive() && m.node != Site && m.delay == 0 && !m.mayBeStoredLate() && !f.isDisturbed(youth)
	wasDelivered := slices.ContainsFunc(f.deliveriesOf[m], func(d *delivery) bool { return d.backlog == b })
	if !isInOrder || wasDelivered || f.mayHaveDropped(b, youth, "max-messages", "max-bytes", "suspended", "operator", "seek") {
		return false
	}
	return slices.ContainsFunc(f.deliveriesAt[b], func(d *delivery) bool {
		return d.message.link == m.link && d.message.id > m.id && youth.contains(d.at)
	})
}

// mayHaveDropped reports whether the counters allow that a backlog has dropped a message for some causes within a period.
func (f *facts) mayHaveDropped(b *backlog, within period, causes ...string) bool {
	i, isKnown := f.intervalAround(b, within)
	if !isKnown {
		return slices.ContainsFunc(causes, func(cause string) bool { return f.canDrop(b, cause, within) })
	}
	return i.dropped(causes...) > 0
}

// mayBeRefusedForGood reports whether a message from the site exceeds the max-bytes of a backlog with the overflow reject.
func (f *facts) mayBeRefusedForGood(m *message) bool {
	return m.node == Site && slices.ContainsFunc(f.plan.backlogs, func(b *backlog) bool {
		return b.flow == m.flow && b.overflow() == model.OverflowReject && b.mayBeTooLarge(m)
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
	case f.mayHaveBypassed(b, m) && hasUnknownGap():
		return unknownGap
	case f.wasErased(b, period{m.sent.began, never}):
		return diskWasShort
	}
	return none
}

// supersessions returns how many messages last-value may have replaced in a backlog.
func (f *facts) supersessions(b *backlog) uint64 {
	if f.counterException(b) != none {
		return math.MaxUint64 // the counter has been reset
	}
	statuses := f.statusesOf[b]
	return statuses[len(statuses)-1].Superseded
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
	return f.plan.uses(directTraffic) && wasReported && mayBeUnknown && f.firstStoredDelivery(m) == nil && f.isDisturbed(m.sent)
}

// isKnownAtEdge reports whether the edge has stored an earlier message to the same address, and has had time to persist that.
func (f *facts) isKnownAtEdge(m *message) bool {
	return slices.ContainsFunc(f.messages[:m.id], func(earlier *message) bool {
		isStored := earlier.node == Edge && earlier.address == m.address && earlier.outcome == accepted && f.firstStoredDelivery(earlier) != nil
		persisting := earlier.sent.extended(time.Second)
		return isStored && persisting.ended < m.sent.began && !f.isDisturbed(persisting)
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

// repeatedGapException returns why a link may report a drop for the second time.
func (f *facts) repeatedGapException(d *delivery) exception {
	if d.node == Edge && f.mayHaveTimedOut(d, period{0, d.at}) {
		return repeatedGap
	}
	return none
}

// excessException returns why a backlog may exceed max-messages by more than its consumers have asked for.
func (f *facts) excessException(i interval) exception {
	b, s := i.backlog, i.after
	switch {
	case b.overflow() == model.OverflowReject && f.wasRestored(i) && f.mayHaveAbsentConsumer(b, i.period()):
		return absentConsumer // while a subscription is deleted, it has the mode drop-oldest instead of reject
	case b.overflow() == model.OverflowReject:
		return f.admissionException(i)
	case f.mayHaveAbsentConsumer(b, period{s.asked, s.at}):
		return absentConsumer
	case f.mayHaveLingeringHolder(b, period{s.asked, s.at}):
		return lingeringHolder
	case s.isBlockedBy("dead-letters"):
		return awaitsMove
	}
	// The operator has lowered the limit, and a fault keeps the leader from dropping the excess.
	_, highest := f.maxMessagesWithin(b, period{s.asked - reattachGrace, s.at})
	if s.Messages <= highest+f.consumerSlack(b, period{s.asked, s.at}) {
		return f.slowLeaderException(period{s.asked, s.at})
	}
	return none
}

// mayHaveAbsentConsumer reports whether, within a period, the leader may count on a consumer that a fault has taken away.
func (f *facts) mayHaveAbsentConsumer(b *backlog, within period) bool {
	// A new leader's grace time can end in the next outage, which begins another.
	outage := within
	isOutage, mayHaveNewLeader := false, false
	wasRevoked := b.flow != nil && slices.ContainsFunc(absences(f.permissionChanges(b.owner, b.flow), revoke, grant), func(p period) bool {
		return p.extended(reattachGrace).overlaps(within)
	})
	for _, fault := range slices.Backward(f.faults) {
		movesLeaders := fault.mayMoveLeaders()
		aftermath := settleTime + reattachGrace
		if slices.Contains(b.changes, deletion) || wasRevoked {
			// A deletion or a revoked permission ends a link without a detach, so its router counts as a holder until the next
			// attach. A new leader then waits for that router even after a planned move: away from a short disk, or back to the
			// preferred member.
			movesLeaders = movesLeaders || (fault.kind == ShortDisk && fault.isAtMember())
			aftermath += leaderReturnTime
		}
		isFailover := movesLeaders || fault.node == Router || fault.node == Edge
		if isFailover && fault.extended(aftermath).overlaps(outage) {
			outage.began = min(outage.began, fault.began)
			isOutage = true
			mayHaveNewLeader = mayHaveNewLeader || movesLeaders
		}
	}
	return isOutage && slices.ContainsFunc(f.linksOf[b], func(link *consumerLink) bool {
		return link.extended(transitTime).overlaps(outage) || (mayHaveNewLeader && f.remainsHolderAfterDeletion(link, outage))
	})
}

// mayHaveLingeringHolder reports whether, within a period, a new leader may be waiting for the router of a link that has ended,
// either just before an election or because of a deletion. That election needs no fault; for example, the leaders move to their
// preferred members 10 s after the cluster has started. The wait ends early only when another link attaches.
func (f *facts) mayHaveLingeringHolder(b *backlog, within period) bool {
	if !f.mayHaveElected(period{within.began - reattachGrace, within.ended}) {
		return false
	}
	return slices.ContainsFunc(f.linksOf[b], func(link *consumerLink) bool {
		if b.isExclusive() {
			// A deletion ends a link without a detach, so the link's router remains a holder. Only a leader that was elected after
			// the attach has to wait for that router.
			sinceAttach := period{max(link.began, within.began-reattachGrace), within.ended}
			return f.remainsHolderAfterDeletion(link, within) && f.mayHaveElected(sinceAttach)
		}
		hasSuccessor := slices.ContainsFunc(f.linksOf[b], func(next *consumerLink) bool {
			return next.ended > link.ended && next.ready < within.began-transitTime
		})
		return link.ended <= within.ended && !hasSuccessor && f.mayHaveElected(period{link.ended, link.ended + holderLinger})
	})
}

// remainsHolderAfterDeletion reports whether a deletion may have ended the link of an exclusive subscription before or within a
// period, and no later link had attached when that period began. The shard then still lists the link's router as the holder.
func (f *facts) remainsHolderAfterDeletion(link *consumerLink, within period) bool {
	b := link.backlog
	wasDeleted := slices.ContainsFunc(f.changesOf[b], func(c *change) bool {
		return c.kind == deletion && c.mayHaveTakenEffect() && c.began <= within.ended && link.extended(transitTime).overlaps(c.period)
	})
	hasSuccessor := slices.ContainsFunc(f.linksOf[b], func(next *consumerLink) bool {
		return next.began > link.began && next.ready < within.began
	})
	return b.isExclusive() && link.ready != never && wasDeleted && !hasSuccessor
}

// admissionException returns why a backlog with the overflow reject may have grown beyond its limits.
func (f *facts) admissionException(i interval) exception {
	b, within := i.backlog, i.period()
	if b.overflow() != model.OverflowReject {
		return none
	}
	if hasGrown := i.after.Bytes > i.before.Bytes || i.after.Messages > i.before.Messages; !hasGrown {
		return wasAdmitted // an earlier interval has judged the growth
	}
	if b.holdsDeadLetters() && i.after.Bytes >= minLargeBody {
		return wasAdmitted // a large dead letter is streamed too, but the history does not know when
	}
	isAdmitted := func(m *message) bool {
		if m.txn == nil {
			return m.size >= minLargeBody
		}
		// The backlog had no say when the transaction was prepared.
		return slices.ContainsFunc(f.changesOf[b], func(c *change) bool {
			mayGainMessages := c.kind != edit || !f.mustTake(b, m)
			return mayGainMessages && c.overlaps(m.txn.committed)
		})
	}
	if f.countStoring(b, within, isAdmitted) > 0 {
		return wasAdmitted
	}
	return none
}

// shortageException returns why a backlog may drop messages although it is below its own limits.
func (f *facts) shortageException(within period) exception {
	if f.quorumMayLackSpace(within) {
		return diskWasShort
	}
	return none
}

// slowLeaderException returns why a leader may not yet have made a change that its limits call for.
func (f *facts) slowLeaderException(within period) exception {
	if slices.ContainsFunc(f.disturbances(within), (*fault).mayMoveLeaders) {
		return leaderIsLate
	}
	return none
}

// survivorException returns why drop-oldest may have spared a message that is now delivered for the first time.
func (f *facts) survivorException(d *delivery) exception {
	b, waiting := d.backlog, period{d.message.sent.began, d.at}
	// The message was on its way to another link, which ended before its router had sent the message.
	wasInFlight := slices.ContainsFunc(f.linksOf[b], func(link *consumerLink) bool {
		return link.number != d.link && waiting.extended(transitTime).contains(link.ended+transitTime)
	})
	switch {
	case wasInFlight:
		return takenBack
	case f.mayHaveAbsentConsumer(b, waiting):
		return absentConsumer
	}
	return f.repeatException(b, d, d)
}

// earlyExpiryException returns why max-age may have dropped a message too early by some time.
func (f *facts) earlyExpiryException(within period, earlyBy time.Duration) exception {
	switch {
	// The time of an outage counts all at once, after lateExpiry.
	case f.mayAffectQuorum(WrongClock, within), f.isDisturbed(period{within.began - lateExpiry - reattachGrace, within.ended - lateExpiry}):
		return wrongClock
	case earlyBy <= time.Second && f.isDisturbed(within):
		return leaderClock
	}
	return none
}

// overAgeException returns why a backlog may have a message that is older than max-age.
func (f *facts) overAgeException(s status) exception {
	b := s.backlog
	recently := period{s.asked - transitTime, s.at}
	if b.flow.deadLetters {
		// An expired message stays until the dead-letter queue has stored it, and the leader repeats a move that has failed.
		isMoving := s.isBlockedBy("dead-letters") || f.plan.deadLetterLimits.Overflow == model.OverflowReject
		hasConsumer := slices.ContainsFunc(f.linksOf[b], func(link *consumerLink) bool { return link.overlaps(recently) })
		switch {
		case isMoving:
			return awaitsMove
		case hasConsumer && (s.InFlight > 0 || s.oldestAge() < b.limits.MaxAge()+maxPrefetch*maxHandling):
			return expiresInFlight
		case f.mayHaveAbsentConsumer(b, recently):
			return absentConsumer
		}
	}
	if f.changed(b, seek, recently) {
		return replayed
	}
	return f.slowLeaderException(recently)
}

// overcountException returns why the gaps of a backlog may count more than it has dropped.
func (f *facts) overcountException(b *backlog) exception {
	countsOtherLosses := slices.ContainsFunc(f.deliveriesAt[b], func(d *delivery) bool {
		return d.gap != nil && d.gap.causes["upstream"]+d.gap.causes["partitioned"] > 0
	})
	if countsOtherLosses {
		return lostElsewhere
	}
	return f.counterException(b)
}

// probeException returns why a probe may differ from the model after a step. consumed holds the periods in which the probe has
// had a consumer.
func (f *facts) probeException(p *probe, step *probeStep, consumed []period) exception {
	life := period{p.created, step.observed.ended}
	thisStep := period{step.acted.began, step.observed.ended}
	hasLifetimes := p.hasTTL || p.limits.MaxAgeMS > 0 || p.limits.KeepDroppedMS > model.Off
	// The command that stores a message also enforces the limits, so no fault excuses a wrong result of a publish. That is not
	// so for a rejection, which a router may repeat from memory, and for what the leader does at its next tick.
	isPublish := step.action == doPublish || step.action == doBurst
	isImmediate := step.action == doWait || (isPublish && p.limits.Overflow != model.OverflowReject && p.limits.KeepDroppedBytes == 0)
	mayBeAbsent := func(link period) bool {
		link.ended = min(link.ended, step.observed.ended)
		return f.mayBeOutage(Router, link) || f.mayHaveElected(link)
	}
	hasUnknownGap := slices.ContainsFunc(step.arrivals, func(a probeArrival) bool { return a.gap != nil && a.gap.isUnknown })
	wasCreatedInAFault := f.isDisturbed(period{p.created, p.steps[0].acted.began})
	wasEditedInAFault := slices.ContainsFunc(p.steps, func(s *probeStep) bool {
		return s.action == doEdit && s.acted.began <= step.acted.began && f.isDisturbed(s.acted)
	})
	switch {
	case f.quorumMayLackSpace(life):
		return diskWasShort
	case hasUnknownGap && (wasCreatedInAFault || wasEditedInAFault):
		return lostElsewhere // the probe was created or edited while a node was unreachable
	case slices.ContainsFunc(consumed, mayBeAbsent):
		return absentConsumer
	case hasLifetimes && (f.mayBeOutage(Router, life) || f.earlyExpiryException(life, never) != none):
		return leaderClock
	case !isImmediate && (f.mayBeOutage(Router, thisStep) || f.mayHaveElected(thisStep)):
		return leaderIsLate
	}
	return none
}

// secondCopyException returns why a backlog may have a second copy of a message.
func (f *facts) secondCopyException(first, d *delivery) exception {
	if d.deadLetter != nil && f.mayBeReplayed(f.source(d), d.message, d.at) {
		return replayed
	}
	isNewBacklog := slices.ContainsFunc(f.changesOf[d.backlog], func(c *change) bool {
		return c.kind == create && c.mayHaveTakenEffect() && c.began > first.message.sent.began && c.began < d.at
	})
	if isNewBacklog && d.message.wasRepeated() {
		return createdAgain
	}
	return none
}

// overtakingException returns why d may arrive after a message that was stored later.
func (f *facts) overtakingException(b *backlog, d, later *delivery) exception {
	hadExpired := d.message.ttl > 0 && d.message.sent.began+d.message.ttl < later.at
	switch {
	case hadExpired && d.node != later.node && f.mayBeStale(d):
		return expiredInTransit
	case d.message.delay > 0 && f.calmTime(period{f.storing(d.message).ended, later.at}) < d.message.delay+transitTime:
		return wasDelayed
	case d.message.ttl > 0 && f.mayAffectQuorum(WrongClock, period{d.message.sent.began, d.at}):
		return wrongClock // it has seemed expired for a while
	case f.mayBeReplayed(b, d.message, d.at):
		return replayed
	}
	return none
}

// lateStoreException returns why a message may be stored after a later one of its link.
func (f *facts) lateStoreException(b *backlog, m *message) exception {
	if m.node == Site && !f.mustTake(b, m) {
		return forwardedAgain
	}
	if m.node == Site && m.ttl > 0 {
		arrived := f.deliveriesOf[m][0].at
		if expires := m.sent.began + m.ttl; expires < arrived && f.isDisturbed(period{expires, arrived}) {
			return expiredAtSite
		}
	}
	return none
}

// repeatException returns why the second of two deliveries may look like a new message.
func (f *facts) repeatException(b *backlog, first, second *delivery) exception {
	if f.mayBeReplayed(b, first.message, second.at) {
		return replayed
	}
	return none
}

// mayBeReplayed reports whether a seek before some moment can have gone back to a message.
func (f *facts) mayBeReplayed(b *backlog, m *message, before moment) bool {
	stored := f.storing(m).ended
	// A redelivered copy is stored later than its original.
	hasCopy := slices.ContainsFunc(f.deliveriesOf[m], func(d *delivery) bool { return d.isCopy })
	return slices.ContainsFunc(f.changesOf[b], func(c *change) bool {
		if c.rewind == 0 || !c.mayHaveTakenEffect() || !c.overlaps(period{m.sent.began, before}) {
			return false
		}
		// A wrong clock or an outage can move the position of the seek.
		return hasCopy || stored >= c.began-c.rewind-transitTime || f.isDisturbed(period{stored, c.ended})
	})
}

// countException returns why two deliveries that are both marked as redeliveries may have the same count, or a falling one.
func (f *facts) countException(first, second *delivery) exception {
	// A release raises no count.
	areCounted := first.deliveryCount > 0 && (second.deliveryCount > 0 || first.outcome == released)
	areMarked := !first.firstAcquirer && !second.firstAcquirer && areCounted
	if areMarked && (f.mayBeStale(first) || f.mayBeStale(second)) {
		return raisedLocally
	}
	return none
}

// mayBeStale reports whether a delivery may have waited in a node that was frozen or cut off.
func (f *facts) mayBeStale(d *delivery) bool {
	return slices.ContainsFunc(f.disturbances(period{d.at, d.at}), func(fault *fault) bool {
		// The test does not know which router serves the edge.
		return (fault.node == d.node || d.node == Edge) && (fault.kind == Freeze || fault.kind == Partition)
	})
}

// retryException returns why the outcome of a delivery may not have counted when a later one arrives.
func (f *facts) retryException(first, last *delivery) exception {
	within := period{first.at, last.at}
	if f.mayHaveTimedOut(first, within) || f.mayTakeBack(first, within) {
		return takenBack
	}
	return f.repeatException(first.backlog, first, last)
}

// mayHaveTimedOut reports whether the link of a delivery has held any delivery for the ack-timeout, within a period.
// The link may then have had to give back all of its deliveries.
func (f *facts) mayHaveTimedOut(d *delivery, within period) bool {
	timeout := d.backlog.limits.AckTimeout()
	if timeout == 0 {
		return false
	}
	return f.mayHoldUp(within) || slices.ContainsFunc(f.deliveriesOn[d.link], func(other *delivery) bool {
		held := period{other.at, other.settled}
		switch {
		case other.outcome == unknown:
			held.ended = never
		case other.txn != nil:
			held.ended = cmp.Or(other.txn.committed.ended, never) // a rollback has no time
		}
		return held.overlaps(within) && min(held.ended, within.ended)-held.began+2*f.propagationTime() >= timeout
	})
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
	isExcluded := func(d definition) bool { return !d.takes(m) }
	switch {
	case slices.ContainsFunc(f.definitions(ch.backlog, period{m.sent.began, never}), isExcluded):
		return wasEdited
	case f.mayAffectQuorum(WrongClock, period{m.sent.began, ch.ended}):
		return wrongClock
	}
	if m.ttl > 0 || ch.backlog.limits.MaxAgeMS > 0 {
		return expiredByAge // it is older now than at its first delivery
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

// moveException returns why a rejected message may have been dropped instead of moved.
func (f *facts) moveException(d *delivery) exception {
	b := d.backlog
	moving := period{f.isolatedSince(FirstMember, d.settled) - permissionDelay, d.settled + transitTime}
	if f.isDisturbed(moving) || f.plan.deadLetterLimits.Overflow == model.OverflowReject {
		moving.ended = never // the move may have had to wait
	}
	switch {
	case f.mayLackDeadLetterAddress(b, moving):
		return noDeadLetters
	case slices.ContainsFunc(absences(f.permissionChanges(b.owner, b.flow), revoke, grant), moving.overlaps):
		return lostPermission
	case f.quorumMayLackSpace(period{moving.began, never}):
		return diskWasShort
	case f.changed(b, seek, moving), f.changed(b, purge, moving):
		return takenBack
	}
	return none
}

// mayLackDeadLetterAddress reports whether a policy without a dead-letter address for a backlog may have applied within a period.
func (f *facts) mayLackDeadLetterAddress(b *backlog, within period) (mayLack bool) {
	for _, c := range f.changesOf[nil] {
		if c.kind != setPolicy || c.began > within.ended {
			continue
		}
		if isInForce := c.err == nil && c.ended < within.began; isInForce {
			mayLack = false
		}
		mayLack = mayLack || slices.ContainsFunc(c.policy.Rules, func(r model.Rule) bool {
			return r.Pattern == b.flow.pattern() && r.DeadLetterAddress == ""
		})
	}
	return mayLack
}

// windowException returns why some of a link's unsettled deliveries may no longer count when the next one arrives.
func (f *facts) windowException(window []*delivery, next *delivery) exception {
	b := next.backlog
	within := period{window[0].at - transitTime, next.at}
	operatorDrops := f.changed(b, seek, within) || f.changed(b, purge, within)
	if f.mayHaveDropped(b, within, "limit-in-flight") || f.mayHaveTimedOut(window[0], within) || operatorDrops || f.mayTakeBack(window[0], within) {
		return takenBack
	}
	for _, d := range window {
		isAcceptedLate := func(earlier *delivery) bool {
			isSameMessage := earlier != d && earlier.backlog == b && earlier.sequence == d.sequence
			return isSameMessage && earlier.outcome == accepted && (period{d.at - transitTime, next.at}).contains(earlier.settled)
		}
		if slices.ContainsFunc(f.deliveriesOf[d.message], isAcceptedLate) {
			return takenBack // the consumer that had timed out has completed the message
		}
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
	within := period{m.sent.began, m.txn.committed.ended}
	rejects := func(b *backlog) bool {
		return slices.ContainsFunc(f.messages, func(part *message) bool { return part.txn == m.txn && f.mayRefuse(b, part, within) })
	}
	switch {
	case f.mayBeOutage(m.node, within):
		return askedForErrors
	case slices.ContainsFunc(f.plan.backlogs, rejects):
		return backlogIsFull
	case slices.ContainsFunc(f.messages, func(part *message) bool { return part.txn == m.txn && f.mayBeUnroutable(part) }):
		return unroutable
	case slices.ContainsFunc(f.messages, func(part *message) bool { return part.txn == m.txn && f.mayLackBacklog(part) }):
		return reachesNoOne
	}
	return none
}

// floodException returns why the consumer of a temporary queue may not get all accepted messages.
func (f *facts) floodException(x *flood) exception {
	if f.isDisturbed(x.used) {
		return temporaryIsVolatile
	}
	return none
}

// forgottenTopicException returns why a router may not know that the address of a stray has just had a subscriber.
func (f *facts) forgottenTopicException(s *stray) exception {
	if f.isDisturbed(s.used) {
		return forgottenTopic
	}
	return none
}

// mayRefuse reports whether a backlog can have had a reason to refuse a message within a period.
func (f *facts) mayRefuse(b *backlog, m *message, within period) bool {
	isTooLarge := b.overflow() == model.OverflowReject && b.mayBeTooLarge(m)
	return b.flow == m.flow && (isTooLarge || f.mayBeFull(b, within))
}

// mayBeOutage reports whether a fault can have kept a node from storing messages within a period.
func (f *facts) mayBeOutage(node string, within period) bool {
	return slices.ContainsFunc(f.disturbances(within), func(fault *fault) bool {
		if node == Site {
			return fault.node == Site
		}
		return fault.mayIsolate(node) || (fault.kind == ShortDisk && fault.isAtMember())
	})
}

// refusedDeliveryException returns why a message that was refused may have been delivered.
func (f *facts) refusedDeliveryException(d *delivery) exception {
	m := d.message
	if d.backlog == nil && m.txn == nil && (f.isDisturbed(m.sent) || isLimitRefusal(m.refusal)) {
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
	case d.at >= waiting.began+wait-time.Second && f.isDisturbed(waiting):
		return leaderClock
	}
	return none
}

// directCopyException returns why a non-durable subscriber may get a message twice.
func (f *facts) directCopyException(m *message) exception {
	// A site repeats a message that the hub has refused, or whose outcome a fault has lost.
	mayBeRefused := slices.ContainsFunc(f.plan.backlogs, func(b *backlog) bool { return b.flow == m.flow && b.hasSizeLimit() })
	siteMayRepeat := m.node == Site && (mayBeRefused || f.isDisturbed(period{m.sent.began, f.deliveriesOf[m][len(f.deliveriesOf[m])-1].at}))
	if m.wasResent || m.wasRepeated() || siteMayRepeat {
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
	isDisturbed := f.isDisturbed(m.sent)
	mayBeDirect := isDisturbed && !f.isAlwaysStored(m)
	hasBacklog := func(property func(*backlog) bool) bool {
		return slices.ContainsFunc(f.plan.backlogs, func(b *backlog) bool { return b.flow == m.flow && property(b) })
	}
	isNeeded := hasBacklog(func(b *backlog) bool { return f.mustTake(b, m) })
	// A member that died or froze over 3 s before the send no longer explains the outcome (G8), unless the machine may be slow.
	mayHideSubscriber := func(fault *fault) bool {
		isDead := fault.kind == Kill || fault.kind == PowerLoss || fault.kind == Freeze
		isLongDead := isDead && fault.isAtMember() && fault.began+3*time.Second < m.sent.began && m.sent.ended < fault.ended
		return !isLongDead || !f.hasVirtualTime
	}
	mayBeAway := f.plan.uses(directTraffic) && slices.ContainsFunc(f.disturbances(m.sent), mayHideSubscriber)
	if m.outcome == released && mayBeAway && !isNeeded {
		return subscriberIsAway
	}
	if m.outcome == released && f.mayBeUnroutable(m) {
		return unroutable
	}
	if m.refusal == nil {
		return none
	}
	reason, _ := m.refusal.Info["reason"].(string)
	isOutage := slices.Contains([]string{"no-quorum", "disk", "memory", "no-credit"}, reason) && f.mayBeOutage(m.node, m.sent)
	isDisconnectedEdge := m.refusal.Condition == amqp.ErrCondResourceLimitExceeded // an interior router has another condition
	rejects := func(b *backlog) bool { return b.overflow() == model.OverflowReject }
	switch {
	case isUnrouted(m.refusal) && f.mayLackBacklog(m):
		return reachesNoOne
	case isLimitRefusal(m.refusal) && hasBacklog(func(b *backlog) bool { return f.mayRefuse(b, m, m.sent) }):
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
	known := period{f.isolatedSince(end.node, end.link.began) - permissionDelay, end.link.ended}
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
	if wasHeldUp && f.isDisturbed(q.sent) {
		return lostUnrouted
	}
	return none
}

// workerException returns why a worker that attached before the first binding may not have got a message.
func (f *facts) workerException(q *expiringQueue) exception {
	if f.isDisturbed(q.used) {
		return notMoved
	}
	return none
}

// statusException returns why a running member may have given no status in an audit.
func (f *facts) statusException(a *audit, member string) exception {
	wasAdded := !slices.Contains(f.firstMembers, member)
	wasDamaged := slices.ContainsFunc(f.faults, func(fault *fault) bool {
		return fault.kind == Damage && fault.node == member && fault.began < a.ended
	})
	lacksUsers := strings.Contains(a.failures[member].Error(), auth.ErrNoState.Error())
	if lacksUsers && (wasAdded || wasDamaged) && a.metaLacksLeader() {
		return awaitsUsers
	}
	return none
}

// changeException returns why an operator's request may have been refused.
func (f *facts) changeException(c *change) exception {
	switch {
	case c.kind == setMembers && errors.Is(c.err, admin.ErrConflict) && f.isDisturbed(c.period):
		return changeIsUnsafe
	case c.wasRepeated && c.kind == deletion && (errors.Is(c.err, admin.ErrNotFound) || errors.Is(c.err, admin.ErrConflict)):
		return alreadyDone
	case c.kind == edit && slices.ContainsFunc(absences(f.permissionChanges(c.backlog.owner, c.backlog.flow), revoke, grant), c.overlaps):
		return lostPermission
	case c.kind == seek && errors.Is(c.err, admin.ErrConflict) && (f.plan.uses(fullDeadLetters) || f.isDisturbed(c.period)):
		return seekIsBlocked
	case c.rewind > 0 && errors.Is(c.err, admin.ErrConflict):
		return cannotSeek
	case c.rewind > 0 && errors.Is(c.err, admin.ErrLimitExceeded) && (c.backlog.hasSizeLimit() || f.quorumMayLackSpace(c.period)):
		return cannotSeek
	case c.isTooLate() && f.quorumMayLackSpace(period{max(c.began-2*maxOutage, 0), c.ended}):
		return diskWasShort
	}
	return none
}
