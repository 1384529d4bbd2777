package leader

import (
	"context"
	"time"

	"github.com/posthouse/posthouse/waypoint/shard"
)

// A shared subscription that nobody uses (no link, nothing kept, nothing published) is meta's to remove: it first has publishers ask for it anew, and then
// has the shard look once more (EndIdle).

// idling is since when a shared subscription is idle, as far as this reign knows.
type idling struct {
	since time.Time
	head  uint64 // of its topic: what was published since has been consumed
}

// idleEvery is how often they are looked for.
const idleEvery = 5 * time.Second

// isIdle says whether nothing is kept for a shared subscription and nobody is there.
func isIdle(cur *shard.Cursor) bool { return cur.Shared && isEmpty(cur) && len(cur.Holders) == 0 }

func isEmpty(cur *shard.Cursor) bool { return cur.Backlog.Messages == 0 }

// lookForIdle tells meta of those that have been idle for as long as their limits allow.
func (r *reign) lookForIdle() {
	before := r.idle
	r.idle = map[uint64]idling{}
	var over []uint64
	r.m.IdleCursors(func(cur shard.Cursor, head uint64) {
		x, was := before[cur.Sub]
		if !was || x.head != head {
			x = idling{r.now, head}
		}
		r.idle[cur.Sub] = x
		if after := cur.Limits.ExpiresAfter(); after > 0 && r.now.Sub(x.since) >= after {
			over = append(over, cur.Sub)
		}
	})
	if registry := r.l.cfg.Registry; len(over) > 0 && registry != nil {
		r.wg.Go(func() {
			ctx, cancel := context.WithTimeout(r.ctx, idleEvery)
			defer cancel()
			if err := registry.Idle(ctx, over); err != nil {
				r.l.log.Debug("meta does not hear of idle subscriptions", "error", err) // it is told again
			}
		})
	}
}

// endIf adds to the command the ends that a request asks for on a condition: it is tried on the state as it is now.
func (r *reign) endIf(t *turn, q *request, subs []uint64, may func(*shard.Cursor) bool) {
	for _, sub := range subs {
		if cur, ok := r.m.Cursor(sub); ok && !may(&cur) {
			q.busy = append(q.busy, sub)
		} else {
			t.cmd.DeleteCursor = append(t.cmd.DeleteCursor, sub)
		}
	}
}
