package ingest

import (
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/limiter"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// This file determines which subscriptions of a feed get a message. The hard case is a dead letter.
//
// A subscription whose pattern matches a dead-letter queue gets copies of the dead letters, and may also produce dead letters of
// its own. A dead letter occupies room in the source backlog until the move to the dead-letter queue succeeds. With overflow
// reject, a full subscription could therefore refuse the very move that would give it room. Several subscriptions could block
// each other in the same way, even across shards (G14). Two rules prevent such a deadlock:
//
//  1. A subscription does not get its own dead letters, which have just failed in that subscription.
//  2. A subscription that fails to move its own dead letters does not refuse other dead letters. Instead, the subscription drops
//     the copies that do not fit, because storing them would exceed its limit (G6), and reports a gap. Moves fail in every
//     subscription of a cycle, so this rule breaks the cycle without having to detect it.
//
// A subscription on the dead-letter queue's own address needs neither rule, because a dead letter is never dead-lettered again.

// isDeadLetterCopy reports whether p is a dead letter, and t is the feed of a pattern.
func (p *publish) isDeadLetterCopy(t *batchFeed) bool {
	return p.item.DeadLetterOf != 0 && t.view.Address != p.item.Address
}

// tooSmallFor returns the subscriptions of t that drop p because p would not fit even into an empty backlog, with the causes.
func (in *Ingest) tooSmallFor(p *publish, t *batchFeed) map[uint64]model.Cause {
	size := p.sizeIn(t).Bytes
	if t.largestMessage == 0 || size <= t.largestMessage {
		return nil
	}
	return in.cfg.Machine.TooSmallFor(t.ID, size)
}

// recipients returns which subscriptions of t get p, assuming that p is t's next message. The result's field At is not set.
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
