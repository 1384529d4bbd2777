package storeclient

import (
	"cmp"
	"errors"
	"log/slog"
	"math"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

const (
	// publishTimeout is how long a sent publish waits for a result before completing as store.Unknown.
	publishTimeout = 30 * time.Second
	// detachTimeout bounds how long a detach waits for earlier outcomes to be committed.
	detachTimeout = 5 * time.Second
	// startupGrace is how long publishes wait for the router's first lease before the router counts as partitioned. The lease
	// comes from meta (the metadata Raft group), and tells the router which addresses have their messages stored.
	startupGrace = 10 * time.Second
	// resumeGrace is how long publishes wait for a new lease after the process was suspended, for example by system sleep. It is
	// shorter than startupGrace, because a resumed router has a more recent list of stored addresses than a router that has just
	// started.
	resumeGrace = time.Second
)

// Config configures a Client. Hub, Logger and Shards are required. Any other field that is zero takes a default.
type Config struct {
	Hub        *rpc.Hub
	Logger     *slog.Logger
	Registerer prometheus.Registerer // nil turns metrics off

	// Router is the router's name; the default is Hub.Node(). Incarnation must increase with every start of the process; the
	// default is the time in nanoseconds.
	Router      string
	Incarnation uint64
	// Dir is an existing directory, in which the router persists the state that it needs after a restart without a quorum. If Dir
	// is empty, nothing is persisted.
	Dir string
	// Shards is the number of shards to assume until meta sends the shard map, which assigns addresses to shards.
	Shards uint32
	// Policy applies until meta sends the cluster's policy.
	Policy model.Policy
	// Guard receives the users, roles and grants, from meta or from the state that was persisted in Dir. The default is a private
	// Guard that nothing reads.
	Guard *auth.Guard
	// Clock measures the lease. The default is BootClock.
	Clock Clock

	// StreamMessages and StreamBytes bound each publish stream, which holds the unanswered publishes to one shard. At either
	// bound, Admit makes publishers wait until a quarter of the stream is free again. The defaults are 8192 and 16 MiB.
	StreamMessages int
	StreamBytes    int64
	// UploadBytes bounds the memory, over all shards, for uploading the tails of large publishes. A tail is the bytes after a
	// message's start, which are sent separately. The default is 8 MiB.
	UploadBytes int64
	// LeaderTimeout is how long a publish waits for a leader of the shard, or of meta, before the publish is rejected. The
	// default is 5 s.
	LeaderTimeout time.Duration

	// MaxDedupMessages is the number of messages that a shard can remember per producer for deduplication. Client.Deduplication
	// lowers the policy's window to this number. By default there is no cap.
	MaxDedupMessages uint64

	// DeliveryWindow bounds the delivery bytes in transit from one shard. The default is 8 MiB.
	DeliveryWindow int64
	// PayloadCacheBytes bounds the cache of the packets that were recently received from one shard. If several subscriptions on
	// this router get the same message, the shard's leader sends the payload once, and then refers to the cached copy. The
	// default is rpc.MaxPayloadCacheBytes.
	PayloadCacheBytes int64
	// LinkDeliveryBytes bounds the memory for the payloads that one link has received from the leader and that its consumer has
	// not freed yet. DeliveryBytes bounds the same memory over all links; see deliveryMemory. DeliveryBytes defaults to 64 MiB.
	// LinkDeliveryBytes defaults to an eighth of DeliveryBytes, but at most 4 MiB.
	LinkDeliveryBytes, DeliveryBytes int64
	// OpenTimeout bounds the opening, lookup or deletion of a subscription. The default is 30 s.
	OpenTimeout time.Duration
	// MaxLossAddresses bounds the number of addresses for which a partitioned router separately counts the publishes that it
	// could not store. Further addresses share one count. The default is 1024.
	MaxLossAddresses int
	// TimeScale divides the default of LeaderTimeout, for tests. Zero means 1.
	TimeScale int
}

func (c *Config) setDefaults() {
	if c.Router == "" && c.Hub != nil {
		c.Router = c.Hub.Node()
	}
	if c.Incarnation == 0 {
		c.Incarnation = uint64(time.Now().UnixNano())
	}
	if c.Guard == nil {
		c.Guard = auth.NewGuard(auth.Config{})
	}
	if c.Clock == nil {
		c.Clock = BootClock()
	}
	setDefault(&c.StreamMessages, 8192)
	setDefault(&c.StreamBytes, 16<<20)
	setDefault(&c.UploadBytes, 8<<20)
	setDefault(&c.LeaderTimeout, 5*time.Second/time.Duration(max(c.TimeScale, 1)))
	setDefault(&c.MaxDedupMessages, math.MaxUint64)
	setDefault(&c.DeliveryWindow, 8<<20)
	setDefault(&c.PayloadCacheBytes, rpc.MaxPayloadCacheBytes)
	setDefault(&c.DeliveryBytes, 64<<20)
	setDefault(&c.LinkDeliveryBytes, min(c.DeliveryBytes/8, 4<<20))
	setDefault(&c.OpenTimeout, 30*time.Second)
	setDefault(&c.MaxLossAddresses, 1024)
}

func setDefault[T comparable](p *T, v T) { *p = cmp.Or(*p, v) }

// Validate checks the configuration.
func (c Config) Validate() error {
	c.setDefaults()
	switch {
	case c.Hub == nil:
		return errors.New("store client: Config.Hub is nil")
	case c.Logger == nil:
		return errors.New("store client: Config.Logger is nil")
	case c.Shards < 1 || c.Shards > rpc.Slots:
		return errors.New("store client: Config.Shards must be 1 to 256")
	case c.StreamMessages < 1 || c.StreamBytes < rpc.MaxInlineBytes || c.UploadBytes < 2*rpc.MaxPartBytes ||
		c.DeliveryWindow < 1 || c.PayloadCacheBytes < 1 ||
		c.LinkDeliveryBytes < 1 || c.DeliveryBytes < c.LinkDeliveryBytes:
		return errors.New("store client: a buffer size is too small")
	case c.LeaderTimeout < 0 || c.OpenTimeout < 0:
		return errors.New("store client: a timeout is negative")
	}
	return nil
}
