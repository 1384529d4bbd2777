package inspect

import (
	"context"

	"golang.org/x/sync/errgroup"

	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// maxAccountQueries bounds the nodes that one call of Account queries at once. A network can have thousands of edges.
const maxAccountQueries = 16

// Account returns what a user holds in the cluster and at each node.
func (s *Service) Account(ctx context.Context, cluster *waypoint.Admin, ref admin.NameRef) (admin.Account, error) {
	// Any user may ask for its own account. Concurrent calls share one result, so that it cannot multiply the work.
	result, err, _ := s.accounts.Do(ref.Name, func() (any, error) {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 3*queryTimeout)
		defer cancel()
		account, err := cluster.Account(ctx, ref)
		if err == nil {
			s.addNodeUsage(ctx, &account)
		}
		return account, err
	})
	return result.(admin.Account), err
}

func (s *Service) addNodeUsage(ctx context.Context, account *admin.Account) {
	nodes := s.allNodes()
	rows := make([][]admin.ResourceUsage, len(nodes))
	errs := make([]error, len(nodes))
	var queries errgroup.Group
	queries.SetLimit(maxAccountQueries)
	for i, node := range nodes {
		queries.Go(func() error {
			rows[i], errs[i] = call[[]admin.ResourceUsage](ctx, s, node, opLocalUsage, account.Name)
			return nil
		})
	}
	_ = queries.Wait() // the errors are in errs
	for i, node := range nodes {
		if errs[i] != nil {
			account.Unreachable = append(account.Unreachable, admin.Unreachable{Node: node, Error: errs[i].Error()})
		}
		account.Usage = append(account.Usage, rows[i]...)
	}
}

// localUsage returns what a user holds at this node. It returns nothing if the user has never connected here.
func (s *Service) localUsage(_ context.Context, user string) (rows []admin.ResourceUsage, _ error) {
	for _, u := range s.router.Usage() {
		if u.User == user {
			rows = append(rows, admin.ResourceUsage{
				Resource: u.Resource.Name, Node: s.name, Bytes: u.Resource.Bytes, Used: int64(u.Held),
				CapName: u.Resource.Cap, Cap: int64(model.Bound(u.Cap)), Bound: int64(model.Bound(u.Bound)),
			})
		}
	}
	return rows, nil
}
