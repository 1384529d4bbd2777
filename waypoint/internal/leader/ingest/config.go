package ingest

import (
	"log/slog"
	"time"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/disk"
	"github.com/posthouse/posthouse/waypoint/internal/leader/lastvalue"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/leader/metrics"
	"github.com/posthouse/posthouse/waypoint/internal/leader/pressure"
	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Config configures the Ingest and the Transactions of one epoch (an uninterrupted period of leadership). The fields without a
// comment are as in leader.Config, with the defaults filled in.
type Config struct {
	Shard      uint32
	ShardCount uint32
	Shards     rpc.Caller
	Machine    *shard.Machine
	Raft       clustertime.Clock
	Epoch      *loop.Epoch     // all methods are called on the epoch's goroutine
	Reader     *message.Reader // reads the stored publishes of a prepared transaction
	Log        *slog.Logger
	Metrics    *metrics.Metrics
	LastValues *lastvalue.Table

	Memory        *pressure.Memory
	DiskShare     func() *disk.Share
	UploadSpace   func() *disk.UploadSpace
	ShortOfLog    func() bool
	Volume        func() uint64
	IsStuck       func(sub uint64) bool // reports whether the subscription has failed to move its dead letters
	HasSubscriber func(sub uint64) bool

	CommandBytes      int
	DedupBytes        int64
	SourceBytes       int64
	StreamIdleTimeout time.Duration
}

// Dispatch is the side of the leader that sends the stored messages to subscribers.
type Dispatch interface {
	// Appending tells the dispatcher that b stores new messages in a feed (a log of stored messages), up to the sequence number
	// last. The implementation may add operations to b.
	Appending(b *batch.Batch, feed, last uint64) Feed
	// Grew tells the dispatcher that the batch is applied, and that Feed.Append has been called for all of the feed's new
	// messages.
	Grew(feed uint64)
}

// Feed receives the new messages of one feed when the batch is applied.
type Feed interface {
	// HasLinks reports whether a subscriber is attached, in which case the payloads are worth caching.
	HasLinks() bool
	// Append takes ownership of the feed's next message.
	Append(m message.Message)
}

// Deliveries checks that a transaction settles only messages that are currently delivered over one router's session. It checks
// the outcomes of one part, which is the transaction's publishes and outcomes in this shard.
type Deliveries interface {
	// Ready reports whether Check can be called. The result is false while a link that one of the outcomes refers to may still be
	// attaching.
	Ready(outcomes []*pb.TransactionOutcome) bool
	// Check converts outcomes into settlements, their replicated form. It returns a refusal unless each delivery is unsettled and
	// still held by its link.
	Check(b *batch.Batch, outcomes []*pb.TransactionOutcome) ([]*shard.Settlement, *pb.Refusal)
}

// Locks locks the messages that a transaction may settle. A locked message is not dispatched, dropped or moved.
type Locks interface {
	// Lock locks the messages of a part that is prepared or in the batch.
	Lock(list []*shard.Settlement)
	// Commit records that the batch applies the settlements.
	Commit(b *batch.Batch, list []*shard.Settlement)
	// Release unlocks the messages of a part that has ended.
	Release(list []*shard.Settlement, committed bool)
	// HasLocks reports whether any message of a subscription is locked.
	HasLocks(sub uint64) bool
}
