package meta

import (
	"context"
	"errors"
	"iter"
	"maps"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// historyReconciler implements the policy rules that retain messages for replay. For each such rule it maintains a history: a
// hidden subscription without a subscriber, whose backlog is the retained messages. A history is created and removed like any
// other subscription, and so has the same guarantees. reconcile derives all work from the replicated state, so a new leader
// continues where the previous leader stopped.
//
// A new history inherits the messages of existing histories with a wider or narrower pattern, by starting at their earliest
// message. An old history is removed only after that. So when a rule changes from "orders/#" to "orders/eu/#", the retained
// messages that match "orders/eu/#" are kept.
type historyReconciler struct {
	*env
	lifecycle *lifecycle

	settled *model.Policy       // the policy that the histories match exactly, or nil
	pending map[string]struct{} // patterns whose creation or removal is being committed
	waiting []parked            // requests that wait until pending is empty
}

func (s *Subscription) isHistory() bool { return s.Identity.Owner == model.RetentionOwner }

// isRunning reports whether the subscription stores new messages within its limits. That is so for an Active subscription, and
// also for a history that is still Creating but already has its interest. A history can stay in that state for a long time, while
// it inherits older messages.
func (s *Subscription) isRunning() bool {
	return s.State == Active || (s.State == Creating && s.HasInterest && s.isHistory())
}

// reconcile proposes the creations and removals that the policy requires, and returns the existing histories.
func (r *historyReconciler) reconcile() []*Subscription {
	policy, _ := r.machine.Policy()
	wanted := policy.Retentions()
	existing := r.machine.retentions()
	missing := maps.Clone(wanted)
	inheriting := maps.Clone(wanted) // the rules whose history is not active yet
	for _, s := range existing {
		if s.State != Removing && s.State != Deleted {
			delete(missing, s.Address)
		}
		if s.State == Active {
			delete(inheriting, s.Address)
		}
	}
	isSettled := true
	for _, s := range existing {
		if _, isWanted := wanted[s.Address]; isWanted || s.State == Removing {
			continue
		}
		if anyNested(maps.Keys(inheriting), s.Address) {
			// The policy no longer wants s, but a new history with a wider or narrower pattern is not Active yet, and may still
			// inherit messages from s.
			isSettled = false // a later tick removes s
		} else if r.begin(s.Address) {
			r.proposer.add(&pb.MetaRemove{Id: s.ID, Reason: "the policy no longer retains these messages"}, func(outcome) {
				r.lifecycle.advance(s.ID)
				r.end(s.Address)
			})
		}
	}
	for pattern, limits := range missing {
		if r.begin(pattern) {
			r.lifecycle.create(&pb.MetaCreate{
				Identity: &pb.Identity{Owner: model.RetentionOwner, Name: pattern}, Address: pattern, Terminus: neverExpiring(nil),
				Limits: limits.Encode(), CreatedBy: "policy", Start: "earliest",
			}, func(outcome) { r.end(pattern) })
		}
	}
	// While r.settled is nil, historyReconciler.tick keeps calling reconcile.
	r.settled = nil
	if isSettled && len(r.pending) == 0 {
		r.settled = policy
	}
	return existing
}

// anyNested reports whether any of the patterns is wider or narrower than pattern.
func anyNested(patterns iter.Seq[string], pattern string) bool {
	for other := range patterns {
		if model.AreNested(other, pattern) {
			return true
		}
	}
	return false
}

// begin marks a pattern as pending, and returns false if the pattern was already pending.
func (r *historyReconciler) begin(pattern string) bool {
	_, busy := r.pending[pattern]
	r.pending[pattern] = struct{}{}
	return !busy
}

// end undoes begin, and retries the waiting requests once no pattern is pending.
func (r *historyReconciler) end(pattern string) {
	if delete(r.pending, pattern); len(r.pending) > 0 {
		return
	}
	waiting := r.waiting
	r.waiting = nil
	for _, p := range waiting {
		if !p.q.answered {
			p.retry()
		}
	}
}

func (r *historyReconciler) tick() {
	if policy, _ := r.machine.Policy(); policy != r.settled && r.machine.isSeeded() {
		r.reconcile()
	}
}

// whenInForce calls done once the shards retain exactly what the policy says, unless the request q has been answered by then. It
// does not wait for the histories whose IDs are in except. Those are in stopped shards, which cannot apply any change; see
// checkStopped.
func (r *historyReconciler) whenInForce(q *request, except map[uint64]bool, done func()) {
	retry := func() { r.whenInForce(q, except, done) }
	existing := r.reconcile()
	if len(r.pending) > 0 {
		r.waiting = append(r.waiting, parked{q, retry})
		return
	}
	policy, _ := r.machine.Policy()
	for _, s := range existing {
		if except[s.ID] {
			continue
		}
		if s.State == Deleted {
			// A history is Deleted only if a cluster recovery has found two histories of the same pattern, and s is the older. s
			// stays unchanged until its undelete window closes, so do not wait for s.
			continue
		}
		// Wait for a history that is still starting or being removed, or whose shard lacks the policy's limits.
		if !s.isRunning() || s.ShardLimitsVersion != s.LimitsVersion || s.Limits != retentionLimits(policy, s) {
			r.lifecycle.await(s.ID, q, retry)
			return
		}
	}
	done()
}

// retentionLimits returns the limits that the policy gives the history s. If the policy no longer retains the pattern of s, the
// result is s.Limits, so that s stays unchanged until it is removed.
func retentionLimits(policy *model.Policy, s *Subscription) model.Limits {
	if rule := policy.For(s.Address); rule.Pattern == s.Address && rule.Retains() {
		return policy.Retention(rule)
	}
	return s.Limits
}

// retentions scans all subscriptions and returns the histories, in any state.
func (m *Machine) retentions() []*Subscription { return m.subsWhere((*Subscription).isHistory) }

// checkStart validates the start position of a new subscription, and returns its canonical form, which is empty for
// "latest".
func checkStart(text string) (string, error) {
	if text == "" || text == "latest" {
		return "", nil
	}
	start, err := model.ParseStart(text)
	if err != nil {
		return "", rpc.Errorf(amqp.ErrCondInvalidField, "start: %v", err)
	}
	return start.String(), nil
}

// The delays before a failed seek to a new subscription's start position is retried. A history's delay is longer, because no
// client waits for that seek, and the seek can keep failing for as long as a subscriber leaves a message unsettled.
const (
	seekRetryDelay        = 100 * time.Millisecond
	historySeekRetryDelay = time.Second
)

// seekToStart moves the cursor of a new subscription to s.Start, and then calls done. If the shard refuses, the subscription is
// removed, unless s is a history. The shard executes the SeekRequest only if the cursor has never had a seek, so a late duplicate
// of the request has no effect.
func (lc *lifecycle) seekToStart(t *task, s *Subscription, done func()) {
	if s.Start == "" {
		done()
		return
	}
	t.busy = true
	shard := lc.machine.Shard(s.Address)
	retryDelay := seekRetryDelay
	if s.isHistory() {
		retryDelay = historySeekRetryDelay
	}
	lc.loop.Go(func() {
		ctx, cancel := context.WithTimeout(lc.loop.Context(), callTimeout)
		defer cancel()
		// Adjust makes the shard accept a start that predates the retained messages. Adjust is set if a client's link has created
		// the subscription, because an application cannot know how far back the history goes. An operator gets an error instead,
		// and can choose another start.
		request := &pb.SeekRequest{Sub: s.ID, Id: s.ID, To: s.Start, Adjust: s.CreatedBy == createdByLink}
		_, err := rpc.Call[*pb.SeekResponse](ctx, lc.cfg.Shards, shard, request)
		refusal, refused := errors.AsType[*rpc.Error](err)
		// A history retries after a refusal, because removing it would lose the messages that nothing else retains.
		refused = refused && !s.isHistory()
		if err != nil && !refused {
			// The seek will be retried. The task stays busy during the delay, so that another call to advance cannot retry
			// sooner.
			tick.Sleep(lc.loop.Context(), retryDelay)
		}
		lc.loop.Post(func() {
			t.busy = false
			switch {
			case refused:
				lc.refuseStart(t, s, refusal)
			case err != nil:
				if s.isHistory() && err.Error() != t.lastFailure {
					t.lastFailure = err.Error()
					lc.log.Warn("a new retention rule has not taken over the older messages yet; retrying",
						"pattern", s.Address, "error", err)
				}
				lc.advance(s.ID)
			default:
				done()
			}
		})
	})
}
