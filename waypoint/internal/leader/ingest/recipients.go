package ingest

import (
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/limiter"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// A subscription whose pattern matches a dead-letter queue gets copies of the dead letters, and may also produce some. Those
// keep their room in its backlog until they are moved. So with overflow reject, a full one could wait for itself, or several
// for each other, even across shards (G14). Two rules prevent that:
//
//  1. A subscription does not get its own dead letters. Those messages have just failed in it.
//  2. A subscription that fails to move its own dead letters refuses no others. It drops the copies that do not fit, and
//     reports a gap. Every subscription in a cycle fails, so this ends the cycle without having to find it.
//
// Storing the copy anyway would break the limit (G6). A subscription on the queue's own address needs neither rule, because
// a dead letter is never dead-lettered again.

// isDeadLetterCopy reports whether p is a dead letter, and t the topic of a pattern.
func (p *publish) isDeadLetterCopy(t *batchFeed) bool {
	return p.item.DeadLetterOf != 0 && t.view.Address != p.item.Address
}

// tooSmallFor returns the subscriptions of t that drop p because it can never fit their backlogs, with the causes.
func (in *Ingest) tooSmallFor(p *publish, t *batchFeed) map[uint64]model.Cause {
	size := p.sizeIn(t).Bytes
	if t.largestMessage == 0 || size <= t.largestMessage {
		return nil
	}
	return in.cfg.Machine.TooSmallFor(t.ID, size)
}

// recipients returns which subscriptions of t get p, if it is the next message there. The result has no position.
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
