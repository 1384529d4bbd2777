package waypoint

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/posthouse/posthouse/waypoint/meta"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// LimitChange is a subscription that another policy gives other limits.
type LimitChange struct {
	meta.Info
	To      model.Limits
	Ends    bool   // it has been without a link for longer than it may now: it is removed at once
	GivesUp uint64 // messages of its backlog, at once
	Err     error  // why that is not known
}

// PolicyPreview says what another policy does to the subscriptions that exist.
type PolicyPreview struct {
	Limits []LimitChange
	// Unkept are kept addresses that it does not keep: the links of their receivers end, and what is in the backlogs stays there.
	Unkept []meta.Info
	Waits  []WaitChange
}

// WaitChange is a subscription with messages that wait to be with the dead letters, which go elsewhere by another policy.
type WaitChange struct {
	meta.Info
	Messages uint64
	From, To string // "": nowhere, so they are given up
	Expired  bool   // only those of them that have expired
}

// PreviewPolicy says what a policy would do that comes after the one in force, now. It changes nothing but what is prepared of both, and blocks until the
// answer or the end of ctx.
func (w *Waypoint) PreviewPolicy(ctx context.Context, now, wanted *model.Policy) (p PolicyPreview, err error) {
	all, err := w.List(ctx)
	if err != nil {
		return p, err
	}
	now.Prepare()
	wanted.Prepare()
	p.Limits = w.previewLimits(ctx, wanted, all)
	for i := range all {
		s := &all[i]
		if s.State == meta.Removing.String() {
			continue
		}
		if rule := wanted.For(s.Address); s.Kept && !s.Unkept && !rule.IsQueue() && !(s.AutoCreated && rule.AllowsQueue()) {
			p.Unkept = append(p.Unkept, *s)
		}
		if c := waitChange(s, now, wanted); c.Messages > 0 {
			p.Waits = append(p.Waits, c)
		}
	}
	return p, nil
}

// waitChange says what becomes of messages that the dead letters can't take now. What is there already stays there.
func waitChange(s *meta.Info, now, wanted *model.Policy) (c WaitChange) {
	if s.Stats == nil {
		return c
	}
	for _, expired := range []bool{false, true} {
		from, to := now.DeadLetterAddressFor(s.Address, expired), wanted.DeadLetterAddressFor(s.Address, expired)
		if from == "" || from == to {
			continue
		}
		c = WaitChange{Info: *s, From: from, To: to, Expired: expired}
		for _, stall := range s.Stats.Stalls {
			if stall.Reason == rpc.StallDeadLetters {
				c.Messages = stall.Count
			}
		}
		return c
	}
	return c
}

// previewLimits says which subscriptions get other limits than are in force, and what that would cost them.
func (w *Waypoint) previewLimits(ctx context.Context, policy *model.Policy, all []meta.Info) (changes []LimitChange) {
	limits := meta.PreviewLimits(policy, all)
	costly := map[uint32][]int{}
	for i := range all {
		to := limits[i]
		if to == all[i].Limits || all[i].State == meta.Removing.String() {
			continue
		}
		change := LimitChange{Info: all[i], To: to}
		if endsBy(&all[i], to) {
			if change.Ends = true; all[i].Stats != nil {
				change.GivesUp = all[i].Stats.Messages
			}
		} else if mayCost(&all[i], to) {
			costly[all[i].Shard] = append(costly[all[i].Shard], len(changes))
		}
		changes = append(changes, change)
	}
	ctx, cancel := context.WithTimeout(ctx, costsWithin)
	defer cancel()
	var wg sync.WaitGroup
	for shard, list := range costly {
		wg.Go(func() { w.addCosts(ctx, shard, changes, list) })
	}
	wg.Wait()
	return changes
}

// mayCost tells whether a subscription may lose something at once by some limits, so that its shard has to be asked.
func mayCost(i *meta.Info, l model.Limits) bool {
	s := i.Stats
	return s == nil || s.Messages > l.MaxMessages || s.Bytes > l.MaxBytes || s.OldestMs > l.MaxAgeMS ||
		s.Messages > 0 && l.MaxDeliveries < i.Limits.MaxDeliveries // what has failed as often by now
}

// endsBy tells whether a subscription has been without a link for longer than it may by some limits.
func endsBy(i *meta.Info, l model.Limits) bool {
	away := time.Now().UnixMilli() - i.Left
	return i.Left != 0 && away > 0 && uint64(away) >= l.ExpiresAfterMS // Unlimited is more than anybody is away
}

// costsWithin bounds the wait for what the shards say.
const costsWithin = 5 * time.Second

// addCosts asks a shard what the changes in list cost, a part at a time.
func (w *Waypoint) addCosts(ctx context.Context, shard uint32, changes []LimitChange, list []int) {
	for len(list) > 0 {
		part := list[:min(len(list), 100)]
		var in rpc.DryRunLimitsRequest
		for _, i := range part {
			in.Limits = append(in.Limits, rpc.CursorLimits{Sub: changes[i].ID, Limits: changes[i].To})
		}
		out, err := w.wouldGiveUp(ctx, shard, &in)
		if err != nil {
			for _, i := range list {
				changes[i].Err = err
			}
			return
		}
		for n, messages := range out {
			changes[part[n]].GivesUp = messages
		}
		list = list[len(out):]
	}
}

// wouldGiveUp answers for the first of those asked about.
func (w *Waypoint) wouldGiveUp(ctx context.Context, shard uint32, in *rpc.DryRunLimitsRequest) ([]uint64, error) {
	var out rpc.DryRunLimitsResponse
	err := w.AskShard(ctx, shard, rpc.OpWouldGiveUp, in, &out)
	if err == nil && (len(out.Messages) == 0 || len(out.Messages) > len(in.Limits)) {
		err = fmt.Errorf("shard %d has answered for %d of %d subscriptions", shard, len(out.Messages), len(in.Limits))
	}
	return out.Messages, err
}
