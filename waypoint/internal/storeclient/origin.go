package storeclient

import (
	"slices"
	"sync"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// maxNoticesPerUser bounds the notices that await a result. A rule sends one at a time, and repeats one that is refused.
const maxNoticesPerUser = 64

// noticeSlots counts those notices. They have no address, so Admit cannot hold them back, and one user could otherwise
// keep the publish streams of all shards full (G15). The zero value is ready to use.
type noticeSlots struct {
	mu     sync.Mutex
	byUser map[string]int
}

// take reports whether the user may send another notice. If so, release must follow.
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

// publishNotice passes a forwarding rule's notice to every shard that can have a subscription on its patterns.
func (c *Client) publishNotice(p store.Publish) {
	t := c.lease.table.Load()
	if t.origin != fromMeta {
		// The shard map is only a guess.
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

// jointReceipt passes on one result for several publishes, which is Committed only if all are.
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

// addPartitionLoss completes a stamp from the shard, which does not know that loss.
func (s *subscription) addPartitionLoss(stamp *model.Stamp) {
	stamp.Drops.Own += s.gaps.loss.UpperBound
	stamp.Drops.Unknown += s.gaps.loss.PendingNodes
}

// WatchPattern implements store.Store.
func (c *Client) WatchPattern(pattern string, except []string) func() bool {
	ignored := []interest{noInterest, tombstoneInterest, boundInterest, interest(rpc.NoSubscribers)}
	for _, name := range except {
		ignored = append(ignored, interest(rpc.SoleSubscriber(name)))
	}
	var found string    // overlaps the pattern; empty if the last search has failed
	var searched uint64 // the epoch of that search
	return func() bool {
		t := c.lease.table.Load()
		if slices.Contains(ignored, t.interest(found)) && t.epoch != searched {
			found = t.findOverlap(pattern, ignored)
			searched = t.epoch
		}
		return found != ""
	}
}

// findOverlap returns an address or pattern that overlaps pattern and whose interest is not ignored, or "".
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
