package leader

import (
	"slices"

	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
	"github.com/posthouse/posthouse/waypoint/model"
)

// outcomeQueue commits the outcomes of deliveries. An outcome that changes replicated state moves its delivery from
// stageSent to stageSettling, then to stageProposed, and is acknowledged when its batch is applied. Any other outcome
// is acknowledged at once.
type outcomeQueue struct {
	*env
	dispatcher *dispatcher
	notifier   *statusNotifier

	queue           []*cursor // have deliveries in stageSettling
	annotationBytes int64     // of all queued annotations
	warned          bool      // annotations have been discarded since annotationBytes was last 0

	proposed []*cursor
}

// cursorOutcomes is a cursor's state in the outcomeQueue.
type cursorOutcomes struct {
	queued      bool              // in outcomeQueue.queue
	annotations map[uint64][]byte // by seq, the encoded annotations of outcomes in stageSettling
}

// add handles outcomes from an attached link. A release needs no command: a leader that does not know about it also
// redelivers the message.
func (q *outcomeQueue) add(l *link, m *rpc.Outcome) {
	c := l.cursor
	ack, overdue := rpc.OutcomeAck{Sub: l.sub, Gen: l.gen}, false
	for i := range m.Items {
		o := &m.Items[i]
		q.metrics.outcomes.WithLabelValues(o.State.String()).Inc()
		id := rpc.DeliveryID{Seq: o.Seq, Attempts: o.Attempts}
		dl := c.deliveries.find(o.Seq)
		if dl != nil && l.member != nil && dl.member != l.member.id {
			dl = nil // it belongs to another link by now
		}
		if dl != nil && dl.attempts == o.Attempts && (dl.stage == stageSettling || dl.stage == stageProposed) {
			continue // repeated in a new session; the first copy will be acknowledged
		}
		if dl == nil || dl.stage != stageSent || dl.attempts != o.Attempts {
			ack.Items = append(ack.Items, id) // the message was dropped, or the outcome is for an earlier attempt
			continue
		}
		dl.counted = o.Flags&(rpc.FlagFailed|rpc.FlagUncounted) == rpc.FlagFailed
		l.justFailed = l.justFailed || dl.counted
		overdue = overdue || o.Flags&rpc.FlagOverdue != 0
		switch {
		case o.State == rpc.Accepted:
			q.enqueue(c, dl, outcomeAck)
		case o.State == rpc.Rejected:
			if q.hasDeadLetterAddress(c, outcomeReject) {
				q.queueAnnotations(c, o)
			}
			q.enqueue(c, dl, outcomeReject)
		case q.dispatcher.exhausted(c, dl.seq, 0):
			q.enqueue(c, dl, outcomeExhausted)
		case o.Flags&rpc.FlagOversized != 0:
			q.dispatcher.putBackOversized(c, dl, o)
			ack.Items = append(ack.Items, id)
		case q.queueAnnotations(c, o) || o.State == rpc.Modified && o.Flags&rpc.FlagFailed != 0:
			q.enqueue(c, dl, modifiedOutcome(o.Flags))
		default: // released, or modified with neither a failure nor annotations
			undeliverable := o.State == rpc.Modified && o.Flags&rpc.FlagUndeliverable != 0
			if !undeliverable && !l.justFailed { // after a rollback, Qpid JMS releases all that it has prefetched
				q.dispatcher.backOff(c, dl)
			}
			q.dispatcher.putBack(c, dl, undeliverable)
			ack.Items = append(ack.Items, id)
		}
	}
	if len(ack.Items) > 0 {
		l.session.send(&ack)
	}
	if overdue && l.member != nil {
		q.dispatcher.startProbation(c, l.member)
	}
	q.dispatcher.wake(c)
}

func (q *outcomeQueue) hasDeadLetterAddress(c *cursor, o outcome) bool {
	return movesDrops(q.cfg, c.name, c.topic.view.Address, o.cause())
}

// modifiedOutcome classifies a modified outcome that has a failure or annotations.
func modifiedOutcome(flags uint8) outcome {
	switch flags & (rpc.FlagFailed | rpc.FlagUndeliverable) {
	case rpc.FlagFailed:
		return outcomeFail
	case rpc.FlagFailed | rpc.FlagUndeliverable:
		return outcomeFailPark
	case rpc.FlagUndeliverable:
		return outcomeAnnotatePark
	}
	return outcomeAnnotate
}

// enqueue queues an outcome for the next batch.
func (q *outcomeQueue) enqueue(c *cursor, dl *delivery, o outcome) {
	dl.outcome = o
	if o.redelivers() {
		c.pendingRedeliveries++
	}
	if c.group != nil {
		c.group.settling(dl)
	}
	c.deliveries.setStage(dl, stageSettling)
	q.schedule(c)
}

// schedule has the next batch collect the cursor's outcomes and the acknowledgement of its gap.
func (q *outcomeQueue) schedule(c *cursor) {
	if !c.outcomes.queued {
		c.outcomes.queued = true
		q.queue = append(q.queue, c)
	}
}

// queueAnnotations retains an outcome's annotations for the next batch, and reports whether it did.
func (q *outcomeQueue) queueAnnotations(c *cursor, o *rpc.OutcomeItem) bool {
	if o.State != rpc.Modified && o.State != rpc.Rejected || len(o.Encoded) == 0 || len(o.Encoded) > rpc.MaxOutcomeBytes {
		return false
	}
	encoded := encodeAnnotations(decodeAnnotations(o.Encoded))
	if encoded == nil {
		return false
	}
	hasMemory := q.annotationBytes+int64(len(encoded)) <= q.cfg.ReadBytes
	if !hasMemory || !q.hasDiskForAnnotations(c.sub) {
		// Outcomes have no flow control, so the only way to bound the annotations is to redeliver without them.
		if !q.warned {
			q.warned = true
			q.log.Warn("memory or disk is short; discarding the annotations of some outcomes", "subscription", c.name)
		}
		return false
	}
	if c.outcomes.annotations == nil {
		c.outcomes.annotations = map[uint64][]byte{}
	}
	c.outcomes.annotations[o.Seq] = encoded
	q.annotationBytes += int64(len(encoded))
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

// collect adds queued outcomes to the batch until it is half full.
func (q *outcomeQueue) collect(b *batch) {
	done := 0
	for done < len(q.queue) && b.size < q.cfg.CommandBytes/2 {
		c := q.queue[done]
		done++
		if q.dispatcher.isLive(c) && c.deliveries.count(stageSettling) > 0 {
			q.collectCursor(b, c)
			if c.deliveries.count(stageSettling) > 0 {
				// The others go first, because its consumers may send outcomes as fast as batches take them (G15).
				q.queue = append(q.queue, c)
				break
			}
		}
		if c.gaps.hasAck() {
			b.cmd.AckGap = append(b.cmd.AckGap, &shard.AckGap{Sub: c.sub, Version: c.gaps.takeAck()})
			b.change(c.sub) // refreshes the status of its links
		}
		c.outcomes.queued = false
		q.discardAnnotations(c)
	}
	q.queue = slices.Delete(q.queue, 0, done)
}

// collectCursor adds one cursor's outcomes to the batch, merging adjacent messages into ranges.
func (q *outcomeQueue) collectCursor(b *batch, c *cursor) {
	var acked, rejected, exhausted []shard.Range
	change := b.change(c.sub)
	c.deliveries.each(func(dl *delivery) {
		if dl.stage != stageSettling || c.outcomes.annotations[dl.seq] != nil && b.size >= q.cfg.CommandBytes/2 {
			return // annotations can be large, so they wait for the next batch
		}
		c.deliveries.setStage(dl, stageProposed)
		q.checkMaxDeliveries(c, dl)
		switch dl.outcome {
		case outcomeAck:
			acked = shard.AppendRange(acked, dl.asRange())
			c.gaps.accepted(&dl.gapTicket)
			change.settled = change.settled.Add(dl.asRange().Totals())
		case outcomeReject, outcomeExhausted:
			if dl.deadLetter = q.hasDeadLetterAddress(c, dl.outcome); dl.deadLetter {
				q.collectDeadLetter(b, c, dl)
				break
			}
			change.settled = change.settled.Add(dl.asRange().Totals())
			if dl.outcome == outcomeReject {
				rejected = shard.AppendRange(rejected, dl.asRange())
			} else {
				exhausted = shard.AppendRange(exhausted, dl.asRange())
			}
		default:
			if dl.outcome.fails() {
				failures := q.machine.Failures(c.sub, dl.seq)
				if dl.counted {
					failures++
				}
				addFailure(b, c, dl, failures)
			}
			q.collectAnnotations(b, c, dl.seq)
		}
	})
	if len(acked) > 0 {
		b.cmd.Ack = append(b.cmd.Ack, shard.Ack{Sub: c.sub, Ranges: acked})
	}
	if len(rejected) > 0 {
		b.discard(c.sub, model.CauseRejected, rejected)
	}
	if len(exhausted) > 0 {
		b.discard(c.sub, model.CauseMaxDeliveries, exhausted)
	}
	b.size += rangesBytes(len(acked) + len(rejected) + len(exhausted))
	q.proposed = append(q.proposed, c)
}

// checkMaxDeliveries changes a failure into outcomeExhausted if it is the last that max-deliveries allows, by the limit
// in force when the batch is built.
func (q *outcomeQueue) checkMaxDeliveries(c *cursor, dl *delivery) {
	if dl.outcome.fails() && dl.counted && q.dispatcher.exhausted(c, dl.seq, 1) {
		if dl.outcome.redelivers() {
			c.pendingRedeliveries--
		}
		dl.outcome = outcomeExhausted
	}
}

// collectDeadLetter flags a message as a pending dead letter, so that no leader dispatches it again. It stays in the
// backlog until it has been moved.
func (q *outcomeQueue) collectDeadLetter(b *batch, c *cursor, dl *delivery) {
	flag := shard.FlagExhausted
	if dl.outcome == outcomeReject {
		flag = shard.FlagRejected
	}
	addFailure(b, c, dl, (q.machine.Failures(c.sub, dl.seq)+1)|flag)
	q.collectAnnotations(b, c, dl.seq) // they may contain the error
}

// addFailure adds an unsuccessful delivery to the batch. failures is the message's new failure count.
func addFailure(b *batch, c *cursor, dl *delivery, failures uint32) {
	b.cmd.FailDelivery = append(b.cmd.FailDelivery, shard.FailDelivery{Sub: c.sub, Seq: dl.seq, Count: dl.attempts + 1, Failures: failures})
	b.size += opBytes
}

// collectAnnotations adds a message's queued annotations to the batch, merged with its stored ones.
func (q *outcomeQueue) collectAnnotations(b *batch, c *cursor, seq uint64) {
	encoded := c.outcomes.annotations[seq]
	if encoded == nil {
		return
	}
	delete(c.outcomes.annotations, seq)
	q.annotationBytes -= int64(len(encoded))
	encoded = q.withStoredAnnotations(c.sub, seq, encoded)
	b.cmd.Annotate = append(b.cmd.Annotate, &shard.Annotate{Sub: c.sub, Seq: seq, Annotations: encoded})
	b.size += len(encoded) + opBytes
}

// applied acknowledges the batch's outcomes. It calls move for each cursor that has new dead letters to move.
func (q *outcomeQueue) applied(move func(*cursor)) {
	for _, c := range q.proposed {
		if q.cursorApplied(c) {
			move(c)
		}
	}
	q.proposed = emptied(q.proposed)
}

func (q *outcomeQueue) cursorApplied(c *cursor) (newDeadLetters bool) {
	var ack rpc.OutcomeAck
	c.deliveries.filter(func(dl *delivery) bool {
		if dl.stage != stageProposed {
			return true
		}
		if c.group == nil {
			ack.Items = append(ack.Items, dl.id())
		} else {
			c.group.queueAck(dl)
		}
		switch dl.outcome {
		case outcomeAck:
			c.release(dl)
			return false
		case outcomeReject, outcomeExhausted:
			c.gaps.returned(&dl.gapTicket)
			if dl.deadLetter {
				c.beginMove(dl.asRange(), dl.outcome)
				newDeadLetters = true
				return true
			}
			c.release(dl)
			return false
		}
		if dl.outcome.redelivers() {
			c.pendingRedeliveries--
			q.dispatcher.backOff(c, dl)
		}
		if dl.outcome.fails() {
			dl.attempts++
		}
		q.dispatcher.putBack(c, dl, dl.outcome.parks())
		return true
	})
	if l := c.link; l != nil && len(ack.Items) > 0 {
		ack.Sub, ack.Gen = l.sub, l.gen
		l.session.sendOutcomeAck(&ack)
	}
	if c.group != nil {
		c.group.sendAcks()
		q.dispatcher.wake(c)
	}
	q.notifier.markDirty(c.topic)
	return newDeadLetters
}
