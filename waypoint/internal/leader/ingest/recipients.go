package ingest

import (
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/limiter"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// This file determines which subscriptions of a feed (the message log that they share) get a message. The hard case is a dead
// letter.
//
// A dead letter stays in its source backlog until it has been moved, that is, published to the dead-letter queue. A subscription
// whose pattern matches the queue's address gets a copy of that publish.
//
// This could deadlock, against guarantee G14 (no head-of-line blocking). Suppose that subscription S has such a pattern, is full,
// and has the overflow mode reject. When S dead-letters a message, S has no room for the copy, and so refuses the very move that
// would give it room. Several subscriptions could block each other in a cycle, even across shards. Two rules prevent this:
//
//  1. A subscription does not get its own dead letters, which have just failed in that subscription.
//  2. While a subscription's own moves are failing (Config.IsStuck), it does not refuse the dead letters of others. It must still
//     keep its limits (G6), so it drops the copies that do not fit, and reports the loss to its subscriber as a gap. Moves fail
//     in every subscription of a cycle, so this rule breaks the cycle without having to detect it.
//
// A subscription on the dead-letter queue's own address needs neither rule, because a dead letter is never dead-lettered again.

// isDeadLetterCopy reports whether p is a dead letter, and t is the feed of a pattern rather than of the dead-letter queue's own
// address.
func (p *publish) isDeadLetterCopy(t *batchFeed) bool {
	return p.item.DeadLetterOf != 0 && t.view.Address != p.item.Address
}

// tooSmallFor returns the subscriptions of the feed t that must drop p, because p would not fit even into their empty backlog.
// The result maps each subscription's ID to the cause of the drop.
func (in *Ingest) tooSmallFor(p *publish, t *batchFeed) map[uint64]model.Cause {
	size := p.sizeIn(t).Bytes
	if t.largestMessage == 0 || size <= t.largestMessage {
		return nil
	}
	return in.cfg.Machine.TooSmallFor(t.ID, size)
}

// recipients returns which subscriptions of the feed t get p, assuming that p is t's next message. targetSub is the only
// subscription that p is meant for, or 0 if p has no single addressee. recipients applies the two rules above, and also leaves
// out the subscriptions for which p is an echo or is too large. The result's field At is not set.
func (in *Ingest) recipients(p *publish, t *batchFeed, targetSub uint64) limiter.TargetedMessage {
	target := limiter.TargetedMessage{Sub: targetSub, Except: p.echoesIn(t), NoRoom: in.tooSmallFor(p, t)}
	if !p.isDeadLetterCopy(t) {
		return target
	}
	target.Except = []uint64{p.item.DeadLetterOf}
	if target.NoRoom == nil {
		target.NoRoom = map[uint64]model.Cause{}
	}
	for _, q := range t.quotas {
		if !target.IsFor(q.cur.Sub) || !in.cfg.IsStuck(q.cur.Sub) {
			continue
		}
		switch over := shard.Excess(q.cur.SizeLimits(), q.backlog.Add(p.sizeIn(t))); {
		case over.Messages > 0:
			target.NoRoom[q.cur.Sub] = model.CauseMaxMessages
		case over.Bytes > 0:
			target.NoRoom[q.cur.Sub] = q.cur.BytesCause()
		}
	}
	return target
}
