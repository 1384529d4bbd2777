package meta

import (
	"slices"
	"time"

	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// expirer removes subscriptions that have had no link for too long, and purges deleted ones that can no longer be restored.
type expirer struct {
	*env
	quotas    *quotaLedger
	lifecycle *lifecycle
	checker   *linkChecker

	// pending holds the subscriptions that the next ticks skip: their removal is being committed, or their shard was asked
	// about them recently.
	pending map[uint64]struct{}

	pendingTombstones int // whose expiry is being committed
}

// expireSubscriptions proposes to remove the subscriptions that have had no link for too long. The time of the entry
// decides whether they are removed, not this node's clock.
func (ex *expirer) expireSubscriptions(now time.Time) {
	elapsed := ex.cfg.Group.Now()
	policy, _ := ex.machine.Policy()
	var shared, unconfirmed []*Subscription
	for _, id := range ex.machine.expired(elapsed, ex.cfg.Group.Timeline()) {
		s := ex.machine.sub(id)
		mayBeJoining := s.DetachEvent == routerLost && elapsed < s.DetachedAt+joinGrace.Milliseconds()
		if _, pending := ex.pending[id]; pending || mayBeJoining {
			continue
		}
		if now.Sub(ex.loop.Started()) < leaderGrace(s) {
			continue // the subscriber may have been unable to attach for lack of a leader
		}
		onlyIfEmpty := s.expiresOnlyIfEmpty(policy)
		isAudited := !onlyIfEmpty // as for any queue, an expiry that drops nothing is only logged
		if isAudited && !ex.allowDeletion(s) {
			continue // a client can make subscriptions expire at will, so in a flood they wait for a later tick
		}
		ex.pending[id] = struct{}{}
		switch {
		case onlyIfEmpty:
			// Asking first saves the entries that would retire a queue with messages, and return it to service.
			unconfirmed = append(unconfirmed, s)
		case s.Identity.Shared:
			// Only the shard knows the links, so it must confirm that there are none.
			shared = append(shared, s)
		case s.DetachEvent == routerLost:
			// The detach is only presumed. The router may still reach the shard and serve its consumer.
			unconfirmed = append(unconfirmed, s)
		default:
			ex.expire(id, 0)
		}
	}
	for shard, subs := range ex.checker.byShard(shared) {
		ex.expireShared(shard, subs)
	}
	for shard, subs := range ex.checker.byShard(unconfirmed) {
		for chunk := range slices.Chunk(subs, maxOpsPerCall) {
			ex.loop.Go(func() { ex.expireIfConfirmed(shard, chunk) })
		}
	}
}

// expireShared expires those shared subscriptions that their shard still finds unused.
func (ex *expirer) expireShared(shard uint32, subs []*Subscription) {
	ex.checker.check(shard, subs, true, func(inUse map[uint64]bool, err error) {
		var unused []*Subscription
		for _, s := range subs {
			if err == nil && !inUse[s.ID] {
				unused = append(unused, s)
			} else {
				delete(ex.pending, s.ID)
			}
		}
		ex.countBacklogs(shard, unused, func(s *Subscription, backlog *pb.CursorStats) {
			ex.expire(s.ID, s.Gen, "messages", auditedCount(backlog))
		})
	})
}

// expire proposes the expiry. gen is the generation at which a shared subscription was unused. attrs go to the audit log.
func (ex *expirer) expire(id, gen uint64, attrs ...any) {
	ex.proposer.add(&pb.MetaExpire{Id: id, Gen: gen}, func(out outcome) {
		s := ex.machine.sub(id)
		if s != nil && s.Retiring {
			// It stays pending for recheckInterval, because it is still overdue if it returns to service.
			ex.lifecycle.advance(id)
			return
		}
		delete(ex.pending, id)
		if out.code == codeOK && s != nil {
			ex.audit(s, "durable subscription expired", attrs...)
			ex.lifecycle.advance(id)
		}
	})
}

// joinGrace is how long a link may take to reach its shard after meta has attached it. Before that, its absence from
// the shard means nothing.
const joinGrace = 10 * time.Second

// recheckInterval is how long the expirer skips a subscription whose shard found it in use or did not respond.
const recheckInterval = time.Minute

// expireIfConfirmed expires those subscriptions for which the shard has no link, unless messages or a pause keep them.
// It blocks, so it must not run on the loop's goroutine.
func (ex *expirer) expireIfConfirmed(shard uint32, subs []*Subscription) {
	var ids []uint64
	for _, s := range subs {
		ids = append(ids, s.ID)
	}
	stats, err := ex.cursorStats(shard, ids)
	ex.loop.Post(func() {
		policy, _ := ex.machine.Policy()
		for _, s := range subs {
			hasLink := stats[s.ID].GetRouter() != "" || stats[s.ID].GetConsumers() > 0
			isExemptFromExpiry := s.expiresOnlyIfEmpty(policy) && (stats[s.ID].HasMessages() || rpc.IsPaused(stats[s.ID]))
			if err == nil && !hasLink && !isExemptFromExpiry {
				ex.expire(s.ID, s.Gen)
			}
		}
	})
	// The subscriptions that were not expired stay pending for a while, so that the shard is not asked at every tick.
	if tick.Sleep(ex.loop.Context(), recheckInterval) {
		ex.loop.Post(func() {
			for _, id := range ids {
				delete(ex.pending, id)
			}
		})
	}
}

// maxLeaderGrace bounds leaderGrace.
const maxLeaderGrace = 5 * time.Minute

// leaderGrace returns how long a leader must have been in office before it expires s. There may have been no leader for
// hours, during which the subscriber could not attach. So it gets its own timeout again, up to maxLeaderGrace.
func leaderGrace(s *Subscription) time.Duration {
	at, _ := s.expiresAt(nil) // the configured timeout, whatever the clocks did
	return min(time.Duration(at-s.unlinkedSince())*time.Millisecond, maxLeaderGrace)
}

// purgeDeleted purges the deleted subscriptions whose undelete window has closed. It purges all those of a shard under
// disk pressure, and the oldest ones of a user who exceeds its caps.
func (ex *expirer) purgeDeleted() {
	list := ex.machine.deletedSubs()
	if len(list) == 0 {
		return
	}
	now := ex.cfg.Group.Now()
	diskPressure := map[uint32]bool{}
	for shard := range ex.checker.byShard(list) {
		diskPressure[shard] = ex.cfg.DiskPressure(shard)
	}
	overQuota := ex.quotas.overQuota(list)
	for _, s := range list {
		earlyReason := ""
		switch {
		case s.Deletion.deadline(ex.cfg.Group.Timeline()) <= now:
			// The window has closed, so the purge is not early and needs no reason.
		case diskPressure[ex.machine.Shard(s.Address)]:
			earlyReason = "undelete window closed early: the disks are nearly full"
		case overQuota[s.ID]:
			earlyReason = "undelete window closed early: the owner is over quota"
		default:
			continue
		}
		ex.purge(s, earlyReason, nil)
	}
}

// purge proposes to remove a deleted subscription for good, and then calls done, if not nil.
func (ex *expirer) purge(s *Subscription, earlyReason string, done func()) {
	if _, ok := ex.pending[s.ID]; ok && done == nil {
		// A purge is under way. A caller that waits for done proposes a second one, which is harmless.
		return
	}
	ex.pending[s.ID] = struct{}{}
	ex.proposer.add(&pb.MetaPurge{Id: s.ID, EarlyReason: earlyReason}, func(out outcome) {
		delete(ex.pending, s.ID)
		if out.code == codeOK {
			ex.log.Info("purged a deleted subscription",
				"subscription", s.Name(), "id", s.ID, "address", s.Address, "early-reason", earlyReason)
			ex.lifecycle.advance(s.ID)
		}
		if done != nil {
			done()
		}
	})
}
