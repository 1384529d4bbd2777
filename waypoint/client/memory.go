package client

import (
	"slices"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/store"
)

// held counts the payloads of deliveries that are in the router's memory until its consumers have them.
//
// Below half of the total every link has credit for what fits into its own share. From there on memory is scarce: a link gets more only
// when it holds nothing, and one message at a time, so that consumers that read are served beside those that don't. At the total no
// shard's window is opened any more, so that what comes is bounded however many links there are: by the total and one window of
// each shard. And who holds a part of scarce memory for heldPatience and lets nothing of it go is ended, so that this passes.
type held struct {
	bytes  atomic.Int64
	total  int64
	opened func() // there is room again: the windows may be opened; it must not block
}

func (h *held) scarce() bool { return h.bytes.Load() >= h.total/2 }
func (h *held) full() bool   { return h.bytes.Load() >= h.total }

func (h *held) take(n int64) { h.bytes.Add(n) }

func (h *held) give(n int64) {
	if after := h.bytes.Add(-n); after < h.total && after+n >= h.total {
		h.opened()
	}
}

// heldPatience is how long a link may hold a part of scarce memory and let nothing go.
const heldPatience = 10 * time.Second

// look is what a link was found to hold at one of the looks for those who stand still.
type look struct {
	round uint64
	freed uint64 // payloads let go until then
}

// watchHeld ends, while memory is scarce, the links that stand still.
func (a *Client) watchHeld() {
	t := time.NewTicker(heldPatience)
	defer t.Stop()
	for round := uint64(1); ; round++ {
		select {
		case <-a.ctx.Done():
			return
		case <-t.C:
		}
		if !a.held.scarce() {
			continue
		}
		a.mu.Lock()
		shards := a.shardList()
		a.mu.Unlock()
		for _, s := range shards {
			s.mu.Lock()
			links := s.linkList()
			s.mu.Unlock()
			for _, sub := range links {
				if sub.standsStill(round) {
					s.log.Warn("a link holds memory that is scarce and takes nothing; it is ended", "subscription", sub.info.Name)
					sub.noticed(string(amqp.ErrCondResourceLimitExceeded), "this node's memory for deliveries is used up, and this link has taken nothing of what it holds for "+heldPatience.String())
					sub.tellMeta(store.LinkDetach)
				}
			}
		}
	}
}

// standsStill says whether the link held memory at the look before and has let nothing go since.
func (s *Subscription) standsStill(round uint64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	before := s.look
	s.look = look{}
	if s.bytes == 0 || slices.ContainsFunc(s.large, (*fetched).starves) { // who is kept waiting by others is not to blame
		return false
	}
	s.look = look{round, s.freed}
	return before.round != 0 && before == look{round - 1, s.freed}
}
