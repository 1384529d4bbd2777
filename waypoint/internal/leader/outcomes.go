package leader

import (
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/queue"
	"github.com/posthouse/posthouse/waypoint/internal/dispatch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// outcomeQueue replicates the outcomes (accepted, rejected, released or modified) that consumers give to their deliveries, and
// that the consumers' routers send to this shard leader. Each subscription has a cursor, which is the leader's state for that
// subscription. An outcome takes three steps:
//
//  1. outcomeQueue.add passes the outcome to the cursor's core (the dispatch.Cursor that tracks the deliveries).
//  2. outcomeQueue.collect adds the outcome to the next batch, which the leader proposes to Raft as one command.
//  3. outcomeQueue.applied acknowledges the outcome to the router, after that command has been applied.
//
// An outcome that changes no replicated state is acknowledged at once, in step 1. A batch with only accepted outcomes that nobody
// waits for is held for a while after step 2; see batch.Hold.
type outcomeQueue struct {
	*env
	dispatcher *dispatcher
	isRefusing func(sub, feed uint64) bool // see pressure.Backpressure.IsRefusing

	queue           []*cursor // cursors with outcomes to propose
	annotationBytes int64     // the size of the message annotations that the queued outcomes carry
	// warned is set once discarding annotations has been logged, and is cleared when annotationBytes falls to 0.
	warned bool

	proposed            []*cursor
	proposedDeadLetters []proposedDeadLetter
	acking              []*member // the consumers whose member.acks are to be sent by applied
}

// cursorOutcomes is a cursor's state in the outcomeQueue.
type cursorOutcomes struct {
	queued      bool              // in outcomeQueue.queue
	proposed    bool              // in outcomeQueue.proposed
	annotations map[uint64][]byte // by seq, the encoded annotations of the outcomes that are not proposed yet
}

// proposedDeadLetter is a message that the command in flight flags as a dead letter. Its move to the dead-letter address starts
// when the command is applied.
type proposedDeadLetter struct {
	cursor  *cursor
	message dispatch.Message
	cause   model.Cause
}

// add handles outcomes from an attached link.
func (q *outcomeQueue) add(l *link, m *rpc.Outcome) {
	c := l.cursor
	core := q.dispatcher.coreOf(c)
	ack := rpc.OutcomeAck{Sub: l.sub, Gen: l.gen}
	ignored := rpc.OutcomeAck{Sub: l.sub, Gen: l.gen, Ignored: true}
	overdue := false
	for i := range m.Items {
		o := &m.Items[i]
		e := core.Delivery(l.member.consumer, o.Seq, o.Attempts)
		if o.Flags == rpc.FlagsGapOmitted {
			// This item is a notice, not an outcome, so the delivery stays in flight. Take back only its gap report, so that a
			// later delivery carries the report. If the delivery has already ended, its report was taken back at that time.
			if e != nil {
				c.gaps.Returned(&e.GapTicket)
			}
			continue
		}
		q.metrics.Outcomes.WithLabelValues(o.State.String()).Inc()
		id := rpc.DeliveryID{Seq: o.Seq, Attempts: o.Attempts}
		switch {
		case o.Flags&rpc.FlagLate != 0:
			q.settleLate(c, l.member.consumer, o)
		case e == nil:
			// The message was dropped or has gone to another link, or the outcome is for an earlier attempt.
			ignored.Items = append(ignored.Items, id)
		case e.State == dispatch.Settling:
			// The outcome is already being committed, and the router has resent it in a new session. The acknowledgement follows
			// that commit.
		default:
			// The router sets FlagOverdue when an ack-timeout has put or kept the link on probation (one delivery at a time).
			overdue = overdue || o.Flags&rpc.FlagOverdue != 0
			// Remember whether the consumer missed the ack-timeout, for the stall report (stalls.go). Ignore a released outcome,
			// because the router also releases deliveries that the consumer has never seen.
			if o.State != rpc.Released {
				l.lastOutcomeOverdue = o.Flags&rpc.FlagOverdue != 0
			}
			if mustCommit := q.settle(c, e, o); !mustCommit {
				ack.Items = append(ack.Items, id)
			}
		}
	}
	if len(ignored.Items) > 0 {
		l.session.Send(&ignored)
	}
	if len(ack.Items) > 0 {
		l.session.Send(&ack)
	}
	// A consumer that has exceeded the ack-timeout may be hung, so let other consumers take over its message groups and its role
	// as an active consumer. An exclusive cursor has no other consumers.
	if overdue && c.shared {
		core.Demote(l.member.consumer)
	}
	if core.Queued() > 0 {
		q.schedule(c)
	}
	if !l.acksMayWait {
		q.dispatcher.hold.Release()
	}
	q.dispatcher.wake(c)
}

// settleLate passes a late outcome to the core. An outcome is late if consumer x accepts or rejects a delivery that the
// ack-timeout has already revoked. A late rejection takes effect only if the message is waiting to be sent again, and no
// transaction has locked it (see dispatch.Cursor.Reclaim).
func (q *outcomeQueue) settleLate(c *cursor, x *dispatch.Consumer, o *rpc.OutcomeItem) {
	switch e := c.core.PastDelivery(x, o.Seq, o.Attempts); {
	case e == nil:
	case o.State == rpc.Accepted:
		// The message may since have been redelivered with a gap report (a notice of dropped messages) attached. x has accepted
		// the earlier delivery, so its acceptance does not acknowledge that report, which must be sent again.
		c.gaps.Returned(&e.GapTicket)
		c.core.AcceptLate(x, e)
	case c.core.Reclaim(x, e):
		q.settle(c, e, o)
	}
}

// schedule makes the next batch collect a cursor's outcomes, and record which gap reports the consumers have acknowledged.
func (q *outcomeQueue) schedule(c *cursor) {
	if !c.outcomes.queued {
		c.outcomes.queued = true
		q.queue = append(q.queue, c)
	}
}

// settle passes one outcome to the core, and reports whether the outcome has to be committed.
func (q *outcomeQueue) settle(c *cursor, e *dispatch.Entry, o *rpc.OutcomeItem) (mustCommit bool) {
	switch {
	case o.State == rpc.Accepted:
		q.metrics.Accepted(q.epoch.Now().UnixMilli() - e.SentAt)
		return c.core.Settle(e, dispatch.Outcome{Result: dispatch.Accepted})
	case o.State == rpc.Rejected:
		c.gaps.Returned(&e.GapTicket)
		// Keep the outcome's annotations only if the message becomes a dead letter. Otherwise the message is dropped, and nobody
		// would see them.
		if q.hasDeadLetterAddress(c, model.CauseRejected) {
			q.queueAnnotations(c, o)
		}
		return c.core.Settle(e, dispatch.Outcome{Result: dispatch.Rejected})
	}
	// The outcome is released or modified, so the message returns to the backlog.
	q.dispatcher.returned(c, e)
	if o.Flags&rpc.FlagOversized != 0 {
		// The message exceeds the client's max-message-size, so the router has given it back unsent. There is no delivery attempt
		// to commit.
		if !c.warnedOversized {
			c.warnedOversized = true
			q.log.Warn("a message exceeds its receiver's max-message-size; it stays stored",
				"subscription", c.name, "seq", o.Seq, "bytes", o.Size, "max-message-size", o.Limit)
		}
		c.core.Oversized(e, dispatch.Oversize{Size: o.Size, Limit: o.Limit})
		return false
	}
	if c.forwards && o.State == rpc.Released {
		// The consumer is a forwarding rule, which paces its own retries. So make the message available at once, because a
		// redelivery delay would keep the rule waiting after its problem is solved.
		e.Redelivered = true
		c.core.Lost(e)
		return false
	}
	isModified := o.State == rpc.Modified
	failed := isModified && o.Flags&rpc.FlagFailed != 0
	return c.core.Settle(e, dispatch.Outcome{
		Result:    dispatch.Returned,
		Failed:    failed,
		Counted:   failed && o.Flags&rpc.FlagUncounted == 0,
		Refused:   isModified && o.Flags&rpc.FlagUndeliverable != 0,
		Annotated: isModified && q.queueAnnotations(c, o),
		Abandoned: o.Flags&rpc.FlagAbandoned != 0,
		Delay:     o.Delay,
	})
}

func (q *outcomeQueue) hasDeadLetterAddress(c *cursor, cause model.Cause) bool {
	return c.movesDrops(q.cfg, cause)
}

// queueAnnotations queues the annotations of a modified or rejected outcome for the next batch. It returns false if nothing was
// queued.
func (q *outcomeQueue) queueAnnotations(c *cursor, o *rpc.OutcomeItem) bool {
	if len(o.Encoded) == 0 || len(o.Encoded) > rpc.MaxOutcomeBytes {
		return false
	}
	values := message.DecodeAnnotations(o.Encoded)
	if cur, _ := q.machine.Cursor(c.sub); cur.Limits.MaxFailures() == 0 {
		// The consumer's error text is shown only once a message has reached max-deliveries. This subscription has no such limit,
		// so do not store the text.
		delete(values, amqp.AnnotationDeliveryError)
	}
	encoded := message.EncodeAnnotations(values)
	if encoded == nil {
		return false
	}
	hasMemory := q.annotationBytes+int64(len(encoded)) <= q.cfg.ReadBytes
	if !hasMemory || !q.hasDiskForAnnotations(c.sub) {
		// The leader cannot slow outcomes down, so the only way to bound the annotations is to discard some. The rest of the
		// outcome still takes effect.
		if !q.warned {
			q.warned = true
			q.log.Warn("memory or disk space is low; discarding the annotations of some outcomes", "subscription", c.name)
		}
		return false
	}
	if c.outcomes.annotations == nil {
		c.outcomes.annotations = map[uint64][]byte{}
	}
	// Annotations may already be queued for this message, if a seek has canceled the outcome of an earlier delivery before that
	// outcome was proposed. Replace them, and subtract their size.
	q.annotationBytes += int64(len(encoded) - len(c.outcomes.annotations[o.Seq]))
	c.outcomes.annotations[o.Seq] = encoded
	return true
}

// discardAnnotations releases a cursor's queued annotations.
func (q *outcomeQueue) discardAnnotations(c *cursor) {
	for _, encoded := range c.outcomes.annotations {
		q.annotationBytes -= int64(len(encoded))
	}
	c.outcomes.annotations = nil
	q.warned = q.warned && q.annotationBytes > 0
}

// collect adds queued outcomes to the batch until the batch is half full.
func (q *outcomeQueue) collect(b *batch.Batch) {
	done := 0
	for done < len(q.queue) && q.hasRoom(b) {
		c := q.queue[done]
		done++
		if q.dispatcher.isLive(c) {
			q.collectCursor(b, c)
			if c.core.Queued() > 0 {
				// The batch is out of room. Move c behind the other cursors, or its consumers could fill every batch with
				// outcomes and starve the others (G15).
				q.queue = append(q.queue, c)
				break
			}
		}
		// c has no more outcomes to collect, so any annotations that are left belong to outcomes that will never be committed.
		c.outcomes.queued = false
		q.discardAnnotations(c)
	}
	q.queue = slices.Delete(q.queue, 0, done)
	if len(q.queue) > 0 {
		q.dispatcher.hold.Release() // the remaining outcomes need the next batch
	}
}

func (q *outcomeQueue) hasRoom(b *batch.Batch) bool { return b.Size < q.cfg.CommandBytes/2 }

// collectCursor adds one cursor's outcomes to the batch, merging adjacent messages into ranges.
func (q *outcomeQueue) collectCursor(b *batch.Batch, c *cursor) {
	if c.core.Queued() == 0 && !c.gaps.HasAck() {
		return
	}
	// While a backlog is full, new messages are refused or dropped until committed outcomes have made room. The backlog may have
	// become full after the outcomes arrived, through the command that was then in flight.
	if isFull := c.end != noEnd || q.isRefusing(c.sub, c.feed.id); isFull {
		q.dispatcher.hold.Release()
	}
	var rejected, exhausted []shard.Range
	change := b.Change(c.sub)
	settle := func(ranges *[]shard.Range, e *dispatch.Entry) {
		before := len(*ranges)
		*ranges = shard.AppendRange(*ranges, e.Range())
		b.Size += (len(*ranges) - before) * batch.RangeBytes
		change.Settled = change.Settled.Add(e.Range().Totals())
		change.Outcomes++
	}
	q.dispatcher.coreOf(c).Propose(func(e *dispatch.Entry) bool {
		if !q.hasRoom(b) {
			return false
		}
		switch result := e.Outcome.Result; {
		case result == dispatch.Accepted:
			b.Ack(c.sub, e.Range())
			c.gaps.Accepted(&e.GapTicket)
		case result == dispatch.Returned:
			q.collectReturn(b, c, e)
		case q.hasDeadLetterAddress(c, causeOf(result)):
			// From here on, the result is Rejected or Exhausted (max-deliveries is reached). Without a dead-letter address, the
			// cases below drop the message.
			q.collectDeadLetter(b, c, e)
		case result == dispatch.Rejected:
			settle(&rejected, e)
		default:
			settle(&exhausted, e)
		}
		return true
	})
	if len(rejected) > 0 {
		b.Discard(c.sub, model.CauseRejected, rejected)
	}
	if len(exhausted) > 0 {
		b.Discard(c.sub, model.CauseMaxDeliveries, exhausted)
	}
	if c.gaps.HasAck() {
		b.Cmd.AckGap = append(b.Cmd.AckGap, &shard.AckGap{Sub: c.sub, Version: c.gaps.TakeAck()})
	}
	if !c.outcomes.proposed {
		c.outcomes.proposed = true
		b.Size += batch.RangesBytes(0)
		q.proposed = append(q.proposed, c)
	}
}

// causeOf returns the cause for a result that is Rejected or Exhausted.
func causeOf(result dispatch.Result) model.Cause {
	if result == dispatch.Rejected {
		return model.CauseRejected
	}
	return model.CauseMaxDeliveries
}

// collectReturn adds to the batch the new delivery counts, the retry time and the annotations of a message that goes back to the
// backlog.
func (q *outcomeQueue) collectReturn(b *batch.Batch, c *cursor, e *dispatch.Entry) {
	switch {
	case e.Outcome.Counted:
		addFailure(b, c, e, e.Attempts+1, e.Failures+1)
	case e.Outcome.Failed:
		addFailure(b, c, e, e.Attempts+1, e.Failures)
	case e.Outcome.Delay != 0:
		// The consumer has asked for a redelivery delay without failing the delivery. The counts stay the same, but addFailure
		// also stores the retry time (e.RetryAt), which a new leader must know.
		addFailure(b, c, e, e.Attempts, e.Failures)
	}
	q.collectAnnotations(b, c, e.Seq)
}

// collectDeadLetter flags a message as a pending dead letter, so that no leader dispatches the message again. The message stays
// in the backlog until the move is complete.
func (q *outcomeQueue) collectDeadLetter(b *batch.Batch, c *cursor, e *dispatch.Entry) {
	flag := shard.FlagExhausted
	if e.Outcome.Result == dispatch.Rejected {
		flag = shard.FlagRejected
	}
	addFailure(b, c, e, e.Attempts+1, (e.Failures+1)|flag)
	q.collectAnnotations(b, c, e.Seq) // the annotations may contain the consumer's error
	q.proposedDeadLetters = append(q.proposedDeadLetters, proposedDeadLetter{c, e.Message, causeOf(e.Outcome.Result)})
}

// addFailure adds an unsuccessful delivery to the batch, with the message's new counts.
func addFailure(b *batch.Batch, c *cursor, e *dispatch.Entry, attempts, failures uint32) {
	b.Cmd.FailDelivery = append(b.Cmd.FailDelivery, shard.FailDelivery{
		Sub: c.sub, Seq: e.Seq, Count: attempts, Failures: failures, RetryAt: e.RetryAt,
	})
	b.Size += batch.OpBytes
}

// collectAnnotations adds a message's queued annotations to the batch, merged with the stored annotations.
func (q *outcomeQueue) collectAnnotations(b *batch.Batch, c *cursor, seq uint64) {
	encoded := c.outcomes.annotations[seq]
	if encoded == nil {
		return
	}
	delete(c.outcomes.annotations, seq)
	q.annotationBytes -= int64(len(encoded))
	encoded = q.withStoredAnnotations(c.sub, seq, encoded)
	b.Cmd.Annotate = append(b.Cmd.Annotate, &shard.Annotate{Sub: c.sub, Seq: seq, Annotations: encoded})
	b.Size += len(encoded) + batch.OpBytes
}

// applied is called when the batch's command has been applied. It acknowledges the outcomes to the routers, and calls move for
// each message that the command has flagged as a dead letter.
func (q *outcomeQueue) applied(move func(*cursor, *dispatch.Entry, model.Cause)) {
	for _, c := range q.proposed {
		c.outcomes.proposed = false
		q.dispatcher.coreOf(c).Committed(func(e *dispatch.Entry) {
			q.queueAck(e)
			if e.Outcome.Result == dispatch.Returned {
				// Expiry checks skip a message while its outcome is being committed, so check the message now.
				q.dispatcher.recheckExpiry(c, e)
			}
		})
		if c.core.Queued() > 0 {
			q.schedule(c)
		}
		q.dispatcher.changed(c)
	}
	for _, m := range q.acking {
		m.link.session.SendOutcomeAck(&rpc.OutcomeAck{Sub: m.link.sub, Gen: m.gen, Items: m.acks})
		m.acks = nil
	}
	for i := range q.proposedDeadLetters {
		x := &q.proposedDeadLetters[i]
		// The call of Committed above has discarded the core's entry for the message. Track the message again, because it stays
		// in the backlog until it is moved.
		move(x.cursor, x.cursor.core.Track(&x.message), x.cause)
	}
	q.proposed = queue.Emptied(q.proposed)
	q.acking = queue.Emptied(q.acking)
	q.proposedDeadLetters = queue.Emptied(q.proposedDeadLetters)
}

// queueAck adds a committed outcome to the next OutcomeAck for the consumer's link.
func (q *outcomeQueue) queueAck(e *dispatch.Entry) {
	m := memberOf(e.Consumer())
	if m == nil || m.link == nil {
		// The consumer has no link at the moment. If the router reattaches, it resends the outcome.
		return
	}
	if len(m.acks) == 0 {
		q.acking = append(q.acking, m)
	}
	m.acks = append(m.acks, deliveryID(e))
}

// hasDiskForAnnotations reports whether a subscription may store further annotations. It may not while low disk space limits the
// subscription (DiskLimit) or the user who is charged for it (DiskShare). Annotations do not count toward the backlog, so without
// this check one user's annotations could fill the disks in spite of those limits (guarantee G15).
func (e *env) hasDiskForAnnotations(sub uint64) bool {
	cur, _ := e.machine.Cursor(sub)
	share := e.cfg.DiskShare()
	exceedsShare := share != nil && share.User == cur.Payer
	return cur.Status.DiskLimit == 0 && !exceedsShare
}

// withStoredAnnotations returns a message's stored annotations merged with new ones. The read blocks the leader's loop, but
// probably hits the cache, because the message was recently read for its delivery.
func (e *env) withStoredAnnotations(sub, seq uint64, encoded []byte) []byte {
	if e.machine.AnnotationVersion(sub, seq) == 0 {
		return encoded
	}
	stored, _, err := e.machine.Annotations(sub, seq)
	if err != nil {
		e.log.Error("cannot read a message's annotations", "subscription", sub, "seq", seq, "error", err)
	}
	return message.MergeAnnotations(stored, encoded)
}
