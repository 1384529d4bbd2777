package client

import (
	"slices"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/store"
)

// deliveryMemory accounts for the delivery payloads that the router has received and not yet released. It has three
// levels:
//
//   - Below half of the total, each link gets credit for what fits in Config.LinkDeliveryBytes.
//   - From half on, memory is scarce. A link gets one message at a time, and only when it holds none, so that consumers
//     that read are served alongside those that do not.
//   - At the total, no shard's delivery window is extended. Memory is thus bounded by the total plus one window per
//     shard, however many links there are.
//
// A link that holds scarce memory for stuckTimeout without releasing any is ended, so that scarcity passes.
type deliveryMemory struct {
	bytes       atomic.Int64
	total       int64
	onAvailable func() // called when usage falls below the total; must not block
}

func (h *deliveryMemory) scarce() bool { return h.bytes.Load() >= h.total/2 }
func (h *deliveryMemory) full() bool   { return h.bytes.Load() >= h.total }

func (h *deliveryMemory) acquire(n int64) { h.bytes.Add(n) }

func (h *deliveryMemory) release(n int64) {
	if after := h.bytes.Add(-n); after < h.total && after+n >= h.total {
		h.onAvailable()
	}
}

// stuckTimeout is how long a link may hold scarce memory without releasing any.
const stuckTimeout = 10 * time.Second

// memorySample is the state of a link at one round of endStuckLinks.
type memorySample struct {
	round uint64
	freed uint64 // subscription.freed at that time
}

// endStuckLinks runs until Close. While memory is scarce, it ends the links that hold some and make no progress.
func (c *Client) endStuckLinks() {
	t := time.NewTicker(stuckTimeout)
	defer t.Stop()
	for round := uint64(1); ; round++ {
		select {
		case <-c.ctx.Done():
			return
		case <-t.C:
		}
		if !c.memory.scarce() {
			continue
		}
		for _, s := range c.shardList() {
			s.mu.Lock()
			links := s.linkList()
			s.mu.Unlock()
			for _, sub := range links {
				if sub.isStuck(round) {
					s.log.Warn("ending a link that holds scarce delivery memory and reads nothing", "subscription", sub.info.Name)
					sub.terminate(string(amqp.ErrCondResourceLimitExceeded), "the node is short of memory for deliveries, "+
						"and this link has read nothing for "+stuckTimeout.String())
					sub.reportDetach(store.LinkDetach)
				}
			}
		}
	}
}

// isStuck reports whether the link held memory in the previous round and has released none since.
func (s *subscription) isStuck(round uint64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	before := s.lastSample
	s.lastSample = memorySample{}
	if s.bytes == 0 || slices.ContainsFunc(s.tails, (*deliveryTail).starved) { // a link that waits for others' memory is not at fault
		return false
	}
	s.lastSample = memorySample{round, s.freed}
	return before.round != 0 && before == memorySample{round - 1, s.freed}
}
