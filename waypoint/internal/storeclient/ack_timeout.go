package storeclient

import (
	"cmp"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// The router enforces the ack-timeout, not the shard's leader: only the router knows when its consumer got a delivery,
// and it keeps knowing across leader changes.
//
// The timeout runs for the link's oldest unsettled delivery, from when it became the oldest. Timing every delivery from
// when it was sent was rejected, because that fails the messages that merely wait in a healthy consumer's prefetch.
// What a timeout means depends on what the consumer did meanwhile; see timeoutVerdict.
//
// A consumer cannot be made to drop its prefetch. After its deliveries were taken back, it still works through the stale
// copies, and would get to a new delivery only long after the timeout. So it is on probation: it has one delivery at a
// time, whose timeouts count no failure, until it settles one in time. The link enforces that through the credit that
// it gives the leader.
//
// If that one delivery times out too, the link is paused until the consumer has got to it. Sending another at each
// timeout would fill a slow consumer's prefetch with copies faster than it works them off. The stale copies are not
// wasted meanwhile, because accepting one still counts (G16).
//
// A silent consumer may instead be idle, because its handler never settles certain messages. Only another message can
// tell. So while it has ignored just a few, the link probes instead of pausing: it holds back the copies of those, and
// delivers the others one at a time (G14).

const (
	// pauseTimeouts is after how many ack-timeouts of silence the link stops waiting for a stale copy, which the consumer
	// may never settle. A consumer that is only slow then gets more copies, so this is generous.
	pauseTimeouts = 10
	// maxIgnored is how many messages a consumer may ignore and still be probed. A hung one delays as many.
	maxIgnored = 2
	// maxExtension is how long after the start of its period a delivery can still be extended.
	maxExtension = 12 * time.Hour
)

// ackTimeout times the deliveries of one link. It is guarded by subscription.mu.
type ackTimeout struct {
	onTimer func() // called without a lock when check may have a verdict

	limit       time.Duration // 0 if there is no timeout
	probation   bool
	awaitedCopy *delivery   // the stale copy whose outcome ends the pause; nil unless the link is paused or probes
	ignoredSeqs []uint64    // the seqs taken back in this probation; nil once the consumer has proved to be at work on them
	heldCopies  []*delivery // the copies of those that the leader has sent while the link probes
	timer       *time.Timer

	// timed holds the consumer's deliveries in the order in which it got them. The first is neither settled nor overdue.
	timed []*delivery
	// period is the time for which the first of timed has been the oldest, or for which a paused consumer has been silent.
	period timedPeriod
}

type timedPeriod struct {
	start        time.Time
	extension    time.Duration // from start until the consumer last asked for more time
	tailRead     uint64        // how many bytes of the oldest delivery's tail had been read at start
	settledOther bool          // the consumer has settled or extended a later delivery
}

// timeoutVerdict says what follows from the state of the oldest delivery.
type timeoutVerdict uint8

const (
	inTime timeoutVerdict = iota
	// messageIsStuck: the consumer has settled others. Only the oldest is taken back, and counts a failure.
	messageIsStuck
	// consumerIsStuck: it has settled nothing. All are taken back, the oldest counts a failure, and a probation starts.
	consumerIsStuck
	// consumerIsBehind: it is on probation. The delivery is taken back uncounted, and the link pauses or probes.
	consumerIsBehind
)

// setLimit applies a new ack-timeout. If there was none before, it runs from now for the deliveries in unacked.
func (a *ackTimeout) setLimit(limit time.Duration, unacked map[uint64]*delivery) {
	before := a.limit
	a.limit = max(limit, 0)
	switch {
	case a.limit == before:
	case a.limit == 0:
		a.stop()
	case before == 0:
		// Nothing was timed so far, so rebuild the order in which the consumer got its deliveries.
		for _, d := range unacked {
			if d.delivered && isTimed(d) {
				a.timed = append(a.timed, d)
			}
		}
		slices.SortFunc(a.timed, func(x, y *delivery) int { return cmp.Compare(x.ordinal, y.ordinal) })
		a.restart()
		a.arm()
	default:
		// Only the length has changed. The current period keeps its start.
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

// add begins to time a delivery that the consumer is about to get. unacked is the number of the link's deliveries.
func (a *ackTimeout) add(d *delivery, unacked int) {
	if a.limit == 0 {
		return
	}
	if len(a.timed) > 64 && len(a.timed) > 2*unacked {
		// Settled entries pile up behind one that stays unsettled.
		a.timed = slices.DeleteFunc(a.timed, func(d *delivery) bool { return !isTimed(d) })
	}
	a.timed = append(a.timed, d)
	// Only the oldest delivery is timed. A later one waits until advance reaches it.
	if len(a.timed) == 1 {
		a.restart()
		a.arm()
	}
}

// noteOutcome records that the consumer has settled d.
func (a *ackTimeout) noteOutcome(d *delivery) {
	if d.overdue {
		return // this is the router's answer to Consumer.Overdue
	}
	a.period.settledOther = true
	a.endProbation()
}

func (a *ackTimeout) endProbation() {
	a.probation = false
	a.awaitedCopy = nil
	a.ignoredSeqs = nil
}

// noteLateOutcome records that the consumer has settled a delivery that was taken back or superseded.
func (a *ackTimeout) noteLateOutcome() {
	a.ignoredSeqs = nil
	switch {
	case a.isOnlyWaiting():
		a.period.start = time.Now()
	case a.probation:
		// The period keeps running, so that the message does not wait behind all of the stale copies.
	default:
		// That delivery was ahead of the timed ones in the consumer's prefetch, as after a seek or an edge's failover.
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
	a.restart() // the timer fires early, and check sets it again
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

// extend gives d a whole timeout from now, if it is the oldest delivery. The time of the others has not begun.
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

// isOnlyWaiting reports whether the period measures the wait for a stale copy, and no delivery.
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
	wait := min(a.remaining(), a.limit) // held copies are due after one timeout
	switch {
	case len(a.timed) == 0 && a.awaitedCopy == nil:
	case a.timer == nil:
		a.timer = time.AfterFunc(wait, a.onTimer)
	default:
		a.timer.Reset(wait)
	}
}

// check judges the oldest delivery. It marks the deliveries that must be taken back as overdue, and returns them.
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
		// The consumer cannot settle a large message that it is still receiving.
		a.restart()
		return inTime, nil
	case a.probation:
		verdict = consumerIsBehind
		a.awaitedCopy = oldest
		a.period = timedPeriod{start: time.Now()}
	case a.period.settledOther:
		// The consumer works, so the fault lies with this one message.
		oldest.overdue = true
		a.advance()
		return messageIsStuck, []*delivery{oldest}
	default:
		verdict = consumerIsStuck
	}
	isSilent := !a.probation || a.ignoredSeqs != nil
	// The consumer is at fault, so take back all of its deliveries.
	for _, d := range a.timed {
		if isTimed(d) {
			d.overdue = true
			d.probation = true
			// The later deliveries only waited in the prefetch. On probation, even the oldest may wait behind stale
			// copies.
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
		// The flags apply only to a message that returns to the subscription.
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

// checkAckTimeout acts on the verdict about the oldest delivery.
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
		s.returnHeldCopies() // another consumer may want them by now
	}
	s.shard.markDirty(s) // the leader's credit depends on the probation
	if verdict != inTime {
		s.shard.markReady(s)
	}
}

// returnHeldCopies returns the copies that the link has held back while it probed.
func (s *subscription) returnHeldCopies() {
	for _, d := range s.ackTimeout.heldCopies {
		if d.outcome == nil {
			s.releaseUndelivered(d)
		}
	}
	s.ackTimeout.heldCopies = nil
}

// returnWaiting returns the deliveries that the consumer has not got yet. They use none of its credit.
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
	case amqp.Modified, amqp.Released, amqp.TransactionalState: // a transaction with a late outcome rolls back
		hasFailed = true
	}
	if awaited := s.ackTimeout.awaitedCopy; awaited != nil && s.handle(awaited) == h {
		s.ackTimeout.awaitedCopy = nil
		if hasFailed {
			// The next timeout must count, or a slow job that fails would never reach max-deliveries.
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
		s.ackTimeout.noteLateOutcome() // the consumer is at work on a stale copy
	}
}
