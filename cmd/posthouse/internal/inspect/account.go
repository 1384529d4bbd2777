package inspect

import (
	"cmp"
	"context"
	"slices"

	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// Account returns a user's resource usage in the cluster and at each node.
func (s *Service) Account(ctx context.Context, cluster *waypoint.Admin, ref admin.NameRef) (admin.Account, error) {
	// Concurrent calls for the same user share one result. Each call queries all nodes, and any user may ask for that user's own
	// usage, so a user could otherwise flood the network with queries.
	result, err, _ := s.accounts.Do(ref.Name, func() (any, error) {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 3*queryTimeout)
		defer cancel()
		held, err := cluster.Account(ctx, ref)
		if err == nil {
			s.addNodeUsage(ctx, &held)
		}
		return held, err
	})
	return result.(admin.Account), err
}

func (s *Service) addNodeUsage(ctx context.Context, held *admin.Account) {
	held.Unreachable = callAll(ctx, s, opLocalUsage, held.Name, func(rows []admin.ResourceUsage) {
		held.Usage = append(held.Usage, rows...)
	})
	slices.SortStableFunc(held.Usage, func(a, b admin.ResourceUsage) int { return cmp.Compare(a.Node, b.Node) })
}

// localUsage returns a user's resource usage at this node, or nothing if the user has never connected here.
func (s *Service) localUsage(_ context.Context, user string) (rows []admin.ResourceUsage, _ error) {
	for _, u := range s.router.Usage() {
		if u.User == user {
			rows = append(rows, s.usageView(u))
		}
	}
	return rows, nil
}

func (s *Service) usageView(u account.Usage) admin.ResourceUsage {
	return admin.ResourceUsage{
		Resource: u.Resource.Name, Node: s.name, Bytes: u.Resource.Bytes, Used: int64(u.Held),
		CapName: u.Resource.Cap, Cap: int64(model.Bound(u.Cap)), Bound: int64(model.Bound(u.Bound)),
	}
}
