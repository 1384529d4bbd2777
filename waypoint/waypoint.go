package waypoint

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/memory"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/issuers"
	"github.com/posthouse/posthouse/waypoint/internal/leader"
	"github.com/posthouse/posthouse/waypoint/internal/meta"
	"github.com/posthouse/posthouse/waypoint/internal/operations"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
	"github.com/posthouse/posthouse/waypoint/internal/storeclient"
)

// MetaGroup is the ID of meta's Raft group. The shards are numbered from 1.
const MetaGroup = rpc.MetaGroup

// Slot returns the slot (hash bucket) of a namespace. Each slot belongs to one shard, and a new cluster with n shards assigns
// slot s to shard s%n + 1.
func Slot(namespace string) int { return rpc.Slot(namespace) }

// DiscardCache deletes the users, policy and addresses that a node has cached in Config.Dir. Call DiscardCache before Open.
func DiscardCache(dir string) error { return storeclient.DiscardTable(dir) }

// Network carries packets between waypoints. The router implements Network.
type Network = rpc.Network

// Config configures a Waypoint. Network and Fatal are required.
type Config struct {
	// Store and Raft are nil on a node without replicas, which reaches the leaders through the network. Such a node must set
	// Incarnation, which distinguishes the node's starts, and must be higher at every start.
	Store       *storage.Store
	Raft        *raft.Node
	Incarnation uint64
	// Edge is set on an edge router, which reaches the store through its interior router. An edge has no replicas and no store
	// client. An edge uses the waypoint only for admin operations, and to persist the policies and users (EdgeState).
	Edge    bool
	Network Network
	// Dir is the node's data directory, in which the router persists addresses and policies. By default, nothing is persisted.
	Dir string

	// Shards is the number of shards. In an existing cluster, Shards must equal the cluster's number. The default is 3.
	Shards uint32
	Policy model.Policy // Policy is the initial policy of a new cluster. An existing cluster only logs how its own policy differs.
	// Guard receives the cluster's users, roles and grants, and limits the routers that are not members. The default
	// trusts all routers.
	Guard *auth.Guard
	// If FirstAdminPassword is set, and the cluster has no administrator when this node starts, the user FirstAdmin is made an
	// administrator.
	FirstAdmin         string
	FirstAdminPassword *auth.Verifier
	// ServiceAccountDir is a directory that may hold a service account's token and a ca.crt. This node uses both to fetch the
	// signing keys of that token's issuer.
	ServiceAccountDir string
	// MaxSubscriptions is the maximum number of subscriptions in the cluster. The value on the node that currently leads meta
	// applies. The default is 100,000.
	MaxSubscriptions int
	// MaxBacklogSeries is the maximum number of non-empty backlogs in each shard that get their own metrics. The default is
	// 1,000.
	MaxBacklogSeries int
	// UndeleteWindow is how long a deleted subscription can be restored with its backlog. The value on the node that currently
	// leads meta applies. Zero makes deletion permanent.
	UndeleteWindow time.Duration
	// Memory holds the memory budgets, as memory.Divide returns them for the number of shards. For Memory.Subscriptions, the
	// value on the node that currently leads meta applies. The default is the budgets of a node with 1 GiB.
	Memory memory.Budgets
	// Clock measures this node's leases. The default is storeclient.BootClock.
	Clock storeclient.Clock
	// TimeScale divides the lease duration, the session timeouts and the time that a publish waits for a leader. TimeScale is for
	// tests, and must be the same on every node. Zero means 1.
	TimeScale int

	// Events, if set, receives the subscription events of the groups that this node leads. The function must not block.
	Events func(admin.Event)

	// TestHook is called before each step of a group's leader. step is "loop", or for shards also "read". Tests block in the hook
	// to simulate a stall.
	TestHook func(group uint32, step string)

	Logger     *slog.Logger          // default: discards all records
	Registerer prometheus.Registerer // default: no metrics
	// Fatal is called when a replica cannot continue without diverging from the other replicas. Fatal must not return.
	Fatal func(msg string, err error)
}

// Validate reports the first invalid field of c.
func (c Config) Validate() error {
	switch {
	case c.Network == nil, c.Fatal == nil:
		return errors.New("waypoint: Config.Network and Config.Fatal are required")
	case c.Edge && (c.Store != nil || c.Raft != nil):
		return errors.New("waypoint: Config.Store and Config.Raft must be nil on an edge")
	case (c.Store == nil) != (c.Raft == nil), (c.Store == nil) == (c.Incarnation == 0):
		return errors.New("waypoint: Config needs either Store and Raft, or an Incarnation")
	case c.UndeleteWindow < 0:
		return fmt.Errorf("waypoint: Config.UndeleteWindow is negative: %v", c.UndeleteWindow)
	case c.MaxSubscriptions < 0:
		return fmt.Errorf("waypoint: Config.MaxSubscriptions is negative: %d", c.MaxSubscriptions)
	case c.Shards > rpc.Slots:
		return fmt.Errorf("waypoint: Config.Shards is %d; the maximum is %d", c.Shards, rpc.Slots)
	}
	return nil
}

// Waypoint is a node's part of the store: the node's replicas, if any, and its store client. A Waypoint is safe for concurrent
// use.
type Waypoint struct {
	cfg         Config
	hub         *rpc.Hub
	client      *storeclient.Client
	edge        *storeclient.EdgeState
	meta        *metaReplica
	shards      []*shardReplica
	memory      *leader.Memory
	dispatch    *leader.DispatchBudget
	disk        diskSurveyor
	backups     *operations.Backups // nil on a node without replicas
	clientReady chan struct{}       // closed once client is set

	stopMonitor    func() // nil on a node without replicas
	stopSurvey     func() // nil on a node without replicas
	stopFirstAdmin func() // nil without Config.FirstAdminPassword
	stopKeyReports func() // stopKeyReports stops reporting unknown token keys to meta, and is nil if the hub was not opened.
	closeOnce      sync.Once

	transitions transitions
}

// metaReplica is this node's replica of meta.
type metaReplica struct {
	machine *meta.Machine
	group   *raft.Group
	leader  *meta.Leader
	stop    func() // stops the leader and waits until it has stopped
}

// shardReplica is this node's replica of a shard.
type shardReplica struct {
	state   *storage.State
	machine *shard.Machine
	group   *raft.Group
	leader  *leader.Leader
	memory  *leader.Memory // shared by the node's shards
	disk    diskLimits
	unwatch func()
}

// shardMachine adapts a shard.Machine to the state machine interface of package raft.
type shardMachine struct{ *shard.Machine }

func (m shardMachine) Apply(b *storage.Batch, e raft.Entry) any {
	return m.Machine.Apply(b, shard.Entry{Index: e.Index, Time: e.Time, Data: e.Data})
}

// Open starts the node's replicas and its store client. Open does not wait for the Raft cluster to form. Until the cluster has
// formed, publishes to durable addresses wait.
func Open(cfg Config) (*Waypoint, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	cfg.Shards = cmp.Or(cfg.Shards, 3)
	cfg.Logger = cmp.Or(cfg.Logger, slog.New(slog.DiscardHandler))
	cfg.Memory = cmp.Or(cfg.Memory, memory.Divide(1<<30, int(cfg.Shards)))
	if cfg.Guard == nil {
		cfg.Guard = auth.NewGuard(auth.Config{})
	}
	if cfg.Store != nil {
		cfg.Incarnation = cfg.Store.Identity().Incarnation
		// A restored or recovered node must not reach the old cluster's leaders, so hide all leaders until the new cluster has
		// formed. A recovered node starts with its cluster already formed.
		if cfg.Raft.Formation().Generation > 0 {
			cfg.Network = restoredNetwork{cfg.Network, cfg.Raft.Formed()}
		}
	}
	w := &Waypoint{cfg: cfg, clientReady: make(chan struct{})}
	w.memory = leader.NewMemory(w.unthrottledBytes(), cfg.Memory.Publishes)
	w.dispatch = leader.NewDispatchBudget(cfg.Memory.Dispatch)
	if err := w.open(); err != nil {
		w.Close(context.Background())
		return nil, err
	}
	return w, nil
}

func (w *Waypoint) open() (err error) {
	cfg := &w.cfg
	w.hub, err = rpc.Open(rpc.Config{
		Network: cfg.Network, Authorize: w.authorize, IsEdge: w.isEdge,
		TimeScale: cfg.TimeScale, Logger: cfg.Logger.With("part", "rpc"),
	})
	if err != nil {
		return fmt.Errorf("start RPC: %w", err)
	}
	w.stopKeyReports = runUntilStopped(func(ctx context.Context) { issuers.ReportUnknownKeys(ctx, cfg.Guard, w.hub) })
	if cfg.Store != nil {
		if err = w.registerFeatureMetrics(); err != nil {
			return fmt.Errorf("register metrics: %w", err)
		}
		cfg.Guard.Watch(w.recheckLinks)
		if w.backups, err = operations.NewBackups(cfg.Registerer); err != nil {
			return err
		}
		if err = w.openMeta(); err != nil {
			return fmt.Errorf("open meta: %w", err)
		}
		for id := uint32(1); id <= cfg.Shards; id++ {
			if err = w.openShard(id); err != nil {
				return fmt.Errorf("open shard %d: %w", id, err)
			}
		}
	}
	log := cfg.Logger.With("part", "client")
	if cfg.Edge {
		w.edge = storeclient.OpenEdgeState(storeclient.Config{Hub: w.hub, Incarnation: cfg.Incarnation, Dir: cfg.Dir, Guard: cfg.Guard, Logger: log})
		return nil
	}
	w.client, err = storeclient.New(storeclient.Config{
		Hub:               w.hub,
		Incarnation:       cfg.Incarnation,
		Dir:               cfg.Dir,
		Shards:            cfg.Shards,
		Policy:            cfg.Policy,
		Guard:             cfg.Guard,
		StreamBytes:       w.streamBytes(),
		UploadBytes:       cfg.Memory.Uploads,
		DeliveryWindow:    w.perShard(cfg.Memory.Windows),
		PayloadCacheBytes: w.perShard(cfg.Memory.Payloads),
		DeliveryBytes:     cfg.Memory.Deliveries,
		MaxDedupMessages:  w.dedupMessages(),
		Clock:             cfg.Clock,
		TimeScale:         cfg.TimeScale,
		Logger:            log,
		Registerer:        cfg.Registerer,
	})
	if err != nil {
		return fmt.Errorf("start the store client: %w", err)
	}
	close(w.clientReady)
	if w.meta != nil {
		w.stopMonitor = w.startMonitor()
		w.stopSurvey = runUntilStopped(func(ctx context.Context) { w.disk.run(ctx, w) })
		if cfg.Registerer != nil {
			if err := cfg.Registerer.Register(clusterMetrics{w}); err != nil {
				return fmt.Errorf("register the cluster's metrics: %w", err)
			}
		}
	}
	if cfg.FirstAdminPassword != nil {
		w.stopFirstAdmin = runUntilStopped(w.createFirstAdmin)
	}
	return nil
}

func (w *Waypoint) openMeta() error {
	log := w.cfg.Logger.With("part", "meta")
	state, err := w.cfg.Store.State(rpc.MetaGroup)
	if err != nil {
		return err
	}
	m := &metaReplica{machine: meta.NewMachine(meta.MachineConfig{State: state, Logger: log, Fatal: w.cfg.Fatal})}
	if m.group, err = w.cfg.Raft.Group(rpc.MetaGroup, m.machine); err != nil {
		return err
	}
	if err := w.checkShards(m.machine); err != nil {
		return err
	}
	keys, err := w.newKeyFetcher()
	if err != nil {
		return err
	}
	l, err := meta.NewLeader(meta.Config{
		Machine:          m.machine,
		Group:            m.group,
		Hub:              w.hub,
		Shards:           w.hub.UnlessStopped(),
		Placed:           w.isPlaced,
		FeatureLevel:     w.featureLevel,
		Trusts:           w.cfg.Guard.Trusts,
		Removed:          w.cfg.Guard.Removed,
		Audit:            w.cfg.Guard.Audit,
		DeletionLimiter:  w.cfg.Guard.DeletionLimiter,
		Keys:             keys,
		Seed:             meta.Seed{Policy: w.cfg.Policy, Shards: w.cfg.Shards},
		MaxSubscriptions: w.cfg.MaxSubscriptions,
		MaxMemory:        uint64(w.cfg.Memory.Subscriptions),
		UndeleteWindow:   w.cfg.UndeleteWindow,
		DiskPressure:     w.hasDiskPressure,
		Events:           w.publishEvent,
		TimeScale:        w.cfg.TimeScale,
		TestHook:         w.testHook(rpc.MetaGroup),
		Logger:           log,
		Registerer:       w.cfg.Registerer,
	})
	if err != nil {
		return err
	}
	m.leader = l
	m.stop = runUntilStopped(func(ctx context.Context) {
		var wg sync.WaitGroup
		defer wg.Wait()
		wg.Go(func() { fetchKeysWhileLeading(ctx, keys, m.group) })
		wg.Go(func() { flushSeed(ctx, m.machine, state, log) })
		if err := l.Run(ctx); err != nil && ctx.Err() == nil {
			log.Error("meta's leader stopped", "error", err)
		}
	})
	w.meta = m
	return nil
}

// flushSeed flushes meta's state to disk as soon as meta knows the number of shards, so that checkShards can refuse a wrong
// Config.Shards at the next start, even after a crash. The Raft log has the number too, but is replayed too late, when the node
// already takes part in the cluster.
func flushSeed(ctx context.Context, m *meta.Machine, state *storage.State, log *slog.Logger) {
	select {
	case <-m.Seeded():
		return // The number was loaded from disk. Skip the needless flush, for which the disk may be too full.
	default:
	}
	select {
	case <-m.Seeded():
	case <-ctx.Done():
		return
	}
	if err := state.Flush(ctx); err != nil && ctx.Err() == nil {
		log.Warn("cannot flush the number of shards to disk", "error", err)
	}
}

// ErrShards means that Config.Shards differs from the cluster's number of shards.
var ErrShards = errors.New("the number of shards cannot change")

// checkShards returns an error that wraps ErrShards if meta knows a different number of shards than this node replicates.
func (w *Waypoint) checkShards(m *meta.Machine) error {
	select {
	case <-m.Seeded():
	default:
		return nil
	}
	slots := m.Slots()
	if n := slices.Max(slots[:]); n != w.cfg.Shards {
		return fmt.Errorf("cluster.shards is %d, but the cluster has %d, and %w; set cluster.shards to %[2]d and restart the node",
			w.cfg.Shards, n, ErrShards)
	}
	return nil
}

// runUntilStopped starts run on a new goroutine. stop cancels the context of run, and waits for run to return.
func runUntilStopped(run func(context.Context)) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() { run(ctx) })
	return func() { cancel(); wg.Wait() }
}

func (w *Waypoint) openShard(id uint32) error {
	log := w.cfg.Logger.With("part", "shard")
	state, err := w.cfg.Store.State(id)
	if err != nil {
		return err
	}
	s := &shardReplica{state: state, memory: w.memory, machine: shard.New(shard.Config{State: state, Logger: log, Fatal: w.cfg.Fatal})}
	if s.group, err = w.cfg.Raft.Group(id, shardMachine{s.machine}); err != nil {
		return err
	}
	s.leader, err = leader.New(leader.Config{
		Shard:          id,
		Machine:        s.machine,
		Raft:           s.group,
		Serve:          func(term uint64, server rpc.Server) func() { return w.hub.Serve(id, term, server).Stop },
		FeatureLevel:   w.featureLevel,
		Meta:           w.hub,
		Shards:         w.hub,
		ShardCount:     w.cfg.Shards,
		Guard:          w.cfg.Guard,
		Mover:          deadLetterPublisher{w},
		Pressure:       s.pressure,
		MaxSeries:      w.cfg.MaxBacklogSeries,
		DiskSurvey:     s.disk.survey.Load,
		DiskShare:      s.disk.share.Load,
		UploadSpace:    s.disk.uploads.Load,
		DropAllowance:  s.disk.drops.Load,
		DropQuota:      w.meta.machine.DropQuota,
		ShortOfLog:     s.group.ShortOfLogSpace,
		Volume:         func() uint64 { return quorumVolume(s.group.Reports()) },
		Memory:         w.memory,
		CacheBytes:     w.perShard(w.cfg.Memory.Recent),
		DedupBytes:     w.perShard(w.cfg.Memory.Deduplication),
		SourceBytes:    w.perShard(w.cfg.Memory.Sites),
		DispatchBudget: w.dispatch,
		ReadBytes:      w.perShard(w.cfg.Memory.Reads),
		Events:         w.publishEvent,
		TestHook:       w.testHook(id),
		Logger:         log,
		Registerer:     w.cfg.Registerer,
	})
	if err != nil {
		return err
	}
	w.hub.Handle(id, w.disk.wrapHandler(s.leader.Handle))
	s.unwatch = s.group.Watch(s.leader.Lead)
	w.shards = append(w.shards, s)
	return nil
}

func (w *Waypoint) testHook(group uint32) func(step string) {
	if w.cfg.TestHook == nil {
		return nil
	}
	return func(step string) { w.cfg.TestHook(group, step) }
}

// Store returns the store for this node's router. It returns nil on an edge, which has an EdgeState instead.
func (w *Waypoint) Store() store.Store {
	if w.client == nil {
		return nil
	}
	return w.client
}

// Locate returns an address's namespace, shard and shard leader ("" if there is none), and whether publishes to the address are
// stored, as far as this node knows. Locate must not be called on an edge.
func (w *Waypoint) Locate(address string) (namespace string, shard uint32, leader string, stored bool) {
	return w.client.Locate(address)
}

// EdgeState returns the persistent state of an edge, or nil on any other node.
func (w *Waypoint) EdgeState() *storeclient.EdgeState { return w.edge }

// Close stops the store client, the leaders and all sessions. ctx bounds the wait for outcomes that are not committed yet.
// Afterward, the caller must close Config.Raft and then Config.Store. Further calls of Close do nothing.
func (w *Waypoint) Close(ctx context.Context) (err error) {
	w.closeOnce.Do(func() { err = w.close(ctx) })
	return err
}

// releaseHolders tells the shards that this node leads that its stopping router holds no more deliveries. Otherwise the next
// leaders would withhold any message that the router might hold, and later deliver it out of order.
func (w *Waypoint) releaseHolders(ctx context.Context) {
	// Use a separate timeout, because the earlier steps of close can use up ctx while they wait for a shard without a leader.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Second)
	defer cancel()
	// Release concurrently, so that a shard without a quorum does not use up the time of the other shards.
	var wg sync.WaitGroup
	for _, s := range w.shards {
		wg.Go(func() { s.leader.ReleaseHolders(ctx) })
	}
	wg.Wait()
	if ctx.Err() != nil {
		w.cfg.Logger.Info("a shard has not recorded this stop in time; some messages may be delivered out of order")
	}
}

func (w *Waypoint) close(ctx context.Context) (err error) {
	if w.stopFirstAdmin != nil {
		w.stopFirstAdmin()
	}
	if w.stopMonitor != nil {
		w.stopMonitor()
		w.stopSurvey()
	}
	if w.client != nil {
		if err = w.client.Drain(ctx); err != nil {
			err = fmt.Errorf("some outcomes may not be committed, so their messages will be redelivered: %w", err)
		}
		w.client.Close()
		// Release the router's lease. Creating a subscription waits for every router with a lease, and would otherwise stall
		// until this lease expired.
		withdrawCtx, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		req := &pb.WithdrawRequest{Router: w.cfg.Network.Node(), Incarnation: w.cfg.Incarnation}
		if _, e := w.hub.CallLeader(withdrawCtx, rpc.MetaGroup, req); e != nil {
			w.cfg.Logger.Debug("cannot withdraw from meta; the lease will expire instead", "error", e)
		}
		w.releaseHolders(ctx)
	}
	if w.edge != nil {
		w.edge.Close()
	}
	for _, s := range w.shards {
		s.unwatch()
		s.leader.Close()
	}
	if w.meta != nil {
		w.meta.stop()
	}
	if w.hub != nil {
		w.stopKeyReports()
		w.hub.Close()
	}
	return err
}
