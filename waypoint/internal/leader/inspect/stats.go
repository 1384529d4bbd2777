package inspect

import (
	"cmp"
	"time"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Reader answers requests by reading the state machine. Its methods read from disk, and are safe for concurrent use.
type Reader struct {
	machine *shard.Machine
	clock   clustertime.Clock
	rates   *Rates
}

// NewReader returns a reader of m. It uses rates to forecast when a backlog will reach a limit.
func NewReader(m *shard.Machine, clock clustertime.Clock, rates *Rates) *Reader {
	return &Reader{machine: m, clock: clock, rates: rates}
}

// AddStats fills in the statistics of a subscription that come from the state machine. It runs outside the leader's loop
// goroutine. The caller must already have set s.Stalls (the reasons why messages do not flow), from which AddStats learns whether
// the backlog has reached a limit.
func (r *Reader) AddStats(s *pb.CursorStats, cur *shard.Cursor) error {
	clock := r.clock
	s.Messages = cur.Backlog.Messages
	s.Bytes = cur.Backlog.Bytes
	s.Acknowledged = cur.Acknowledged.Messages
	s.Dropped = cur.Dropped.Messages
	s.Superseded = cur.Superseded
	s.Enqueued = s.Acknowledged + s.Dropped + s.Superseded + s.Messages
	// cur.Gap counts the drops that the consumer has not been told about. A suspended subscription drops every new message, and
	// the drops of the current suspension are not in cur.Gap yet, so add them.
	s.Unreported = cur.Gap.Messages + cur.DroppedWhileSuspended.Messages
	if cause := cur.Gap.UnknownCause; cause != 0 {
		s.UnknownGap = cause.String()
	}
	if cur.SuspendCause != 0 {
		s.SuspendCause = cur.SuspendCause.String()
		s.SuspendedAt = clock.Timeline().Wall(cur.SuspendedAt)
		s.DroppedWhileSuspended = cur.DroppedWhileSuspended.Messages
	}
	if cur.BytesCause() == model.CauseDisk {
		s.DiskLimit = cur.Status.DiskLimit
	}
	s.Floor = cur.Floor.Seq
	s.Seeks = cur.Seeks
	drops := r.machine.DropLog(cur.Sub)
	s.Recoverable = &pb.Amount{Messages: cur.Recoverable.Messages, Bytes: cur.Recoverable.Bytes}
	s.Redelivered = drops.Redelivered
	s.DroppedFrom, s.DroppedThrough = drops.Bounds()
	for cause, dropped := range cur.Causes {
		if dropped.Messages > 0 {
			if s.Causes == nil {
				s.Causes = map[string]uint64{}
			}
			s.Causes[model.Cause(cause).String()] = dropped.Messages
		}
	}
	s.StoredAddresses = cur.StoredAddresses
	if t, ok := r.machine.Feed(cur.Feed); ok {
		s.LastSeq = t.Head.Seq
		s.PinnedBytes = PinnedBytes(t, *cur)
	}
	old, err := message.ReadOldest(r.machine, cur.Sub)
	if old.OK {
		s.OldestAgeMs = uint64(clustertime.Age(clock, old.Time))
	}
	s.LimitDropsSince = clock.Timeline().Wall(cur.LimitDropsSince)
	limitDrops := LimitDrops(cur)
	s.LimitDrops = &pb.Amount{Messages: limitDrops.Messages, Bytes: limitDrops.Bytes}
	s.Forecast = r.rates.Forecast(cur, time.Now(), time.Duration(s.OldestAgeMs)*time.Millisecond)
	if limit := rpc.ReachedLimit(s.Stalls); limit != "" {
		// The backlog has already reached a limit. Override the forecast, because a backlog at its limit does not grow, so the
		// rates would predict that the limit is never reached.
		s.Forecast = cmp.Or(s.Forecast, new(pb.Forecast))
		s.Forecast.Limit = limit
		s.Forecast.TimeToLimitMs = 0
	}
	return err
}

// LimitDrops returns the totals of the messages that a subscription's limits have dropped.
func LimitDrops(cur *shard.Cursor) (t shard.Totals) {
	for cause, x := range cur.Causes {
		if model.Cause(cause).IsLimit() {
			t = t.Add(x)
		}
	}
	return t
}

// PinnedBytes returns how many bytes of the feed (the message log that the cursor reads) the cursor may keep from being deleted.
// These are the messages above the cursor's floor (the position up to which everything is acknowledged or dropped), and the
// dropped messages that are kept for redelivery.
func PinnedBytes(t shard.Feed, cur shard.Cursor) uint64 {
	if !t.Head.Totals.Covers(cur.Floor.Totals) {
		return 0
	}
	return min(t.Head.Totals.Sub(cur.Floor.Totals).Bytes+cur.Recoverable.Bytes, t.Stored.Bytes)
}
