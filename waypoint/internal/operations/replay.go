package operations

import (
	"cmp"
	"context"
	"maps"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/meta"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Seek moves a subscription to another position.
func (a *Admin) Seek(ctx context.Context, req admin.SeekRequest) (result admin.SeekResult, err error) {
	defer a.translate(ctx, &err)
	if _, err := model.ParseStart(req.To); err != nil {
		return result, invalidf("to: %v", err)
	}
	s, err := a.find(ctx, metaRef(req.SubscriptionRef))
	switch {
	case err != nil:
		return result, err
	case s.Error != "":
		return result, admin.Errorf(admin.ErrUnavailable, "shard %d is unavailable: %s", s.Shard, s.Error)
	case s.State != meta.Active.String():
		return result, admin.Errorf(admin.ErrConflict, "subscription %q is %s; only an active one can seek", s.Name, s.State)
	}
	seek := &pb.SeekRequest{Sub: s.ID, To: req.To, Id: rand.Uint64(), Seeks: s.Seeks, DryRun: req.DryRun}
	resp, err := rpc.Call[*pb.SeekResponse](ctx, a.cfg.Leaders, s.Shard, seek)
	if err != nil {
		return result, err
	}
	amount := func(x *pb.Amount) admin.Amount { return admin.Amount{Messages: x.GetMessages(), Bytes: x.GetBytes()} }
	return admin.SeekResult{
		Name: s.Name, DryRun: req.DryRun, Backlog: amount(resp.Backlog), Replayed: amount(resp.Replayed), Skipped: amount(resp.Skipped),
		FirstSeq: resp.FirstSeq, FirstStored: optionalTime(resp.FirstStored), Unrecoverable: unrecoverable(&s, amount(resp.Skipped)),
	}, nil
}

// checkStart asks a shard whether a new subscription with the given limits could begin at its start position.
func (a *Admin) checkStart(ctx context.Context, shard uint32, create *pb.CreateSubscriptionRequest, limits model.Limits) error {
	if create.Start == "" || create.Start == "latest" {
		return nil
	}
	_, err := a.cfg.Leaders.CallLeader(ctx, shard, &pb.SeekRequest{
		To: create.Start, DryRun: true, Address: create.Address, Selector: create.Selector, Limits: limits.Encode(),
	})
	if isRefusal(err, admin.ErrNotFound) {
		return nil // a leader of release 0.1.0 cannot check a subscription that does not exist
	}
	return err
}

// histories returns all histories, sorted by pattern. A history is a hidden subscription that keeps messages for replay, whether
// or not they have been acknowledged. Each policy rule that sets retain-age or retain-bytes has one history, whose Address is the
// rule's pattern.
func (a *Admin) histories(ctx context.Context) ([]*pb.SubscriptionInfo, error) {
	all, err := a.listAll(ctx, &pb.ListSubscriptionsRequest{Stats: true, AnyOwner: true, Retentions: true})
	all = slices.DeleteFunc(all, func(s *pb.SubscriptionInfo) bool { return s.State == meta.Removing.String() })
	slices.SortFunc(all, func(x, y *pb.SubscriptionInfo) int { return cmp.Compare(x.Address, y.Address) })
	return all, err
}

// Retentions lists the histories that the policy's rules retain.
func (a *Admin) Retentions(ctx context.Context) (_ []admin.Retention, err error) {
	defer a.translate(ctx, &err)
	ctx, cancel := a.readContext(ctx)
	defer cancel()
	all, err := a.histories(ctx)
	list := make([]admin.Retention, len(all))
	for i, s := range all {
		limits, stats := rpc.Limits(s.Limits), s.Stats
		list[i] = admin.Retention{
			Pattern: s.Address, Shard: s.Shard, RetainAge: model.Millis.FormatLimit(model.Bound(limits.MaxAgeMS)),
			RetainBytes: model.Bound(limits.MaxBytes), Messages: stats.GetMessages(), Bytes: stats.GetBytes(), Error: s.StatsError,
		}
		if r := &list[i]; r.Messages > 0 {
			r.OldestAge = (time.Duration(stats.OldestAgeMs) * time.Millisecond).String()
			r.FirstSeq = stats.Floor + 1
			r.LastSeq = stats.LastSeq
		}
	}
	return list, err
}

// retentionChanges lists the histories from which a change of the policy would delete messages.
func (a *Admin) retentionChanges(ctx context.Context, from, to *model.Policy) (changes []admin.RetentionChange, err error) {
	next := to.Retentions()
	if maps.Equal(from.Retentions(), next) {
		return nil, nil
	}
	all, err := a.histories(ctx)
	ctx, cancel := context.WithTimeout(ctx, previewTimeout)
	defer cancel()
	for _, s := range all {
		c := admin.RetentionChange{Pattern: s.Address}
		switch limits, isCovered := limitsAfter(s, all, next); {
		case !isCovered:
			c.Removed, c.Drops, c.Error = true, s.Stats.GetMessages(), s.StatsError
			c.Except = rulesKeepingPart(s, from.Retentions(), next)
		case limits != rpc.Limits(s.Limits) && mayDrop(s, limits):
			var counted [1]admin.LimitsChange
			a.countDrops(ctx, s.Shard, []dropQuery{{0, s.Id, limits}}, counted[:])
			c.Drops = counted[0].Drops
			c.Error = counted[0].Error
		}
		if c.Drops > 0 || c.Error != "" {
			changes = append(changes, c)
		}
	}
	return changes, err
}

// limitsAfter returns the limits that apply to the messages of the history s after a change of the policy. rules holds the
// retention limits of the changed policy, by pattern, and all lists the existing histories.
//
// If the change removes the rule of s, a newly added rule with a wider pattern inherits the messages, as when orders/# replaces
// orders/eu/#. isCovered is false if the rule of s is removed and there is no such new rule.
func limitsAfter(s *pb.SubscriptionInfo, all []*pb.SubscriptionInfo, rules map[string]model.Limits) (longest model.Limits, isCovered bool) {
	if limits, ok := rules[s.Address]; ok {
		return limits, true
	}
	for _, pattern := range slices.Sorted(maps.Keys(rules)) {
		if !model.Subscribes(pattern, s.Address) {
			continue
		}
		// A wider rule may inherit several histories, and divides its retain-bytes among them in proportion to size. With a limit
		// of 1 GiB, histories of 3 GiB and 1 GiB keep 768 MiB and 256 MiB.
		limits := rules[pattern]
		var inherited uint64
		// A rule is new if no existing history has the rule's pattern.
		isNew := true
		for _, other := range all {
			isNew = isNew && other.Address != pattern
			if model.Subscribes(pattern, other.Address) {
				inherited += other.Stats.GetBytes()
			}
		}
		if !isNew {
			continue // An existing rule inherits nothing, and may have dropped these messages already.
		}
		if inherited > limits.MaxBytes {
			limits.MaxBytes = max(uint64(float64(limits.MaxBytes)*float64(s.Stats.GetBytes())/float64(inherited)), 1)
		}
		// If several new rules cover s, return the limits of the rule that keeps the most. A rule replaces the best rule so far
		// (longest) only if both its retain-bytes and its retain-age are at least as high.
		if !isCovered || (limits.MaxBytes >= longest.MaxBytes && limits.MaxAgeMS >= longest.MaxAgeMS) {
			longest = limits
			isCovered = true
		}
	}
	return longest, isCovered
}

// rulesKeepingPart returns the sorted patterns of the new, narrower rules that inherit some addresses of the history s, and whose
// limits are high enough to keep all messages of these addresses.
func rulesKeepingPart(s *pb.SubscriptionInfo, before, after map[string]model.Limits) (patterns []string) {
	for _, pattern := range slices.Sorted(maps.Keys(after)) {
		_, exists := before[pattern] // only a rule that the change adds can inherit messages
		limits := after[pattern]
		hasRoom := limits.MaxAgeMS >= rpc.Limits(s.Limits).MaxAgeMS && limits.MaxBytes >= s.Stats.GetBytes()
		if !exists && hasRoom && model.Subscribes(s.Address, pattern) {
			patterns = append(patterns, pattern)
		}
	}
	return patterns
}
