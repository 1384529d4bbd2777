package leader

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint/internal/leader/budget"
	"github.com/posthouse/posthouse/waypoint/internal/leader/disk"
	"github.com/posthouse/posthouse/waypoint/internal/leader/droplog"
	"github.com/posthouse/posthouse/waypoint/internal/leader/move"
	"github.com/posthouse/posthouse/waypoint/internal/leader/pressure"
	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Proposer is the part of the replica's raft.Group that a Leader uses. The methods are documented there.
type Proposer interface {
	loop.Proposer
	clustertime.Clock
	VerifyLeader(ctx context.Context) error
}

// Config configures a Leader. A field is required unless its comment gives a default or says that the field is optional.
type Config struct {
	Shard   uint32 // the ID of the shard's Raft group
	Machine *shard.Machine
	Raft    Proposer

	// Serve starts accepting the routers' sessions with this shard; see rpc.Hub.Serve. Calling stop closes the sessions. Neither
	// Serve nor stop may call the rpc.Server synchronously.
	Serve func(term uint64, s rpc.Server) (stop func())

	// FeatureLevel returns the cluster's feature level; see pb.FeatureLevel. It must not block.
	FeatureLevel func() uint32

	// Meta calls the meta leader, to find dead routers and to report idle queues. It may be nil.
	Meta rpc.Caller
	// Shards calls the leaders of the shards from 1 to ShardCount, to finish transactions. It may be nil.
	Shards     rpc.Caller
	ShardCount uint32

	// Pressure reports whether low disk space or low memory throttles or refuses publishers. It is called for each batch and
	// several times a second, and must not block.
	Pressure func() rpc.Pressure
	// DiskSurvey returns the latest comparison of the backlogs with the available disk space, from which the leader derives each
	// subscription's disk limit. A nil result leaves those limits unchanged. It is called for each batch, and must not block.
	DiskSurvey func() *DiskSurvey
	// DiskShare returns the limit on the disk space of the one user who is about to fill the disks, or nil if there is no such
	// user. It is called for each batch, and must not block.
	DiskShare func() *DiskShare
	// UploadSpace returns the disk space for uploads of large messages, or nil for no bound. It is called for each batch, and
	// must not block.
	UploadSpace func() *UploadSpace
	// DropAllowance returns the disk space and memory that the shard's drop logs may use, or nil for no bound. It is called for
	// each batch, and must not block.
	DropAllowance func() *DropAllowance
	// DropQuota returns the bytes of dropped messages that each subscription of a user may keep. It must not block.
	DropQuota func(user string) uint64
	// ShortOfLog reports whether publishes should wait, because a snapshot transfer pins the Raft log and the log is running out
	// of disk space. It is called for each batch, and must not block.
	ShortOfLog func() bool
	// Volume returns the disk size in bytes that a majority of the shard's voters have or exceed, or 0 if unknown. It must not
	// block.
	Volume func() uint64
	// Clock is the stopwatch for a pass over many subscriptions, which may run only for a limited time in each batch
	// (batch.ScanBudget). The default is time.Now. Message ages and expiry use the Raft group's clock instead.
	Clock func() time.Time
	// Memory, if set, accounts for the publishes that are queued at this leader.
	Memory *Memory

	// MaxSeries bounds the non-empty backlogs that get their own series in the metrics. The default is 1,000.
	MaxSeries int

	// Mover publishes dead letters.
	Mover move.Mover

	// Events receives events about subscriptions. It must not block.
	Events func(rpc.Event)

	// TestHook, if set, is called before each iteration of the loop ("loop") and each read ("read"), so that tests can block
	// there.
	TestHook func(step string)

	// Guard limits the routers that are not cluster members. The default trusts all routers.
	Guard *auth.Guard

	Logger     *slog.Logger
	Registerer prometheus.Registerer // default: no metrics

	// CommandBytes bounds the total size of the payloads in one command. The last message that is added may take the command over
	// the bound. The default is 1 MiB.
	CommandBytes int
	CacheBytes   int64 // CacheBytes bounds the cache of recently stored messages. The default is 16 MiB.
	ReadBytes    int64 // ReadBytes bounds the messages that are read ahead from disk for dispatch. The default is 16 MiB.
	// DedupBytes bounds the memory that each replica uses to recognize duplicates. The default is 8 MiB.
	DedupBytes int64
	// SourceBytes bounds the memory of a replica's shard.SourceTable. When another cluster forwards a message to this cluster a
	// second time, that table recognizes the duplicate. The default is 8 MiB.
	SourceBytes int64
	// DispatchBudget bounds the memory for dispatch state. All leaders of a node share the same budget.
	DispatchBudget *DispatchBudget
	// InboxBytes bounds one session's queued publishes and upload parts. A session that exceeds the bound is reset. The default
	// is 64 MiB.
	InboxBytes int64
	// StreamIdleTimeout is how long the leader keeps a router's publish stream (the state of its publishes, which outlives a
	// session) after the session has ended. The stream is discarded sooner if the router restarts. The default is 10 min.
	StreamIdleTimeout time.Duration
	// TrimBytes is the number of bytes by which a feed (a log of stored messages) must grow to be trimmed without the usual
	// delay. Trimming deletes the messages that no subscription needs any more. The default is 8 MiB.
	TrimBytes int64
}

func (c Config) withDefaults() Config {
	if c.Guard == nil {
		c.Guard = auth.NewGuard(auth.Config{})
	}
	c.CommandBytes = cmp.Or(c.CommandBytes, 1<<20)
	c.CacheBytes = cmp.Or(c.CacheBytes, 16<<20)
	c.ReadBytes = cmp.Or(c.ReadBytes, 16<<20)
	c.DedupBytes = cmp.Or(c.DedupBytes, 8<<20)
	c.SourceBytes = cmp.Or(c.SourceBytes, 8<<20)
	c.InboxBytes = cmp.Or(c.InboxBytes, 64<<20)
	c.StreamIdleTimeout = cmp.Or(c.StreamIdleTimeout, 10*time.Minute)
	c.TrimBytes = cmp.Or(c.TrimBytes, 8<<20)
	if c.TestHook == nil {
		c.TestHook = func(string) {}
	}
	if c.Clock == nil {
		c.Clock = time.Now
	}
	return c
}

// Validate returns an error that names every invalid field. New calls it.
func (c Config) Validate() error {
	c = c.withDefaults()
	var errs []error
	check := func(invalid bool, format string, args ...any) {
		if invalid {
			errs = append(errs, fmt.Errorf(format, args...))
		}
	}
	check(c.Shard == rpc.MetaGroup, "Shard %d is the meta group", c.Shard)
	check(c.Machine == nil, "Machine is required")
	check(c.Raft == nil, "Raft is required")
	check(c.Serve == nil, "Serve is required")
	check(min(int64(c.CommandBytes), c.CacheBytes, c.ReadBytes, c.DedupBytes, c.SourceBytes, c.InboxBytes, c.TrimBytes) < 0,
		"a size is negative")
	check(c.StreamIdleTimeout < 0, "a duration is negative")
	return errors.Join(errs...)
}

// Aliases for the types in a Config, so that callers do not have to import the subpackages.
type (
	DiskSurvey     = disk.Survey
	DiskShare      = disk.Share
	UploadSpace    = disk.UploadSpace
	DropAllowance  = droplog.Allowance
	DispatchBudget = budget.Budget
	Memory         = pressure.Memory
	MovedMessage   = move.Message
)

// NewDispatchBudget returns a Config.DispatchBudget of limit bytes.
func NewDispatchBudget(limit int64) *DispatchBudget { return budget.New(limit) }

// NewMemory returns a Config.Memory that throttles publishers above low bytes, and refuses publishes above full bytes.
func NewMemory(low, full int64) *Memory { return pressure.NewMemory(low, full) }
