package storeclient

import (
	"slices"
	"sync"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// This file supports forwarding rules, which read messages from a subscription at one cluster and publish them at another. Each
// forwarded message carries a stamp (model.Stamp) with the state of that subscription, such as its drop counts. A notice is a
// publish that has only a stamp, and no message.

// maxNoticesPerUser bounds a user's notices that await a result. Each rule sends one notice at a time, and retries a refused
// notice, so the bound only delays notices.
const maxNoticesPerUser = 64

// noticeSlots counts the notices that await a result. A notice has no address, so Admit cannot throttle it. Without this bound,
// one user could keep the publish streams of all shards full (G15). The zero value is ready to use.
type noticeSlots struct {
	mu     sync.Mutex
	byUser map[string]int
}

// take reports whether the user may send another notice. If so, the caller must call release later.
func (n *noticeSlots) take(user string) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.byUser[user] == maxNoticesPerUser {
		return false
	}
	if n.byUser == nil {
		n.byUser = map[string]int{}
	}
	n.byUser[user]++
	return true
}

func (n *noticeSlots) release(user string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.byUser[user]--
	if n.byUser[user] == 0 {
		delete(n.byUser, user)
	}
}

// publishNotice sends a forwarding rule's notice to every shard that can have a subscription on the rule's patterns.
func (c *Client) publishNotice(p store.Publish) {
	t := c.lease.table.Load()
	if t.origin != fromMeta {
		// The client cannot tell which shards need the notice. Until meta (the Raft group that holds the subscriptions) has sent
		// an address table, the mapping of addresses to shards is only a guess.
		p.Receipt.Done(store.Result{Kind: store.Rejected, Err: errNoQuorum})
		return
	}
	if !c.notices.take(p.User) {
		p.Receipt.Done(store.Result{Kind: store.Rejected, Err: localRefusal(0, model.ReasonStreamFull, retryAfter)})
		return
	}
	shards := map[*shard]bool{}
	for _, pattern := range p.Origin.Patterns {
		shards[t.shardOf(pattern)] = true
		if spansShards := model.IsPattern(t.policy.Namespace(pattern)); spansShards {
			for _, s := range t.shards {
				shards[s] = true
			}
			break
		}
	}
	receipt := p.Receipt
	done := func(result store.Result) {
		c.notices.release(p.User)
		receipt.Done(result)
	}
	p.Receipt = &jointReceipt{done: done, pending: len(shards), result: store.Result{Kind: store.Committed}}
	for s := range shards {
		s.publish(&p, false)
	}
}

// jointReceipt combines the results of several publishes. The combined result is Committed only if every result is Committed.
type jointReceipt struct {
	done func(store.Result)

	mu      sync.Mutex
	pending int
	result  store.Result
}

func (j *jointReceipt) Done(result store.Result) {
	j.mu.Lock()
	if result.Kind != store.Committed {
		j.result = result
	}
	j.pending--
	isLast := j.pending == 0
	j.mu.Unlock()
	if isLast {
		j.done(j.result)
	}
}

// addPartitionLoss adds the subscription's partition loss to the drop counts in a stamp. The partition loss is the publishes that
// bypassed the subscription at routers without a quorum. The shard, which writes the stamp, cannot include that loss, because
// only meta knows it.
func (s *subscription) addPartitionLoss(stamp *model.Stamp) {
	stamp.Drops.Own += s.gaps.loss.UpperBound
	stamp.Drops.Unknown += s.gaps.loss.PendingNodes
}

// WatchPattern implements store.Store. The returned function reports whether the address of a queue or durable subscription
// overlaps pattern, not counting the subscriptions named in except.
func (c *Client) WatchPattern(pattern string, except []string) func() bool {
	// An address does not count if it is not in the table, if its queue is removed or takes messages only from exchanges, if it
	// has no durable subscription (as when it is stored only for replay), or if its only subscription is in except.
	ignored := []interest{noInterest, tombstoneInterest, boundInterest, interest(rpc.NoSubscribers)}
	for _, name := range except {
		ignored = append(ignored, interest(rpc.SoleSubscriber(name)))
	}
	var found string    // an address that overlaps pattern; empty if the last search found none
	var searched uint64 // the address table's epoch at the last search
	return func() bool {
		t := c.lease.table.Load()
		// A search may scan the whole table. So search again only if the table has changed, and the last search found either
		// nothing or an address that no longer counts.
		if slices.Contains(ignored, t.interest(found)) && t.epoch != searched {
			found = t.findOverlap(pattern, ignored)
			searched = t.epoch
		}
		return found != ""
	}
}

// findOverlap returns an address or pattern of the table that overlaps pattern, or "" if there is none. It skips an address if
// its interest (the reason why the table lists the address) is in ignored.
func (t *addressTable) findOverlap(pattern string, ignored []interest) string {
	for _, addresses := range [...]map[string]interest{t.changes, t.base} {
		for address := range addresses {
			if model.IsForwardable(address) && model.Overlap(pattern, address) && !slices.Contains(ignored, t.interest(address)) {
				return address
			}
		}
	}
	return ""
}
