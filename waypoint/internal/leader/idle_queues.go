package leader

import (
	"context"
	"slices"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/leader/inspect"
	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// idleQueues finds the queues of this shard that have been idle for longer than their expires-after limit, and reports them to
// meta, the Raft group that creates and deletes queues. Meta then asks the shard to delete the queue's cursor (the shard's state
// for the queue) if the queue is still idle. No accepted message is lost: meta first stops the routers from publishing to a
// declared queue, and the shard refuses late publishes to an auto-created queue (see beginRetiring in package meta).
//
// A queue is idle if it has no backlog and no holders (routers that may have consumers or unsettled deliveries of the queue).
// Every idleScanInterval, tick examines the queues that have changed, and reports the expired ones.
type idleQueues struct {
	*env
	links *linkManager

	changes    shard.ChangeReader
	idle       map[uint64]idleQueue // by subscription ID
	held       []uint64             // empty queues that have holders; see openHeld
	nextExpiry time.Time            // no queue in idle expires earlier; zero if no queue expires
	nextScan   time.Time
}

// idleQueue is the state of one idle queue.
type idleQueue struct {
	since time.Time // when this leader first saw the queue idle
	// head is the seq of the newest message that the queue has stored. A change means that messages were published and consumed
	// between two scans, so the idle time starts again.
	head         uint64
	expiresAfter time.Duration // 0 for never
}

const idleScanInterval = 5 * time.Second

func (iq *idleQueues) tick() {
	now := iq.epoch.Now()
	if iq.cfg.Meta == nil || !loop.Due(&iq.nextScan, now, idleScanInterval) {
		return
	}
	iq.scanChanged(now)
	expired := iq.expired(now)
	if len(expired) == 0 {
		return
	}
	iq.epoch.Go(func() {
		ctx, cancel := context.WithTimeout(iq.epoch.Context(), idleScanInterval)
		defer cancel()
		if _, err := iq.cfg.Meta.CallLeader(ctx, rpc.MetaGroup, &pb.ReportIdleRequest{Subs: expired}); err != nil {
			iq.log.Debug("cannot report idle subscriptions to meta", "error", err) // the next scan tries again
		}
	})
}

// scanChanged reclassifies the queues that have changed since the last scan. An empty queue goes into held if it has holders, and
// otherwise into idle. A queue that was already idle keeps its idle time, unless it has stored a message since.
func (iq *idleQueues) scanChanged(now time.Time) {
	changed := iq.machine.Changed(&iq.changes)
	previous := map[uint64]idleQueue{}
	for _, sub := range changed {
		if q, ok := iq.idle[sub]; ok {
			previous[sub] = q
			iq.remove(sub)
		}
	}
	iq.machine.EmptyQueues(changed, func(cur shard.Cursor, head uint64) {
		if len(cur.Holders) > 0 {
			iq.held = append(iq.held, cur.Sub)
			return
		}
		q, ok := previous[cur.Sub]
		if !ok || q.head != head {
			q = idleQueue{since: now, head: head}
		}
		q.expiresAfter = cur.Limits.ExpiresAfter()
		iq.idle[cur.Sub] = q
		iq.schedule(q)
	})
}

// schedule lowers nextExpiry to the time at which q expires, if q has an expiry.
func (iq *idleQueues) schedule(q idleQueue) {
	at := q.since.Add(q.expiresAfter)
	isFirst := iq.nextExpiry.IsZero() || at.Before(iq.nextExpiry)
	if q.expiresAfter > 0 && isFirst {
		iq.nextExpiry = at
	}
}

// expired returns the queues that have been idle for too long. Later calls return the same queues again, until they are deleted
// or used.
func (iq *idleQueues) expired(now time.Time) (subs []uint64) {
	if iq.nextExpiry.IsZero() || now.Before(iq.nextExpiry) {
		return nil
	}
	iq.nextExpiry = time.Time{}
	for sub, q := range iq.idle {
		iq.schedule(q)
		isOverdue := q.expiresAfter > 0 && now.Sub(q.since) >= q.expiresAfter
		if isOverdue && !iq.isPaused(sub) {
			subs = append(subs, sub)
		}
	}
	slices.Sort(subs)
	return subs
}

// isPaused reports whether an operator has paused a queue. A paused queue must not expire, because the next use would recreate
// the queue without the pause.
func (iq *idleQueues) isPaused(sub uint64) bool {
	cur, _ := iq.machine.Cursor(sub)
	return inspect.PauseEnd(iq.cfg.Raft, cur.Status) != 0
}

func (iq *idleQueues) remove(sub uint64) { delete(iq.idle, sub) }

// openHeld opens (loads into memory) the cursors of the empty queues that have holders, so that stale holders can be removed. A
// holder that was recorded under an earlier leader may no longer have a link to the queue. holderTracker removes such a holder
// only from an open cursor, so without openHeld the queue would never become idle.
//
// Call openHeld only while no Raft command is in flight. Otherwise a cursor could be loaded from a state that already includes
// the command, before the leader has processed the command's result.
func (iq *idleQueues) openHeld() {
	for _, sub := range iq.held {
		iq.links.openCursor(sub)
	}
	iq.held = nil
}
