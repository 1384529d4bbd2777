// Package droplog bounds the dropped messages that subscriptions keep, and redelivers them (G17).
//
// The state machine logs every drop, and keeps its messages unless the cause or the limits rule that out; see
// shard/drops.go. A message stops being kept in one of three ways:
//
//   - The Pruner erases it, because it is too old or takes too much space.
//   - The Redeliverer appends a copy to the backlog.
//   - An operator purges it; see Erase.
//
// The trimmer then deletes it. All methods belong to the loop.
package droplog

import (
	"cmp"
	"errors"
	"log/slog"
	"math"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/disk"
	"github.com/posthouse/posthouse/waypoint/internal/leader/ingest"
	"github.com/posthouse/posthouse/waypoint/internal/leader/limiter"
	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Config is what the components of one epoch need. All fields are required.
type Config struct {
	Machine      *shard.Machine
	Raft         clustertime.Clock
	Epoch        *loop.Epoch
	Clock        func() time.Time // measures the time budget of scans
	CommandBytes int              // the usual bound on the size of a command
	Log          *slog.Logger

	Allowance func() *Allowance              // nil for no bound
	Quota     func(user string) uint64       // the bytes that each subscription of a user may keep
	Reserved  func(feed uint64) shard.Totals // what prepared transactions will store

	// ReadVerified runs read off the loop once a quorum has confirmed the leadership, and passes any error to reply.
	ReadVerified func(reply func(proto.Message, error), read func() error)

	Trimmer  *disk.Trimmer
	Limiter  *limiter.Limiter
	Dispatch ingest.Dispatch
}

// Allowance is what all drop logs of a shard may take. It is immutable.
type Allowance struct {
	Bytes                             uint64 // of kept messages on disk
	RecoverableExtents, ClosedExtents uint64 // in memory; see shard.DropUsage
	SpareExtents                      uint64 // how many recoverable runs can be added before any log of the node has to fold one
	DiskIsLow                         bool   // copies could make a quorum short of disk, which would limit the backlogs of others
}

var unbounded = &Allowance{Bytes: math.MaxUint64, RecoverableExtents: math.MaxUint64, ClosedExtents: math.MaxUint64, SpareExtents: math.MaxUint64}

func (c *Config) allowance() *Allowance { return cmp.Or(c.Allowance(), unbounded) }

// Erase makes the batch erase the messages that an operator's request names, if it asks for that. It returns how many of
// them are kept from earlier drops. The error is that of a read.
func Erase(m *shard.Machine, b *batch.Batch, cur *shard.Cursor, req *pb.DropMessagesRequest) (earlier uint64, err error) {
	if !req.Erase {
		return 0, nil
	}
	x, err := requestedRange(m, cur, req)
	if errors.Is(err, storage.ErrNotFound) {
		return 0, nil // the message is deleted already
	}
	if err != nil {
		return 0, err
	}
	b.EditDrops(shard.EditDrops{Sub: cur.Sub, Ranges: []shard.Range{x}})
	drops := m.DropLog(cur.Sub)
	for extent, ok := drops.NextRecoverable(x.From); ok && extent.From <= x.Through; extent, ok = drops.NextRecoverable(extent.Through + 1) {
		earlier += min(extent.After.Messages, x.After.Messages) - max(extent.Before.Messages, x.Before.Messages)
	}
	return earlier, nil
}

func requestedRange(m *shard.Machine, cur *shard.Cursor, req *pb.DropMessagesRequest) (shard.Range, error) {
	if req.Seq != 0 {
		stored, err := m.Message(cur.Feed, req.Seq)
		return stored.Range(), err
	}
	feed, _ := m.Feed(cur.Feed)
	end, err := m.PositionAt(cur.Feed, min(max(req.Through, feed.Trimmed.Seq), feed.Head.Seq))
	return shard.Range{From: 1, Through: end.Seq, After: end.Totals}, err
}
