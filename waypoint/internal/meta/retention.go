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

// historyReconciler keeps one hidden subscription for each rule of the policy that retains messages. Those subscriptions have
// the ordinary lifecycle, so a history has the same guarantees as a backlog. What retainer does follows from the state,
// so a new leader continues where the last one stopped.
//
// A new history starts at the earliest message of those with a wider or narrower pattern. They are removed only after that,
// so a change of a rule's pattern keeps the messages that the new pattern covers.
type historyReconciler struct {
	*env
	lifecycle *lifecycle

	settled *model.Policy       // every history of this policy exists, and no other
	pending map[string]struct{} // patterns whose creation or removal is being committed
	waiting []parked            // until nothing is pending
}

func (s *Subscription) isHistory() bool { return s.Identity.Owner == model.RetentionOwner }

// isRunning reports whether the subscription stores new messages within its limits. A history does while it inherits, which
// can take long.
func (s *Subscription) isRunning() bool {
	return s.State == Active || (s.State == Creating && s.HasInterest && s.isHistory())
}

// reconcile proposes the creations and removals that the policy requires, and returns the subscriptions that exist.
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
			// A new history may still inherit from this one.
			isSettled = false // a later tick removes it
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
	// tick calls reconcile again until one pass finds nothing left to do.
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

// begin marks a pattern as pending. It returns false if it already was.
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

// whenInForce calls done once the shards retain exactly what the policy says, unless the request is complete by then.
// It does not wait for the histories whose IDs are in except.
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
			// A recovery has found a newer history of the same pattern. This one takes no step until it is purged.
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

// retentionLimits returns the limits that the policy gives a history. They stay the same if it is about to be removed.
func retentionLimits(policy *model.Policy, s *Subscription) model.Limits {
	if rule := policy.For(s.Address); rule.Pattern == s.Address {
		if limits, ok := rule.Retention(); ok {
			return limits
		}
	}
	return s.Limits
}

// retentions returns the subscriptions that hold histories, in any state. It scans all subscriptions.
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

// The pauses before a failed seek is repeated. No client waits for that of a history, which can fail for as long as a
// subscriber leaves a message unsettled.
const (
	seekRetryDelay        = 100 * time.Millisecond
	historySeekRetryDelay = time.Second
)

// seekToStart moves the cursor of a new subscription to its start position, and then calls done. If the shard refuses,
// it removes the subscription, unless that is a history. The request applies only to a cursor that has had no
// seek, so a late copy of it has no effect.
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
		// An application cannot know how old the history is. An operator can read the refusal, and choose again.
		request := &pb.SeekRequest{Sub: s.ID, Id: s.ID, To: s.Start, Adjust: s.CreatedBy == createdByLink}
		_, err := rpc.Call[*pb.SeekResponse](ctx, lc.cfg.Shards, shard, request)
		refusal, refused := errors.AsType[*rpc.Error](err)
		refused = refused && !s.isHistory() // removing a history would lose the messages that only it has
		if err != nil && !refused {
			// The seek will be repeated. The task stays busy during the pause, so no other advance repeats it sooner.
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
