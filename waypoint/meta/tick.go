package meta

import (
	"context"
	"slices"
	"time"
)

// goOnWithSteps sees to it that somebody works at whatever is not finished, however it came about.
func (lc *lifecycle) resumeUnfinished() {
	for _, id := range lc.machine.listUnfinished() {
		if lc.tasks[id] == nil {
			lc.advance(id)
		}
	}
}

// expirer removes subscriptions that have had no link for too long, and purges deleted ones that can no longer be restored.
type expirer struct {
	*env
	quotas    *quotaLedger
	lifecycle *lifecycle

	// pending holds the subscriptions that the next ticks skip: their removal is being committed, or their shard was asked
	// about them recently.
	pending map[uint64]struct{}
}

// expireSubscriptions removes those whose link has been gone for longer than their timeout, by the time of entries: the entry
// that says so decides, not this node's clock.
func (ex *expirer) expireSubscriptions(now time.Time) {
	lost, at := map[uint32][]uint64{}, ex.cfg.Group.Now() // by shard
	for _, id := range ex.machine.expired(at, ex.cfg.Group.Timeline()) {
		s := ex.machine.sub(id)
		if _, ok := ex.pending[id]; ok || now.Sub(ex.loop.Started()) < timeToReturn(s) || s.LeftBy == RouterLost && at < s.Left+timeToJoin.Milliseconds() {
			continue
		}
		ex.pending[id] = struct{}{}
		if s.LeftBy == RouterLost {
			shard := ex.machine.shard(s.Address)
			lost[shard] = append(lost[shard], id)
		} else {
			ex.expire(id)
		}
	}
	for shard, ids := range lost {
		for some := range slices.Chunk(ids, errandsAtOnce) {
			ex.loop.Go(func() { ex.expireUnlinked(shard, some) })
		}
	}
}

func (ex *expirer) expire(id uint64) {
	ex.proposer.add(&expire{id}, func(out Outcome) {
		delete(ex.pending, id)
		if s := ex.machine.sub(id); out.Fit == Done && s != nil {
			ex.log.Info("a durable subscription has expired", "subscription", s.Name(), "id", id, "address", s.Address)
			ex.lifecycle.advance(id)
		}
	})
}

// timeToJoin is how long a link may take from meta to its shard: before that the shard can't say that there is none.
const timeToJoin = 10 * time.Second

// askAgain is when a shard is asked again about subscriptions that it has links of, or could not tell about.
const askAgain = time.Minute

// expireUnlinked removes those that their shard has no link of. That a router was lost says only that it can't reach meta: its clients may be
// consuming all the while.
func (ex *expirer) expireUnlinked(shard uint32, ids []uint64) {
	ctx, cancel := context.WithTimeout(ex.loop.Context(), statsTime)
	defer cancel()
	stats, err := ex.cfg.Shards.Stats(ctx, shard, ids)
	stay := map[uint64]bool{}
	for _, s := range stats {
		stay[s.Sub] = s.Router != ""
	}
	ex.loop.Post(func() {
		for _, id := range ids {
			if err == nil && !stay[id] {
				ex.expire(id)
			}
		}
	})
	select {
	case <-ex.loop.Context().Done():
	case <-time.After(askAgain):
		ex.loop.Post(func() {
			for _, id := range ids {
				delete(ex.pending, id)
			}
		})
	}
}

// mostToReturn is the longest that a new leader waits for those who are away.
const mostToReturn = 5 * time.Minute

// timeToReturn is how long a leader must have been there before it removes a subscription. Before it there may have been none, for hours, and nobody
// could attach: that time is not the subscriber's. One who may stay away for a minute only has to be back within one.
func timeToReturn(s *Subscription) time.Duration {
	at, _ := s.expiresAt(nil) // the configured timeout, whatever the clocks did
	return min(time.Duration(at-s.away())*time.Millisecond, mostToReturn)
}

func (lt *leaseTable) forgetRouters() {
	before := lt.cfg.Group.Now() - lt.cfg.ForgetAfter.Milliseconds()
	for _, known := range lt.machine.Routers() {
		if known.Lost != 0 && known.Seen < before {
			lt.proposer.add(&forget{known.Holder()}, nil)
		}
	}
}
