package meta

import (
	"slices"
	"time"

	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// expirer removes the subscriptions that have had no link (no attached consumer) for too long. It also purges deleted
// subscriptions, which can be restored until their undelete window closes.
type expirer struct {
	*env
	quotas    *quotaLedger
	lifecycle *lifecycle
	checker   *linkChecker

	// pending holds the subscriptions that the expirer skips for now, because their removal is being committed, or because their
	// shard was recently asked whether they are in use.
	pending map[uint64]struct{}

	pendingTombstones int // the number of tombstones (markers of removed queues) whose expiry is being committed
}

// expireSubscriptions proposes to remove the subscriptions that have had no link for too long. The time of the log entry, not
// this node's clock, decides whether a subscription has expired.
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
			continue // the election was recent, and without a leader the subscriber could not attach
		}
		onlyIfEmpty := s.expiresOnlyIfEmpty(policy)
		isAudited := !onlyIfEmpty // the expiry of an empty queue drops nothing, so it is only logged
		if isAudited && !ex.allowDeletion(s) {
			// The owner's rate limit on audit records is used up, so wait for a later tick. Otherwise a client could flood the
			// audit log by making subscriptions expire.
			continue
		}
		ex.pending[id] = struct{}{}
		switch {
		case onlyIfEmpty:
			// Ask the shard first whether the queue is empty. Otherwise meta would spend log entries on starting the removal of a
			// non-empty queue and then canceling the removal.
			unconfirmed = append(unconfirmed, s)
		case s.Identity.Shared:
			// Only the shard knows the links of a shared subscription, so the shard must confirm that none is attached.
			shared = append(shared, s)
		case s.DetachEvent == routerLost:
			// The link's router has failed to renew its lease with meta, so meta only presumes that the link has ended. The
			// router may still reach the shard and serve the consumer, so ask the shard.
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

// expireShared expires each shared subscription in subs that the shard still finds unused.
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

// expire proposes the expiry of a subscription. For a shared subscription, gen is the generation (the number of the latest
// attach) at which the shard found no link; a later attach makes the expiry fail. attrs are added to the audit record.
func (ex *expirer) expire(id, gen uint64, attrs ...any) {
	ex.proposer.add(&pb.MetaExpire{Id: id, Gen: gen}, func(out outcome) {
		s := ex.machine.sub(id)
		if s != nil && s.Retiring {
			// s is a queue that will be removed only if the shard finds it unused. If the queue stays, its expiry deadline is
			// still in the past, and every tick would try again. To prevent that, leave s in ex.pending, from which
			// expireIfConfirmed removes it after recheckInterval.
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

// joinGrace is how long a link may take to reach its shard after meta has committed the attach. During that time, a shard that
// does not have the link is no evidence that the link has ended.
const joinGrace = 10 * time.Second

// recheckInterval is how long the expirer skips a subscription after the shard has found it in use, or has not responded.
const recheckInterval = time.Minute

// expireIfConfirmed expires each subscription in subs for which the shard has no link. A queue that expires only if empty is
// spared if it has messages or is paused. expireIfConfirmed blocks, so it must not run on the loop's goroutine.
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

const maxLeaderGrace = 5 * time.Minute

// leaderGrace returns how long this node must have been the leader before it expires s. There may have been no leader for hours,
// during which the subscriber could not attach. So the expiry timeout of s starts again at the election, but for at most
// maxLeaderGrace: the grace is 30 s for a timeout of 30 s, and 5 minutes for a timeout of an hour.
func leaderGrace(s *Subscription) time.Duration {
	at, _ := s.expiresAt(nil) // without a timeline, expiresAt ignores clock jumps, so the difference below is the timeout
	return min(time.Duration(at-s.unlinkedSince())*time.Millisecond, maxLeaderGrace)
}

// purgeDeleted purges the deleted subscriptions whose undelete window has closed. A deleted subscription is purged early if its
// shard is low on disk space. Also, if a user's live and deleted subscriptions together exceed a cap, that user's deleted
// subscriptions are purged, oldest first, until the rest fit.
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

// purge proposes to remove a deleted subscription permanently. earlyReason says why the undelete window is closed early; if it is
// empty, the purge fails while the window is open. done, if not nil, is called when the proposal has a result.
func (ex *expirer) purge(s *Subscription, earlyReason string, done func()) {
	if _, ok := ex.pending[s.ID]; ok && done == nil {
		// A purge is already in flight. Only a caller that needs a callback proposes a second purge, which is harmless.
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
