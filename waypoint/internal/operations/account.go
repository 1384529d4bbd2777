package operations

import (
	"context"
	"math"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Account returns a user's resource usage across the whole cluster. Per-node resources are not included.
func (a *Admin) Account(ctx context.Context, ref admin.NameRef) (account admin.Account, err error) {
	defer a.translate(ctx, &err)
	resp, err := callMeta[*pb.AccountResponse](ctx, a, &pb.GetAccountRequest{User: ref.Name})
	if err != nil {
		return account, err
	}
	account = admin.Account{Name: ref.Name, Removed: !a.userExists(ref.Name)}
	holdsAny := slices.ContainsFunc(resp.Usage, func(u *pb.ResourceUsage) bool { return u.Held > 0 })
	if account.Removed && !holdsAny {
		return account, errMissing("user", ref.Name)
	}
	if s := a.cfg.Guard.State(); s != nil && s.Users[ref.Name] != nil {
		account.Logins = loginViews(s.Users[ref.Name])
	}
	for _, u := range resp.Usage {
		account.Usage = append(account.Usage, usageView(u))
	}
	// Take the number of shards from meta's shard map, because cluster.shards may be set differently on a node without replicas.
	_, slots, err := a.policyAndSlots(ctx)
	if err != nil {
		return account, err
	}
	a.addShardUsage(ctx, &account, slices.Max(slots[:]))
	err = a.addStoredBytes(ctx, &account)
	slices.Sort(account.UnreachableShards)
	account.UnreachableShards = slices.Compact(account.UnreachableShards)
	return account, err
}

func (a *Admin) userExists(name string) bool {
	return name == auth.Anonymous || a.cfg.Guard.UserID(name) != ""
}

func usageView(u *pb.ResourceUsage) admin.ResourceUsage {
	view := admin.ResourceUsage{
		Resource: u.Resource, Bytes: u.Bytes, Used: int64(u.Held),
		CapName: u.CapName, Cap: int64(model.Bound(u.Cap)), Bound: int64(model.Bound(u.Bound)),
	}
	if u.Held > math.MaxInt64 {
		view.Used = -1
	}
	return view
}

// shardUsageTimeout is how long Account waits for a shard before it reports the shard as unreachable.
const shardUsageTimeout = 2 * time.Second

// addShardUsage adds the resources that are limited per shard. For each resource, it reports the user's highest usage in any
// shard.
func (a *Admin) addShardUsage(ctx context.Context, account *admin.Account, shards uint32) {
	ctx, cancel := context.WithTimeout(ctx, shardUsageTimeout)
	defer cancel()
	responses := make([]*pb.AccountResponse, shards)
	var wg sync.WaitGroup
	for i := range responses {
		wg.Go(func() {
			responses[i], _ = rpc.Call[*pb.AccountResponse](ctx, a.cfg.Leaders, uint32(i+1), &pb.GetAccountRequest{User: account.Name})
		})
	}
	wg.Wait()
	for i, response := range responses {
		if response == nil {
			account.UnreachableShards = append(account.UnreachableShards, uint32(i+1))
		}
		for _, u := range response.GetUsage() {
			row := usageView(u)
			row.Resource += " in one shard"
			at := slices.IndexFunc(account.Usage, func(other admin.ResourceUsage) bool { return other.Resource == row.Resource })
			if at < 0 {
				account.Usage = append(account.Usage, row)
			} else if row.Used > account.Usage[at].Used {
				account.Usage[at] = row
			}
		}
	}
}

// addStoredBytes adds the total size of the user's backlogs, including deleted subscriptions that can still be restored.
func (a *Admin) addStoredBytes(ctx context.Context, account *admin.Account) error {
	stored := admin.ResourceUsage{Resource: "stored bytes", Bytes: true}
	for _, deleted := range []bool{false, true} {
		req := &pb.ListSubscriptionsRequest{Owner: account.Name, WithQueues: true, Deleted: deleted, Stats: true}
		err := a.listEach(ctx, req, func(s *pb.SubscriptionInfo) {
			stored.Used += int64(s.Stats.GetBytes())
			if s.ShardUnreachable {
				account.UnreachableShards = append(account.UnreachableShards, s.Shard)
			}
		})
		if err != nil {
			return err
		}
	}
	account.Usage = append(account.Usage, stored)
	return nil
}

// unknownUsers returns the user names that have caps in the policy but do not exist.
func (a *Admin) unknownUsers(policy *model.Policy) (names []string) {
	for _, rule := range policy.Users {
		if !a.userExists(rule.Name) {
			names = append(names, rule.Name)
		}
	}
	return names
}

// maxAccountCalls bounds the calls to meta that one call of Accounts has in flight.
const maxAccountCalls = 8

// Accounts summarizes the resource usage of each user that Admin.Usage lists. Per-node and per-shard resources are not included.
func (a *Admin) Accounts(ctx context.Context) (_ []admin.AccountSummary, err error) {
	defer a.translate(ctx, &err)
	ctx, cancel := a.readContext(ctx)
	defer cancel()
	users, err := a.Usage(ctx)
	if err != nil {
		return nil, err
	}
	accounts := make([]admin.AccountSummary, len(users))
	var calls errgroup.Group
	calls.SetLimit(maxAccountCalls)
	for i, user := range users {
		accounts[i] = admin.AccountSummary{Name: user.Name, Subscriptions: user.Subscriptions}
		calls.Go(func() error {
			resp, err := callMeta[*pb.AccountResponse](ctx, a, &pb.GetAccountRequest{User: user.Name})
			for _, u := range resp.GetUsage() {
				accounts[i].Consider(usageView(u))
			}
			return err
		})
	}
	if err := calls.Wait(); err != nil {
		return nil, err
	}
	return accounts, nil
}
