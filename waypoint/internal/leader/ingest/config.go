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
	Epoch      *loop.Epoch     // Ingest and Transactions run on this epoch's goroutine (the loop)
	Reader     *message.Reader // reads the stored publishes of a prepared transaction
	Log        *slog.Logger
	Metrics    *metrics.Metrics
	LastValues *lastvalue.Table

	Memory        *pressure.Memory
	DiskShare     func() *disk.Share
	UploadSpace   func() *disk.UploadSpace
	ShortOfLog    func() bool
	Volume        func() uint64
	IsStuck       func(sub uint64) bool // reports whether the subscription has dead letters whose move has failed
	HasSubscriber func(sub uint64) bool

	CommandBytes      int
	DedupBytes        int64
	SourceBytes       int64
	StreamIdleTimeout time.Duration
}

// Dispatch is the side of the leader that sends the stored messages to subscribers.
type Dispatch interface {
	// Appending tells the dispatcher that b stores new messages in a feed (a log of stored messages), up to the sequence number
	// last. The implementation may add operations to b, such as raising the high-water marks of the feed's subscriptions. The
	// result receives the messages once b is applied.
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

// Deliveries checks the outcomes in one part of a transaction (a part is the transaction's publishes and outcomes in this shard).
// A Deliveries belongs to the session of the router that sent the part. The part may settle only messages that are currently
// delivered over that session.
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
	// Lock locks the messages in list, which are the settlements of a part that is prepared or has been added to the batch.
	Lock(list []*shard.Settlement)
	// Commit records that the batch applies the settlements.
	Commit(b *batch.Batch, list []*shard.Settlement)
	// Release unlocks the messages of a part that has ended.
	Release(list []*shard.Settlement, committed bool)
	// HasLocks reports whether any message of a subscription is locked.
	HasLocks(sub uint64) bool
}
