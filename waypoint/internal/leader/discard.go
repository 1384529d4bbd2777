package leader

import (
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// discard adds to the command what goes for its own sake: what its subscriber has rejected (CauseRejected) or failed too often (CauseDeliveries), and
// what has expired (CauseExpired). Every such message comes by here, and nothing that a backlog's limits give up.
func (r *reign) discard(t *turn, sub uint64, cause model.Cause, ranges []shard.Range) {
	if cause == model.CauseRejected {
		t.cmd.Rejected = append(t.cmd.Rejected, shard.Ack{Sub: sub, Ranges: ranges})
		return
	}
	t.cmd.Drop = append(t.cmd.Drop, shard.Drop{Sub: sub, Cause: cause, Ranges: ranges})
}

// giveUp adds to the command what an eviction has found.
func (r *reign) giveUp(t *turn, list []shard.Drop) {
	for i := range list {
		if g := &list[i]; g.Cause == model.CauseExpired {
			r.discard(t, g.Sub, g.Cause, g.Ranges)
		} else {
			t.cmd.Drop = append(t.cmd.Drop, *g)
		}
	}
}

// exhausted reports whether a message would reach max-deliveries with extra more failures than are committed.
func (r *reign) exhausted(c *cursor, seq uint64, extra uint32) bool {
	return c.limits.MaxDeliveries > 0 && r.m.Failures(c.sub, seq)+extra >= c.limits.MaxFailures()
}

// fail adds an unsuccessful delivery to the command. failures is the message's new failure count.
func (t *turn) fail(c *cursor, it *item, failures uint32) {
	t.cmd.FailDelivery = append(t.cmd.FailDelivery, shard.FailDelivery{Sub: c.sub, Seq: it.seq, Count: it.count + 1, Failures: failures})
	t.bytes += 24
}

// condemn has the state say that a message is not to go out again, until it is with the dead letters. The router is answered with that.
func (r *reign) condemn(t *turn, c *cursor, it *item) {
	flag := shard.FlagExhausted
	if it.verdict == reject {
		flag = shard.FlagRejected
	}
	t.fail(c, it, (r.m.Failures(c.sub, it.seq)+1)|flag)
}

// countFailure drops the message if its failed delivery was the last that max-deliveries allows, by the limit in force
// when the command is built.
func (r *reign) countFailure(c *cursor, it *item) {
	// A resuming client may report an attempt that is already committed. It must not count twice.
	it.counted = it.counted && it.count >= r.m.Attempts(c.sub, it.seq)
	if it.verdict.fails() && it.counted && r.exhausted(c, it.seq, 1) {
		if it.verdict.again() {
			c.failed--
		}
		it.verdict = exhaust
	}
}

// discardReached gives up the message that dispatch has come to, if nobody is to get it any more: it was rejected, or has failed too often, by a limit that was
// lowered since. False: it is not so.
func (r *reign) discardReached(t *turn, c *cursor) bool {
	cause := r.m.DeadLetterCause(c.sub, c.reachedSeq)
	if cause == 0 {
		return false
	}
	if !r.discardOne(t, c.sub, cause, shard.Range{From: c.reachedSeq, Through: c.reachedSeq, Before: c.reachedBefore, After: c.reachedAt}) {
		r.wake(c) // nothing is to be waited for
	}
	return true
}

// discardOne gives up a message for a cause, or has it moved to the dead letters; false if the command has nothing of that.
func (r *reign) discardOne(t *turn, sub uint64, cause model.Cause, x shard.Range) bool {
	if r.m.IsSettled(sub, x.From) {
		return false
	}
	if cur, ok := r.m.Cursor(sub); ok && r.l.cfg.Mover.DeadLetters(cur.Address, cause) != "" {
		r.moveItem(r.cursor(sub), x, verdictOf(cause))
		return false
	}
	r.leaves(t, sub, x)
	r.discard(t, sub, cause, []shard.Range{x})
	return true
}

// discardDoomed does so with what an earlier leader has condemned, and of subscriptions that nobody is attached to with all that is doomed. The others find that when
// they come to it, or have it back.
func (r *reign) discardDoomed(t *turn) {
	a := r.allow(t)
	for len(r.doomed) > 0 {
		sub := r.doomed[0]
		if cur, ok := r.m.Cursor(sub); ok {
			c := r.cursors[sub]
			free := len(cur.Holders) == 0 && (c == nil || c.link == nil)
			for _, seq := range r.m.PendingDeadLetters(sub, free) {
				if c := r.cursors[sub]; c != nil && c.moving(seq) {
					continue
				}
				if a.spent() {
					return // the rest is for the next turn
				}
				m, err := r.m.Message(cur.Topic, seq)
				if err != nil {
					r.l.log.Error("reading a message that is to be given up failed", "subscription", cur.Name, "seq", seq, "error", err)
					break
				}
				r.discardOne(t, sub, r.m.DeadLetterCause(sub, seq), m.Range())
			}
		}
		r.doomed = r.doomed[1:]
	}
}
