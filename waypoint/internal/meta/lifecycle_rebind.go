package meta

import (
	"context"

	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// A rebind changes the view (the address and selector) of an existing subscription. Both meta and the subscription's shard store
// the view, so a rebind takes three steps: beginRebind commits the new view to meta as Subscription.Pending, rebind sends it to
// the shard, and finishRebind makes it the current view in meta.

// beginRebind commits the start of a rebind of s. Both the old and the new view count toward the user's quota until the rebind
// has finished.
func (lc *lifecycle) beginRebind(s *Subscription, o *pb.MetaBeginRebind, done func()) {
	target := s.rebound(o)
	lc.quotas.views.add(target)
	release := lc.quotas.reserve(s.payer(), usage{memory: target.memory()})
	lc.proposer.add(o, func(out outcome) {
		release()
		if out.code != codeOK {
			lc.quotas.views.remove(target)
		}
		lc.advance(s.ID)
		done()
	})
}

// rebind gives the cursor of s the address and selector in s.Pending. It retries forever instead of canceling the edit, because
// the shard may have applied a call that appeared to fail.
func (lc *lifecycle) rebind(t *task, s *Subscription) {
	t.busy = true
	shard := lc.machine.Shard(s.Address)
	to := s.Pending
	request := &pb.RebindRequest{
		Sub: s.ID, Address: to.Address, Selector: to.Selector, Version: to.Version, Definition: s.rebound(to).definition(),
	}
	lc.loop.Go(func() {
		ctx, cancel := context.WithTimeout(lc.loop.Context(), callTimeout)
		defer cancel()
		_, err := lc.cfg.Shards.CallLeader(ctx, shard, request)
		if err == nil {
			lc.loop.Post(func() { lc.finishRebind(t, s) })
			return
		}
		tick.Sleep(lc.loop.Context(), seekRetryDelay)
		lc.loop.Post(func() {
			if err.Error() != t.lastFailure {
				t.lastFailure = err.Error()
				lc.log.Warn("a shard has not finished editing a subscription; retrying", "subscription", s.Name(), "error", err)
			}
			t.busy = false
			lc.advance(s.ID)
		})
	})
}

func (lc *lifecycle) finishRebind(t *task, s *Subscription) {
	lc.proposer.add(&pb.MetaFinishRebind{Id: s.ID, Version: s.Pending.Version}, func(out outcome) {
		// The operation fails if the subscription is being removed. In that case lifecycle.endCursor takes both views out of
		// lc.quotas.views.
		if edited := lc.machine.sub(s.ID); out.code == codeOK && edited != nil {
			lc.quotas.views.remove(s)
			lc.leases.notifyLoss(edited)
			lc.log.Info("edited a durable subscription", "subscription", s.Name(), "id", s.ID,
				"address", s.Address, "new-address", edited.Address, "selector", s.Selector, "new-selector", edited.Selector)
			lc.logOverflowChange(s, edited)
		}
		t.busy = false
		lc.advance(s.ID)
	})
}

// logOverflowChange logs if a rebind has changed the overflow mode of a bound queue (a queue that a client has bound to an
// exchange). The mode comes from the policy of the bound addresses. Meta allows a binding to be removed even if the queue, when
// full, then no longer rejects publishers.
func (lc *lifecycle) logOverflowChange(before, after *Subscription) {
	if !after.Identity.Bound {
		return
	}
	policy, _ := lc.machine.Policy()
	limits := after.limitsRequest().limits(policy)
	if limits.Overflow != before.Limits.Overflow {
		lc.log.Info("a queue takes the overflow mode of its changed bindings", "queue", after.Name(), "bindings", after.Address,
			"overflow", limits.Overflow.Format())
	}
}
