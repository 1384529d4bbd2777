package operations

import (
	"context"
	"maps"
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/meta"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// BecomingUnbounded lists the backlogs and histories that lose their last size limit when the cluster reaches
// storage.SafeDefaultsLevel. The list is empty if the cluster has reached that level.
func (a *Admin) BecomingUnbounded(ctx context.Context) (changes []admin.LimitsChange, err error) {
	defer a.translate(ctx, &err)
	ctx, cancel := context.WithTimeout(ctx, previewTimeout)
	defer cancel()
	current, _, err := a.policyAndSlots(ctx)
	if err != nil || !current.HasBuiltinSizes() {
		return nil, err
	}
	next := current.WithoutBuiltinSizes()
	add := func(name, owner, address string, before, after model.Limits) {
		if before.IsBounded() && !after.IsBounded() {
			changes = append(changes, admin.LimitsChange{Name: name, Owner: owner, Address: address, Limits: diffLimits(&before, &after)})
		}
	}
	err = a.listEach(ctx, &pb.ListSubscriptionsRequest{AnyOwner: true}, func(s *pb.SubscriptionInfo) {
		if s.State != meta.Removing.String() {
			add(s.Name, s.Owner, s.Address, rpc.Limits(s.Limits), meta.ResolveAt(next, s, s.Address, rpc.Limits(s.OperatorLimits)))
		}
	})
	before, after := current.Retentions(), next.Retentions()
	for _, pattern := range slices.Sorted(maps.Keys(before)) {
		add(pattern, model.RetentionOwner, pattern, before[pattern], after[pattern])
	}
	return changes, err
}
