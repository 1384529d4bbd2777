package storeclient

import (
	"sync"

	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/router/store"
)

// publishNotice passes a forwarding rule's notice to every shard that can have a subscription on its patterns.
func (c *Client) publishNotice(p store.Publish) {
	t := c.lease.table.Load()
	if t.origin != fromMeta {
		// The shard map is only a guess.
		p.Receipt.Done(store.Result{Kind: store.Rejected, Err: errNoQuorum})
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
	p.Receipt = &jointReceipt{receipt: p.Receipt, pending: len(shards), result: store.Result{Kind: store.Committed}}
	for s := range shards {
		s.publish(&p, false)
	}
}

// jointReceipt passes on one result for several publishes, which is Committed only if all are.
type jointReceipt struct {
	receipt store.Receipt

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
		j.receipt.Done(j.result)
	}
}

// addPartitionLoss completes a stamp from the shard, which does not know that loss.
func (s *subscription) addPartitionLoss(stamp *model.Stamp) {
	stamp.Drops.Own += s.gaps.loss.AtMost
	stamp.Drops.Unknown += s.gaps.loss.Unknown
}

// RetryHeld implements store.HeldRetrier. A request replaces one that is not sent yet, which bounds their memory.
func (s *subscription) RetryHeld(addresses []string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.options.forwards && s.phase == attached {
		const maxAddresses = 64 // bounds the leader's work
		s.wanted = addresses[:min(len(addresses), maxAddresses)]
		s.shard.markDirty(s)
	}
}
