package waypoint

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/router/store"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/client"
	"github.com/posthouse/posthouse/waypoint/internal/leader"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/meta"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// Config is what Open needs. Zero fields other than Store, Raft, Network and Fatal take the defaults named.
type Config struct {
	// Store and Raft are nil for a node that keeps nothing itself: it has an agent, which finds the cluster by the network. Then it needs an Incarnation, higher at
	// each of its starts.
	Store       *storage.Store
	Raft        *raft.Node
	Incarnation uint64
	// Edge is for a node whose router has its memory from the node above: it has no agent, and only asks.
	Edge    bool
	Network rpc.Network
	// Dir is the node's data directory, in which its router persists addresses and policies; default: none.
	Dir string

	Shards uint32       // of a new cluster, and what each node replicates; default 3
	Policy model.Policy // of a new cluster; compared afterwards
	// MaxSubscriptions in the whole cluster, as counted by the node that leads meta; above, new ones are refused. Default 100,000.
	MaxSubscriptions int
	// Undelete is for how long a subscription that was removed can come back with its backlog, as the node that leads meta has it; default: not at all.
	Undelete time.Duration
	// Memory bounds what the waypoint holds of messages: what waits at this node's leaders and what they keep at hand, and what is on
	// its way to this node's subscribers (memory.go); default 256 MiB.
	Memory int64
	// Clock is what this node's router holds its leases by; default agent.BootClock.
	Clock client.Clock
	// TimeScale divides the lease duration, the session timeouts and the time a publish waits for a leader. It is for
	// tests, and must be the same on every node. Zero means 1.
	TimeScale int

	// Events is told what happens to subscriptions, where meta or their shard is led by this node. It must not block. Default: nobody is told.
	Events func(admin.Event)

	// TestHook is called before each step of a group's leader: "loop", and for shards "read". Tests block in it.
	TestHook func(group uint32, step string)

	Logger     *slog.Logger          // default: discards
	Registerer prometheus.Registerer // default: no metrics
	// Fatal ends the process: a replica can't go on without becoming another than the others. It must not return.
	Fatal func(msg string, err error)
}

// Validate says what is wrong with c.
func (c Config) Validate() error {
	switch {
	case c.Network == nil, c.Fatal == nil:
		return errors.New("waypoint: Config needs Network and Fatal")
	case c.Edge && (c.Store != nil || c.Raft != nil):
		return errors.New("waypoint: an edge has neither Store nor Raft")
	case (c.Store == nil) != (c.Raft == nil), (c.Store == nil) == (c.Incarnation == 0):
		return errors.New("waypoint: Config needs Store and Raft, or else an Incarnation")
	case c.Undelete < 0:
		return fmt.Errorf("waypoint: Config.Undelete is %v", c.Undelete)
	case c.MaxSubscriptions < 0:
		return fmt.Errorf("waypoint: Config.MaxSubscriptions is %d", c.MaxSubscriptions)
	case c.Memory < 0:
		return fmt.Errorf("waypoint: Config.Memory is %d", c.Memory)
	case c.Shards > rpc.Slots:
		return fmt.Errorf("waypoint: Config.Shards is %d; at most %d", c.Shards, rpc.Slots)
	}
	return nil
}

// Waypoint is one node's: its replicas, if it has any, and its agent. All methods may be called from any goroutine.
type Waypoint struct {
	cfg    Config
	budget memoryBudget
	boot   uint64 // this router's incarnation
	hub    *rpc.Hub
	client *client.Client
	edge   *client.EdgeState
	meta   *metaReplica
	shards []*shardReplica
	memory *leader.Memory
	opened chan struct{} // closed when there is an agent

	stopMonitor func() // nil on a node without replicas
	closeOnce   sync.Once
}

// ErrNewer means that a command or stored record needs a higher feature level than this node has.
var ErrNewer = pb.ErrNewer

// metaReplica is this node's replica of meta.
type metaReplica struct {
	machine *meta.Machine
	group   *raft.Group
	leader  *meta.Leader
	stop    func() // ends its leader
}

// shardReplica is this node's replica of a shard.
type shardReplica struct {
	id      uint32
	machine *shard.Machine
	group   *raft.Group
	leader  *leader.Leader
	memory  *leader.Memory // the node's
	unwatch func()
}

// machine makes a shard.Machine what raft applies to.
type machine struct{ *shard.Machine }

func (m machine) Apply(b *storage.Batch, e raft.Entry) any {
	return m.Machine.Apply(b, shard.Entry{Index: e.Index, Time: e.Time, Data: e.Data})
}

// Open starts this node's replicas and its agent. The Raft node forms its cluster by itself; until then publishes to
// captured addresses wait.
func Open(cfg Config) (*Waypoint, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	if cfg.Shards == 0 {
		cfg.Shards = 3
	}
	if cfg.Logger == nil {
		cfg.Logger = slog.New(slog.DiscardHandler)
	}
	if cfg.Memory == 0 {
		cfg.Memory = 256 << 20
	}
	if cfg.Store != nil {
		cfg.Incarnation = cfg.Store.Identity().Incarnation
	}
	w := &Waypoint{cfg: cfg, boot: cfg.Incarnation, budget: divideMemory(cfg.Memory, cfg.Shards), opened: make(chan struct{})}
	w.memory = leader.NewMemory(w.budget.publishes)
	if err := w.open(); err != nil {
		w.Close(context.Background())
		return nil, err
	}
	return w, nil
}

func (w *Waypoint) open() (err error) {
	cfg := &w.cfg
	if w.hub, err = rpc.Open(rpc.Config{Network: cfg.Network, TimeScale: cfg.TimeScale, Logger: cfg.Logger.With("part", "peer")}); err != nil {
		return fmt.Errorf("open the waypoint's side of the network: %w", err)
	}
	if cfg.Store != nil {
		cfg.Raft.SetFeatureLevel(pb.FeatureLevel)
		if err = w.openMeta(); err != nil {
			return fmt.Errorf("open meta: %w", err)
		}
		for id := uint32(1); id <= cfg.Shards; id++ {
			if err = w.openShard(id); err != nil {
				return fmt.Errorf("open shard %d: %w", id, err)
			}
		}
	}
	if cfg.Edge {
		w.edge = client.OpenEdgeState(client.Config{Hub: w.hub, Incarnation: w.boot, Dir: cfg.Dir, Logger: cfg.Logger.With("part", "agent")})
		return nil
	}
	w.client, err = client.New(client.Config{Hub: w.hub, Incarnation: w.boot, Logger: cfg.Logger.With("part", "agent"), Registerer: cfg.Registerer, Shards: cfg.Shards, Policy: cfg.Policy, Clock: cfg.Clock,
		TimeScale: cfg.TimeScale, Dir: cfg.Dir,
		StreamBytes: w.budget.publishStream, UploadBytes: w.budget.uploads, DeliveryWindow: w.budget.window, LinkDeliveryBytes: w.budget.bufferedPerLink, DeliveryBytes: w.budget.buffered, MaxDedupMessages: w.budget.dedupMessages()})
	if err != nil {
		return fmt.Errorf("open the agent: %w", err)
	}
	close(w.opened)
	if w.meta != nil {
		w.stopMonitor = w.startMonitor()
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
	seed := meta.Seed{Policy: w.cfg.Policy, Shards: w.cfg.Shards}
	l, err := meta.NewLeader(meta.Config{Machine: m.machine, Group: m.group, Hub: meta.OnHub(w.hub), Shards: meta.RemoteShards(w.hub), Seed: seed, TimeScale: w.cfg.TimeScale,
		TestHook:         w.testHook(rpc.MetaGroup),
		MaxSubscriptions: w.cfg.MaxSubscriptions, Events: w.publishEvent, UndeleteWindow: w.cfg.Undelete, DiskPressure: func() bool { return diskPressure(m.group) > rpc.LevelOK }, Logger: log, Registerer: w.cfg.Registerer})
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	go func() {
		defer close(done)
		if err := l.Run(ctx); err != nil && ctx.Err() == nil {
			log.Error("meta's leader has ended", "error", err)
		}
	}()
	m.leader = l
	m.stop = func() { cancel(); <-done }
	w.meta = m
	return nil
}

func (w *Waypoint) openShard(id uint32) error {
	log := w.cfg.Logger.With("part", "shard")
	state, err := w.cfg.Store.State(id)
	if err != nil {
		return err
	}
	s := &shardReplica{id: id, memory: w.memory, machine: shard.New(shard.Config{State: state, Logger: log, Fatal: w.cfg.Fatal})}
	if s.group, err = w.cfg.Raft.Group(id, machine{s.machine}); err != nil {
		return err
	}
	s.leader, err = leader.New(leader.Config{
		Shard: id, Machine: s.machine, Raft: s.group,
		Serve:    func(term uint64, server rpc.Server) func() { return w.hub.Serve(id, term, server).Stop },
		Registry: meta.Registry{Caller: w.hub}, Mover: deadLetterPublisher{w}, Pressure: s.pressure, Events: w.publishEvent, Memory: w.memory, Logger: log, Registerer: w.cfg.Registerer,
		CacheBytes: w.budget.cache, DedupBytes: w.budget.dedup, ReadBytes: w.budget.readAhead, TestHook: w.testHook(id),
	})
	if err != nil {
		return err
	}
	w.hub.Handle(id, s.leader.Handle)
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

// Locate reports whether publishes to an address are stored, as far as this node knows, and returns the address's shard
// and the shard's leader, which is "" if there is none. It must not be called on an edge.
func (w *Waypoint) Locate(address string) (shard uint32, leader string, stored bool) {
	return w.client.Locate(address)
}

// EdgeState is the persistent state of an edge; other nodes have none.
func (w *Waypoint) EdgeState() *client.EdgeState { return w.edge }

// Close ends the agent, the leaders and the sessions. ctx bounds the wait for outcomes that are not committed yet. The
// Raft node and the store are the caller's to close, in this order. A second Close does nothing.
func (w *Waypoint) Close(ctx context.Context) error {
	var err error
	w.closeOnce.Do(func() { err = w.close(ctx) })
	return err
}

func (w *Waypoint) close(ctx context.Context) (err error) {
	if w.stopMonitor != nil {
		w.stopMonitor()
	}
	if w.client != nil {
		if err = w.client.Drain(ctx); err != nil {
			err = fmt.Errorf("some outcomes may not be committed; their messages are delivered again: %w", err)
		}
		w.client.Close()
		// Its router lets nothing through any more: nobody needs to wait until its lease has run out.
		withdraw, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		if _, e := w.hub.CallLeader(withdraw, rpc.MetaGroup, &pb.WithdrawRequest{Router: w.cfg.Network.Node(), Incarnation: w.boot}); e != nil {
			w.cfg.Logger.Debug("could not withdraw from meta; the lease will run out", "error", e)
		}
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
		w.hub.Close()
	}
	return err
}
