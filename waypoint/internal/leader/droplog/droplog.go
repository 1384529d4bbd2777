// Package droplog lets an operator get back the messages that a subscription has dropped (guarantee G17), and bounds the disk
// space and memory that keeping those messages takes.
//
// The state machine records every drop in the subscription's drop log. It also keeps the message, which is then called
// recoverable, unless the drop's cause or the limits rule that out; see shard/drops.go. The drop log consists of drop extents:
// consecutive drops with the same cause and state. To save memory, a log can fold extents, which replaces them with one sum per
// cause. A message stops being recoverable in one of three ways:
//
//   - The Pruner erases the message, because it is too old or takes too much space.
//   - The Redeliverer appends a copy to the backlog.
//   - An operator purges the message; see Erase.
//
// The disk.Trimmer then deletes the message. All methods must be called on the leader's loop.
//
// # Terms
//
// The Terms of package leader define epoch, loop, tick, batch, seq, feed, totals and low mark.
//
//   - erase: to make a dropped message unrecoverable. The drop itself stays in the drop log.
//   - closed extent: a drop extent whose messages are not recoverable.
//   - tier: the class of an extent, which decides how soon a log that is too large gives the extent up. Closed extents go first,
//     then recoverable overflow drops, and last the recoverable messages that were rejected or reached max-deliveries.
//   - quota, allowance: the quota bounds the recoverable bytes of each subscription of a user. The Allowance bounds the disk
//     space and memory of all drop logs of the shard together.
//   - round: one pass in which the Pruner measures all drop logs, and then shrinks the logs that are too large.
//   - redeliver: to append a copy of a dropped message, the original, to the backlog. This is not AMQP's repeated delivery.
//   - page: the originals that one pb.RedeliverRequest covers.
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

// Config configures the Pruner and the Redeliverer of one epoch. All fields are required.
type Config struct {
	Machine      *shard.Machine
	Raft         clustertime.Clock
	Epoch        *loop.Epoch
	Clock        func() time.Time // measures the time budget of scans
	CommandBytes int              // the usual bound on the size of a command
	Log          *slog.Logger

	Allowance func() *Allowance              // returns nil for no bound
	Quota     func(user string) uint64       // the bytes that each subscription of a user may keep
	Reserved  func(feed uint64) shard.Totals // the messages that prepared transactions will store

	// ReadVerified runs read off the loop once a quorum has confirmed the leadership, and passes any error to reply.
	ReadVerified func(reply func(proto.Message, error), read func() error)

	Trimmer  *disk.Trimmer
	Limiter  *limiter.Limiter
	Dispatch ingest.Dispatch
}

// Allowance is the disk space and memory that all drop logs of a shard may use together. It is immutable.
type Allowance struct {
	Bytes                             uint64 // disk space for recoverable messages
	RecoverableExtents, ClosedExtents uint64 // extents in memory; a closed extent is no longer recoverable
	// SpareExtents is how many more recoverable extents fit into memory. Beyond that number, some drop log on the node must fold
	// a recoverable extent, which makes the extent's messages unrecoverable.
	SpareExtents uint64
	// DiskIsLow means that no dropped messages may be redelivered. A redelivery appends copies of the messages to the backlog,
	// and these copies could leave a quorum of the replicas low on disk space. The leader would then limit the size of other
	// users' backlogs to save space.
	DiskIsLow bool
}

var unbounded = &Allowance{Bytes: math.MaxUint64, RecoverableExtents: math.MaxUint64, ClosedExtents: math.MaxUint64, SpareExtents: math.MaxUint64}

func (c *Config) allowance() *Allowance { return cmp.Or(c.Allowance(), unbounded) }

// Erase handles the flag req.Erase of an operator's request to drop messages, and does nothing if the flag is not set. The
// request names one message, or all messages up to a seq. Some of these messages may still be in the backlog, and the caller
// drops those. Others may have been dropped earlier, and still be recoverable. Erase adds an operation to b that makes both kinds
// unrecoverable, and returns the number of the second kind. An error means that a read has failed.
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
