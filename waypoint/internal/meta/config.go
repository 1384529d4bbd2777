package meta

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/time/rate"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Group is the part of *raft.Group that a Leader uses.
type Group interface {
	loop.Proposer
	VerifyLeader(ctx context.Context) error
	DiskAllowance() time.Duration
	Watch(fn func(raft.Leadership)) (stop func())
	Now() int64
	Timeline() *clustertime.Timeline
}

// Config configures a Leader. A field is required unless its comment gives a default or makes it optional.
type Config struct {
	Machine *Machine
	Group   Group
	Hub     *rpc.Hub
	Shards  rpc.Caller // calls the shard leaders; normally Hub.UnlessStopped

	// Seed initializes a new cluster. In an existing cluster, Seed is only compared with the stored state, and differences are
	// logged as warnings.
	Seed Seed

	// FeatureLevel returns the cluster's feature level; see pb.FeatureLevel. It must not block.
	FeatureLevel func() uint32

	// Placed reports whether each shard is stored on only some of the members. It must not block.
	Placed func() bool

	// Trusts reports whether a router may be told about all users. An untrusted router is told only about the users in its grant,
	// which lists the users and addresses that the router may serve.
	Trusts func(router string) bool
	// Removed reports whether a router is a former member. Such a router gets no new lease, and is forgotten when its last lease
	// ends.
	Removed func(router string) bool
	// Audit writes to the audit log; see auth.Guard.Audit.
	Audit func(actor auth.Actor, message string, attrs ...any)
	// DeletionLimiter returns the limiter that paces the deletions of a user's subscriptions, because each deletion writes an
	// audit record; see auth.Guard.DeletionLimiter.
	DeletionLimiter func(user string) *rate.Limiter
	// Keys fetches the keys of token issuers. The leader calls Keys for two requests: to refresh the keys, and to list the
	// fetches. Keys may be nil only if neither request is ever sent.
	Keys KeyFetcher

	// TestHook, if set, is called with "loop" before each iteration of the loop. A test can block in the hook to stall the
	// leader.
	TestHook func(step string)

	Logger     *slog.Logger
	Registerer prometheus.Registerer // default: no metrics

	// Lease is the duration of a router's lease. While the lease lasts, the router can rely on its list of stored addresses being
	// complete, without hearing from the leader. Routers renew after a third of Lease. The default and maximum is 2 s, so that
	// most routers keep a valid lease across a failover.
	Lease time.Duration
	// TimeScale divides the default of Lease, to speed up tests. Zero means 1.
	TimeScale int
	// MaxSubscriptions bounds the subscriptions in the cluster, including queues. Default: 100,000.
	MaxSubscriptions int
	// MaxMemory bounds the bytes that all subscriptions take on one member; see Subscription.memory. Default: no bound.
	MaxMemory uint64

	// UndeleteWindow is how long a removed subscription can be restored with its backlog. Zero disables undelete.
	UndeleteWindow time.Duration
	// DiskPressure reports whether a shard's quorum is low on disk space. The leader then purges that shard's deleted
	// subscriptions before their UndeleteWindow ends. DiskPressure must not block.
	DiskPressure func(shard uint32) bool

	// Events is called when a subscription is created, removed or restored. It must not block.
	Events func(rpc.Event)

	// Unsafe is for tests only.
	Unsafe Unsafe
}

// Unsafe disables safety mechanisms, so that tests can show that each mechanism is needed.
type Unsafe struct {
	// IgnoreLeases activates a subscription before the routers know of it, so later messages may not be stored (breaks G2).
	IgnoreLeases bool
}

// Seed is the initial state of a new cluster.
type Seed struct {
	Policy model.Policy
	Shards uint32 // groups 1 to Shards store messages
}

func (c Config) withDefaults() Config {
	c.Lease = cmp.Or(c.Lease, 2*time.Second/time.Duration(max(c.TimeScale, 1)))
	c.MaxSubscriptions = cmp.Or(c.MaxSubscriptions, 100_000)
	return c
}

// Validate returns an error that names every invalid field. NewLeader calls it.
func (c Config) Validate() error {
	c = c.withDefaults()
	var errs []error
	check := func(invalid bool, format string, args ...any) {
		if invalid {
			errs = append(errs, fmt.Errorf("meta: "+format, args...))
		}
	}
	check(c.Machine == nil, "Machine is missing")
	check(c.Group == nil, "Group is missing")
	check(c.Hub == nil, "Hub is missing")
	check(c.Shards == nil, "Shards is missing")
	check(c.Seed.Shards == 0, "Seed.Shards is 0")
	if _, err := model.DecodePolicy(c.Seed.Policy.Encode()); err != nil {
		check(true, "Seed.Policy: %v", err)
	}
	check(len(c.Seed.Policy.Encode()) > maxPolicyBytes, "Seed.Policy has more than %d bytes when encoded", maxPolicyBytes)
	check(c.Lease < 30*time.Millisecond || c.Lease > 2*time.Second, "Lease %v is not between 30 ms and 2 s", c.Lease)
	check(c.MaxSubscriptions < 0, "MaxSubscriptions is negative")
	return errors.Join(errs...)
}

// KeyFetcher fetches the keys of token issuers while this node leads. Its methods must not block.
type KeyFetcher interface {
	Refresh(issuers []string)
	Fetches() *pb.KeyFetchesResponse
}
