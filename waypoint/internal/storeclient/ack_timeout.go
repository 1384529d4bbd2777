package storeclient

import (
	"cmp"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// The ack-timeout takes a delivery back from a consumer that does not settle it in time. The router enforces the timeout, not the
// shard's leader, because only the router knows when the consumer got a delivery, and that knowledge survives a leader change.
//
// The timeout runs only for the link's oldest unsettled delivery, starting when that delivery became the oldest. Timing every
// delivery from the moment of sending would fail messages that merely wait in a healthy consumer's prefetch. The effect of a
// timeout depends on what the consumer did in the meantime; see timeoutVerdict.
//
// A consumer cannot be forced to discard its prefetch. After the link has taken deliveries back, the consumer still works through
// its now stale copies of them, and would reach a new delivery only long after the timeout. The link therefore puts the consumer
// on probation until the consumer settles a delivery in time. On probation, the consumer has one delivery at a time, which the
// link enforces by limiting the leader's credit. A timeout on probation does not count as a failure of the message.
//
// If that single delivery also times out, the link pauses until the consumer has reached the delivery. Sending a new copy at each
// timeout would fill a slow consumer's prefetch faster than the consumer empties it. The work on stale copies is not wasted,
// because accepting a stale copy still acknowledges the message (G16).
//
// A consumer that settles nothing need not be slow. It may be idle, because its handler ignores certain messages and never
// settles them. Only a different message can distinguish the two cases. So while the consumer has ignored at most maxIgnored
// messages, the link probes instead of pausing: the link holds back new copies of the ignored messages, and delivers the other
// messages one at a time (G14).
//
// For example, with an ack-timeout of 30 s, a consumer prefetches 10 messages and hangs. At 30 s the link takes all 10 back,
// counts a failure for the first message only, and delivers one message on probation. At 60 s that delivery times out too. The
// link then pauses until the consumer settles that delivery, or has been silent for 10 × 30 s = 5 minutes.

const (
	// pauseTimeouts is the number of ack-timeouts of silence after which a paused link resumes, because the consumer may never
	// settle the awaited stale copy. The value is generous, because resuming too early sends yet more copies to a consumer that
	// is merely slow.
	pauseTimeouts = 10
	// maxIgnored is the number of messages that a consumer may ignore and still be probed. The value is small, because if the
	// consumer has in fact hung, the probes delay this many messages.
	maxIgnored = 2
	// maxExtension is the total time by which a consumer can postpone a delivery's timeout by asking for more time.
	maxExtension = 12 * time.Hour
)

// ackTimeout times the deliveries of one link. It is guarded by subscription.mu.
type ackTimeout struct {
	onTimer func() // called without a lock when the timer fires; runs ackTimeout.check

	limit       time.Duration // 0 if there is no timeout
	probation   bool
	awaitedCopy *delivery // the stale copy whose outcome ends the pause; nil unless the link is paused or probes
	// ignoredSeqs lists the seqs that were taken back in this probation, which the consumer may be ignoring. It becomes nil once
	// the consumer settles or extends a stale copy, which shows that the consumer is slow rather than idle.
	ignoredSeqs []uint64
	heldCopies  []*delivery // new copies of the ignored messages, held back while the link probes
	timer       *time.Timer

	// timed holds the consumer's deliveries in delivery order. The first entry is the delivery that the timeout runs for. Later
	// entries may already be settled or overdue (taken back).
	timed []*delivery
	// period measures how long timed[0] has been the oldest delivery, or how long a paused consumer has been silent.
	period timedPeriod
}

type timedPeriod struct {
	start time.Time
	// extension is the time from start until the consumer last asked for more time, at most maxExtension. That time does not
	// count toward the timeout.
	extension time.Duration
	// tailRead is how many bytes of the oldest delivery's tail had been read when the period began. The tail is the rest of a
	// large message, which is streamed to the consumer after the start.
	tailRead     uint64
	settledOther bool // the consumer has settled or extended a later delivery
}

// timeoutVerdict is the result of checking the oldest delivery against the ack-timeout.
type timeoutVerdict uint8

const (
	inTime timeoutVerdict = iota
	// messageIsStuck means that the consumer has settled other deliveries. Only the oldest delivery is taken back, and counts a
	// failure.
	messageIsStuck
	// consumerIsStuck means that the consumer has settled nothing. All deliveries are taken back, the oldest counts a failure,
	// and a probation starts.
	consumerIsStuck
	// consumerIsBehind means that the consumer is already on probation. The delivery is taken back without counting a failure,
	// and the link pauses or probes.
	consumerIsBehind
)

// setLimit applies a new ack-timeout. If the link had no timeout before, timing starts now for the link's existing deliveries,
// which are passed in unacked.
func (a *ackTimeout) setLimit(limit time.Duration, unacked map[uint64]*delivery) {
	before := a.limit
	a.limit = max(limit, 0)
	switch {
	case a.limit == before:
	case a.limit == 0:
		a.stop()
	case before == 0:
		// a.timed is not maintained while there is no timeout, so rebuild it in delivery order.
		for _, d := range unacked {
			if d.delivered && isTimed(d) {
				a.timed = append(a.timed, d)
			}
		}
		slices.SortFunc(a.timed, func(x, y *delivery) int { return cmp.Compare(x.ordinal, y.ordinal) })
		a.restart()
		a.arm()
	default:
		// Only the length of the timeout has changed. The current period continues.
		a.arm()
	}
}

func isTimed(d *delivery) bool { return d.outcome == nil && !d.overdue }

// stop ends the timing and the probation.
func (a *ackTimeout) stop() {
	a.timed = nil
	a.endProbation()
	if a.timer != nil {
		a.timer.Stop()
	}
}

// add appends to a.timed a delivery that the consumer is about to get. unacked is the number of the link's deliveries, from which
// add estimates how many entries of a.timed are still needed.
func (a *ackTimeout) add(d *delivery, unacked int) {
	if a.limit == 0 {
		return
	}
	if len(a.timed) > 64 && len(a.timed) > 2*unacked {
		// Remove the settled entries, which accumulate behind a delivery that stays unsettled. Do so only when they make up most
		// of a long list, so that the cost is amortized.
		a.timed = slices.DeleteFunc(a.timed, func(d *delivery) bool { return !isTimed(d) })
	}
	a.timed = append(a.timed, d)
	// Only the oldest delivery is timed. A later delivery is timed when advance reaches it.
	if len(a.timed) == 1 {
		a.restart()
		a.arm()
	}
}

// noteOutcome records that the consumer has settled d.
func (a *ackTimeout) noteOutcome(d *delivery) {
	if d.overdue {
		// The router itself settles a delivery that was taken back (see Consumer.Overdue), so this outcome shows no progress by
		// the consumer.
		return
	}
	a.period.settledOther = true
	a.endProbation()
}

func (a *ackTimeout) endProbation() {
	a.probation = false
	a.awaitedCopy = nil
	a.ignoredSeqs = nil
}

// noteLateOutcome records that the consumer has settled a stale copy: a delivery that was taken back, or that the leader has
// superseded by sending the message again.
func (a *ackTimeout) noteLateOutcome() {
	a.ignoredSeqs = nil
	switch {
	case a.isOnlyWaiting():
		a.period.start = time.Now() // the consumer is not silent, so restart the wait for a.awaitedCopy
	case a.probation:
		// Do not restart the period. The delivery on probation should time out and return to the subscription, instead of waiting
		// until the consumer has worked through all of the stale copies.
	default:
		// There are stale copies without a probation, as after a seek or an edge router's failover. They are ahead of the timed
		// deliveries in the consumer's prefetch, so the consumer could not start on the oldest timed delivery yet. Restart that
		// delivery's timeout.
		a.restart()
	}
}

// advance moves on to the next delivery if the oldest has been settled or taken back.
func (a *ackTimeout) advance() {
	if len(a.timed) == 0 || isTimed(a.timed[0]) {
		return
	}
	for len(a.timed) > 0 && !isTimed(a.timed[0]) {
		a.timed[0] = nil
		a.timed = a.timed[1:]
	}
	a.restart() // The timer is left at the earlier deadline. When it fires, ackTimeout.check sets it again.
}

func (a *ackTimeout) restart() {
	if len(a.timed) == 0 {
		return
	}
	a.period = timedPeriod{start: time.Now()}
	if tail := a.timed[0].tail; tail != nil {
		a.period.tailRead = tail.read
	}
}

// extend handles the consumer's request for more time for d. It restarts the timeout if d is the oldest delivery. The timeout of
// a later delivery has not started, so extending a later delivery only counts as a sign of progress.
func (a *ackTimeout) extend(d *delivery) {
	if len(a.timed) > 0 && a.timed[0] == d {
		a.period.extension = min(time.Since(a.period.start), maxExtension)
	} else {
		a.period.settledOther = true
	}
}

func (a *ackTimeout) isProbing() bool {
	return a.awaitedCopy != nil && len(a.ignoredSeqs) > 0 && len(a.ignoredSeqs) <= maxIgnored
}

func (a *ackTimeout) isPaused() bool { return a.awaitedCopy != nil && !a.isProbing() }

// isOnlyWaiting reports whether the link waits for the outcome of a.awaitedCopy, and has no delivery to time. a.period then
// measures how long the consumer has been silent.
func (a *ackTimeout) isOnlyWaiting() bool { return a.awaitedCopy != nil && len(a.timed) == 0 }

func (a *ackTimeout) remaining() time.Duration {
	elapsed := time.Since(a.period.start) - a.period.extension
	if a.isOnlyWaiting() {
		return pauseTimeouts*a.limit - elapsed
	}
	return a.limit - elapsed
}

// arm sets the timer to the end of the period.
func (a *ackTimeout) arm() {
	// The wait for a stale copy lasts pauseTimeouts ack-timeouts. Fire at least once per ack-timeout nevertheless, so that
	// checkAckTimeout can release a.heldCopies, which another consumer of a queue or shared subscription may be ready for.
	wait := min(a.remaining(), a.limit)
	switch {
	case len(a.timed) == 0 && a.awaitedCopy == nil:
	case a.timer == nil:
		a.timer = time.AfterFunc(wait, a.onTimer)
	default:
		a.timer.Reset(wait)
	}
}

// check returns the verdict on the oldest delivery, and the deliveries that must be taken back, which it marks as overdue.
func (a *ackTimeout) check() (verdict timeoutVerdict, overdue []*delivery) {
	if a.isOnlyWaiting() && a.remaining() <= 0 {
		a.endProbation()
	}
	defer a.arm()
	if len(a.timed) == 0 {
		return inTime, nil
	}
	oldest := a.timed[0]
	switch {
	case a.remaining() > 0:
		// The timer was set for an earlier period.
		return inTime, nil
	case oldest.tail != nil && oldest.tail.read > a.period.tailRead:
		// The consumer is still receiving this large message, and so cannot settle it yet.
		a.restart()
		return inTime, nil
	case a.probation:
		verdict = consumerIsBehind
		a.awaitedCopy = oldest
		a.period = timedPeriod{start: time.Now()}
	case a.period.settledOther:
		// The consumer is making progress, so the fault lies with this message.
		oldest.overdue = true
		a.advance()
		return messageIsStuck, []*delivery{oldest}
	default:
		verdict = consumerIsStuck
	}
	// Add to a.ignoredSeqs only if the probation starts now, or if the consumer has not settled or extended a stale copy during
	// the probation. noteLateOutcome sets the list to nil when the consumer does.
	isSilent := !a.probation || a.ignoredSeqs != nil
	// The consumer is at fault, so take back all of its deliveries.
	for _, d := range a.timed {
		if isTimed(d) {
			d.overdue = true
			d.probation = true
			// The later deliveries count no failure, because they only waited in the prefetch. On probation, even the oldest
			// delivery may have waited behind stale copies.
			d.uncounted = d != oldest || a.probation
			overdue = append(overdue, d)
			if isSilent && len(a.ignoredSeqs) <= maxIgnored && !slices.Contains(a.ignoredSeqs, d.seq) {
				a.ignoredSeqs = append(a.ignoredSeqs, d.seq)
			}
		}
	}
	a.timed = nil
	a.probation = true
	return verdict, overdue
}

// timeoutFlags returns the flags that the ack-timeout adds to the outcome o of d.
func timeoutFlags(d *delivery, o *rpc.OutcomeItem) (flags uint8) {
	if o.State != rpc.Modified && o.State != rpc.Released {
		// The flags matter only if the message goes back into the backlog, that is, if the outcome is modified or released.
		return 0
	}
	if d.probation {
		flags |= rpc.FlagOverdue
	}
	if d.uncounted && o.Flags&rpc.FlagFailed != 0 {
		flags |= rpc.FlagUncounted
	}
	return flags
}

// checkAckTimeout runs when the link's timer fires. It takes back the deliveries that ackTimeout.check finds overdue, and queues
// them to be reported to the consumer (Consumer.Overdue).
func (s *subscription) checkAckTimeout() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.phase != attached || s.ending.detached {
		return
	}
	verdict, overdue := s.ackTimeout.check()
	for _, d := range overdue {
		s.pending.overdue = append(s.pending.overdue, s.handle(d))
	}
	if verdict == consumerIsStuck {
		s.returnWaiting()
	}
	if s.req.Queue || s.isShared() {
		s.returnHeldCopies() // another consumer may be ready for the held messages
	}
	s.shard.markDirty(s) // Recompute the leader's credit, because a probation may have started or ended.
	if verdict != inTime {
		s.shard.markReady(s)
	}
}

// returnHeldCopies releases to the leader the copies that the link held back while probing.
func (s *subscription) returnHeldCopies() {
	for _, d := range s.ackTimeout.heldCopies {
		if d.outcome == nil {
			s.releaseUndelivered(d)
		}
	}
	s.ackTimeout.heldCopies = nil
}

// returnWaiting releases to the leader the deliveries that the consumer has not received yet. The consumer's credit that these
// deliveries had used becomes available again.
func (s *subscription) returnWaiting() {
	for _, d := range s.deliveries.waiting {
		s.releaseUndelivered(d)
	}
	s.credit.received -= uint64(len(s.deliveries.waiting))
	s.deliveries.waiting = nil
}

// LateOutcome implements store.Subscription.
func (s *subscription) LateOutcome(h store.Handle, state amqp.DeliveryState) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.phase != attached || s.shard == nil {
		return
	}
	s.ackTimeout.noteLateOutcome()
	o := rpc.OutcomeItem{Seq: h.Seq, Attempts: h.Count, Flags: rpc.FlagLate}
	hasFailed := false
	switch state.(type) {
	case amqp.Accepted:
		o.State = rpc.Accepted
		s.leader.unsentLate = append(s.leader.unsentLate, o)
	case amqp.Rejected:
		hasFailed = true
		o.State = rpc.Rejected
		o.Encoded = encodeOutcome(state, s.outcomeLimit())
		s.leader.unsentLate = append(s.leader.unsentLate, o)
	case amqp.Modified, amqp.Released, amqp.TransactionalState: // a transaction with a late outcome rolls back, which is a failure
		hasFailed = true
	}
	if awaited := s.ackTimeout.awaitedCopy; awaited != nil && s.handle(awaited) == h {
		s.ackTimeout.awaitedCopy = nil
		if hasFailed {
			// The consumer has reached the awaited delivery, and failed to process it. End the probation, so that the next
			// timeout counts as a failure. Otherwise a message that is always slow and always fails would never reach
			// max-deliveries.
			s.ackTimeout.endProbation()
		}
	}
	s.shard.markDirty(s)
}

// Extend implements store.Subscription.
func (s *subscription) Extend(h store.Handle) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if d := s.deliveries.unsettled(h); d != nil {
		s.ackTimeout.extend(d)
	} else {
		s.ackTimeout.noteLateOutcome() // the consumer is working on a stale copy
	}
}
