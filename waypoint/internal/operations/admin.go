package operations

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/meta"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Admin implements the admin API's operations. The methods take and return the types of package admin, and are documented on the
// matching methods of admin.Client. Admin is safe for concurrent use.
//
// Most operations call the leader of a Raft group: either meta, which records the subscriptions, the policy and the users, or a
// shard, which stores messages.
type Admin struct {
	cfg   Config
	nodes NodeView
	log   *slog.Logger
	index subscriptionIndex
	// applying is a semaphore that serializes calls to Apply, because comparing a manifest's passwords occupies a CPU.
	applying chan struct{}
	// listing is a semaphore that serializes calls to listAll, because each call holds a copy of all subscriptions in memory.
	listing chan struct{}
}

// Config holds the parts of the node that the operations use. The node owns and closes these parts.
type Config struct {
	Node string // this node's name
	// Incarnation distinguishes this start of the node from other starts.
	Incarnation uint64
	Leaders     rpc.Caller // reaches the leaders of meta and of the shards, on any node
	Guard       *auth.Guard
	Logger      *slog.Logger
	// UndeleteWindow is this node's setting of how long a deleted subscription can be restored. Admin only reports the value. The
	// window that is enforced is the setting of the node that leads meta.
	UndeleteWindow time.Duration

	BrokerRules BrokerRules // nil on an edge
	Member      *Member     // nil on a node without replicas
}

// Member is the part of Config that only a node with replicas has. The operations never write to the replicas. A replica may lag
// behind its leader.
type Member struct {
	Store   *storage.Store
	Raft    *raft.Node
	Meta    *meta.Machine
	Shards  []*shard.Machine
	Backups *Backups // shared by all Admins of the node
	// Volume returns the disk size in bytes that every shard can count on, or 0 if unknown. The members' disks may differ, so
	// this is the largest size that a majority of the voters reach in every shard.
	Volume func() uint64
	// MaxDedupMessages is the largest deduplication window that this node's memory allows, in messages of one producer.
	MaxDedupMessages uint64
}

// BrokerRules calls visit with each broker rule that this node has received, and the shard of the rule's address.
type BrokerRules func(visit func(rule *model.BrokerRule, shard uint32))

// NodeView gives Admin the information that only the routers have.
type NodeView interface {
	// Cluster returns the state of the cluster. A node without replicas gets it from a member.
	Cluster(ctx context.Context) (admin.Cluster, error)
	// Subscriber returns the client that is attached to s, or nil if it cannot be found.
	Subscriber(ctx context.Context, s *admin.Subscription) *admin.ClientInfo
	// Refusals returns the records of refused publishes to the addresses that source matches, most recent first. Nodes that do
	// not respond are omitted.
	Refusals(ctx context.Context, source string) []admin.Refusal
	// Brokers returns the broker rules with the state of their bridges.
	Brokers(ctx context.Context) (admin.BrokerList, error)
	// CheckNewQueue returns an *admin.Error if the address may be a topic with non-durable subscribers.
	CheckNewQueue(address string) error
	// CachedPolicy returns the policy that this node applies during a partition, and the time since which that policy may be
	// stale. The policy is nil if the node is not partitioned.
	CachedPolicy() (policy *model.Policy, staleSince *time.Time, err error)
}

// New returns the admin operations of a node. An Admin need not be closed.
func New(cfg Config, nodes NodeView) *Admin {
	return &Admin{cfg: cfg, nodes: nodes, log: cfg.Logger, applying: make(chan struct{}, 1), listing: make(chan struct{}, 1)}
}

// translate replaces *err, unless it is nil, with an *admin.Error. Each operation defers a call to translate. If no leader
// responded, the error's message names the missing nodes, when known.
func (a *Admin) translate(ctx context.Context, err *error) {
	if _, ok := errors.AsType[*admin.Error](*err); ok || *err == nil {
		return
	}
	if stopped, ok := errors.AsType[*rpc.StoppedError](*err); ok {
		*err = admin.Errorf(admin.ErrUnavailable, "%v", stopped)
		return
	}
	refusal, refused := errors.AsType[*rpc.Error](*err)
	if refused && refusal.IsStopped() {
		*err = admin.Errorf(admin.ErrUnavailable, "%s", refusal.Description)
		return
	}
	if refused {
		*err = &admin.Error{Condition: refusal.Condition, Message: cmp.Or(refusal.Description, refusal.Condition)}
		return
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Second) // ctx has usually expired
	defer cancel()
	*err = admin.Errorf(admin.ErrUnavailable, "%s",
		cmp.Or(a.leaderProblem(ctx, rpc.MetaGroup), "no response from the leader: "+(*err).Error()))
}

// readContext returns the context for a read-only operation. While meta has no leader, the context ends after electionWait, so
// that the operation fails quickly.
func (a *Admin) readContext(ctx context.Context) (context.Context, context.CancelFunc) {
	if a.leaderProblem(ctx, rpc.MetaGroup) == "" {
		return context.WithCancel(ctx)
	}
	return context.WithTimeout(ctx, electionWait)
}

// callMeta calls meta's leader, and retries until the leader responds or ctx ends.
func callMeta[Resp proto.Message](ctx context.Context, a *Admin, req proto.Message) (Resp, error) {
	return rpc.Call[Resp](ctx, a.cfg.Leaders, rpc.MetaGroup, req)
}

// isRefusal reports whether err is a leader's refusal with the same condition as kind.
func isRefusal(err error, kind *admin.Error) bool {
	refusal, ok := errors.AsType[*rpc.Error](err)
	return ok && refusal.Condition == kind.Condition
}

// newEditID returns the ID by which meta recognizes the retries of one change to the policy or the users.
func newEditID() uint64 { return rand.Uint64() }

// listAll collects the subscriptions from all pages of meta's list. It waits for earlier calls of listAll to finish, and modifies
// req.
func (a *Admin) listAll(ctx context.Context, req *pb.ListSubscriptionsRequest) (all []*pb.SubscriptionInfo, err error) {
	select {
	case a.listing <- struct{}{}:
		defer func() { <-a.listing }()
	case <-ctx.Done():
		return nil, fmt.Errorf("earlier requests are still listing the subscriptions: %w", ctx.Err())
	}
	if err := a.listEach(ctx, req, func(i *pb.SubscriptionInfo) { all = append(all, i) }); err != nil {
		return nil, err
	}
	return all, nil
}

// listEach calls visit with the subscriptions of all pages. It modifies req.
func (a *Admin) listEach(ctx context.Context, req *pb.ListSubscriptionsRequest, visit func(*pb.SubscriptionInfo)) error {
	for {
		page, err := a.listPage(ctx, req)
		if err != nil {
			return err
		}
		for _, i := range page.Subscriptions {
			visit(i)
		}
		if req.After = page.Next; page.Next == 0 {
			return nil
		}
	}
}

// listPage returns one page of subscriptions. It records unreachable shards in req, so that later pages do not wait for these
// shards again.
func (a *Admin) listPage(ctx context.Context, req *pb.ListSubscriptionsRequest) (*pb.ListSubscriptionsResponse, error) {
	page, err := callMeta[*pb.ListSubscriptionsResponse](ctx, a, req)
	if err != nil {
		return nil, err
	}
	if req.UnreachableShards == nil {
		req.UnreachableShards = map[uint32]string{}
	}
	for _, info := range page.Subscriptions {
		if info.ShardUnreachable {
			req.UnreachableShards[info.Shard] = info.StatsError
		}
	}
	return page, nil
}

// metaRef converts the admin API's reference to a subscription into the form that meta expects.
func metaRef(ref admin.SubscriptionRef) *pb.SubscriptionRef {
	return &pb.SubscriptionRef{Id: ref.ID, Name: ref.Name, Owner: ref.Owner, AnyOwner: ref.Owner == ""}
}

func byID(id uint64) *pb.SubscriptionRef { return &pb.SubscriptionRef{Id: id, AnyOwner: true} }

// find returns a subscription that is not deleted, with the statistics from the shard.
func (a *Admin) find(ctx context.Context, ref *pb.SubscriptionRef) (admin.Subscription, error) {
	return a.findOne(ctx, &pb.ListSubscriptionsRequest{Ref: ref, Stats: true, AnyOwner: true})
}

func (a *Admin) findOne(ctx context.Context, req *pb.ListSubscriptionsRequest) (admin.Subscription, error) {
	page, err := callMeta[*pb.ListSubscriptionsResponse](ctx, a, req)
	if err != nil {
		return admin.Subscription{}, err
	}
	if len(page.Subscriptions) == 0 {
		return admin.Subscription{}, admin.Errorf(admin.ErrNotFound, "subscription %q not found; see `posthouse subscription ls`",
			req.Ref.Name)
	}
	return subscriptionView(page.Subscriptions[0]), nil
}

func invalidf(format string, args ...any) error {
	return admin.Errorf(admin.ErrInvalid, format, args...)
}

// latestTime is the latest time that the admin API reports. JSON cannot encode a year above 9999, and latestTime is within that
// year in every time zone.
var latestTime = time.Date(9999, time.December, 31, 0, 0, 0, 0, time.UTC)

// optionalTime converts Unix milliseconds to a time, and 0 to nil. ms may come from a client, and so can have any value. The
// result is therefore clamped to the range from 1970 to latestTime.
func optionalTime(ms int64) *time.Time {
	if ms == 0 {
		return nil
	}
	return new(time.UnixMilli(min(max(ms, 0), latestTime.UnixMilli())).UTC())
}
