package meta

import (
	"context"
	"slices"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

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
		if _, ok := ex.pending[id]; ok || now.Sub(ex.loop.Started()) < leaderGrace(s) || s.DetachEvent == routerLost && at < s.DetachedAt+joinGrace.Milliseconds() {
			continue
		}
		ex.pending[id] = struct{}{}
		if s.DetachEvent == routerLost {
			shard := ex.machine.shard(s.Address)
			lost[shard] = append(lost[shard], id)
		} else {
			ex.expire(id)
		}
	}
	for shard, ids := range lost {
		for some := range slices.Chunk(ids, maxOpsPerCall) {
			ex.loop.Go(func() { ex.expireUnlinked(shard, some) })
		}
	}
}

func (ex *expirer) expire(id uint64) {
	ex.proposer.add(&pb.MetaExpire{Id: id}, func(out outcome) {
		delete(ex.pending, id)
		if s := ex.machine.sub(id); out.code == codeOK && s != nil {
			ex.log.Info("a durable subscription has expired", "subscription", s.Name(), "id", id, "address", s.Address)
			ex.lifecycle.advance(id)
		}
	})
}

// joinGrace is how long a link may take from meta to its shard: before that the shard can't say that there is none.
const joinGrace = 10 * time.Second

// recheckInterval is when a shard is asked again about subscriptions that it has links of, or could not tell about.
const recheckInterval = time.Minute

// expireUnlinked removes those that their shard has no link of. That a router was lost says only that it can't reach meta: its clients may be
// consuming all the while.
func (ex *expirer) expireUnlinked(shard uint32, ids []uint64) {
	ctx, cancel := context.WithTimeout(ex.loop.Context(), statsTimeout)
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
	case <-time.After(recheckInterval):
		ex.loop.Post(func() {
			for _, id := range ids {
				delete(ex.pending, id)
			}
		})
	}
}

// maxLeaderGrace is the longest that a new leader waits for those who are away.
const maxLeaderGrace = 5 * time.Minute

// leaderGrace is how long a leader must have been there before it removes a subscription. Before it there may have been none, for hours, and nobody
// could attach: that time is not the subscriber's. One who may stay away for a minute only has to be back within one.
func leaderGrace(s *Subscription) time.Duration {
	at, _ := s.expiresAt(nil) // the configured timeout, whatever the clocks did
	return min(time.Duration(at-s.unlinkedSince())*time.Millisecond, maxLeaderGrace)
}

// discardDeleted ends the time in which deleted subscriptions can come back: of those whose time is over; of all, if the disks need their
// space; and of the oldest, if there are more subscriptions than there may be, in all or of their user.
func (ex *expirer) purgeDeleted() {
	list := ex.machine.deletedSubs()
	if len(list) == 0 {
		return
	}
	now, pressed := ex.cfg.Group.Now(), ex.cfg.DiskPressure()
	noRoom := ex.quotas.overQuota(list)
	tooMany := len(list) + ex.machine.count() - ex.cfg.MaxSubscriptions
	for i, s := range list {
		early := ""
		switch {
		case s.Deletion.deadline(ex.cfg.Group.Timeline()) <= now:
		case pressed:
			early = "its time to come back was cut short: the disks are nearly full"
		case i < tooMany:
			early = "its time to come back was cut short: there are too many subscriptions"
		case noRoom[s.ID]:
			early = "its time to come back was cut short: its user may not have so much"
		default:
			continue
		}
		ex.purge(s, early, nil)
	}
}

// discard ends it for one of them.
func (ex *expirer) purge(s *Subscription, early string, done func()) {
	if _, ok := ex.pending[s.ID]; ok && done == nil {
		return
	}
	ex.pending[s.ID] = struct{}{}
	ex.proposer.add(&pb.MetaPurge{Id: s.ID, EarlyReason: early}, func(out outcome) {
		delete(ex.pending, s.ID)
		if out.code == codeOK {
			ex.log.Info("a deleted subscription is gone for good", "subscription", s.Name(), "id", s.ID, "address", s.Address, "early", early)
			ex.lifecycle.advance(s.ID)
		}
		if done != nil {
			done()
		}
	})
}
