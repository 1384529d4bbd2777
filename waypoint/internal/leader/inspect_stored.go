package leader

import (
	"time"

	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// storedReader answers requests from the state machine. Its methods read from disk, and are safe for concurrent use.
type storedReader struct {
	machine *shard.Machine
	clock   Clock
	rates   *rates
}

// newStoredReader returns a reader of m, whose forecasts come from rates.
func newStoredReader(m *shard.Machine, clock Clock, rates *rates) *storedReader {
	return &storedReader{machine: m, clock: clock, rates: rates}
}

// addStoredStats fills in the statistics that come from the state machine. It runs off the loop.
func (r *storedReader) addStoredStats(s *pb.CursorStats, cur *shard.Cursor) error {
	clock := r.clock
	s.Messages = cur.Backlog.Messages
	s.Bytes = cur.Backlog.Bytes
	s.Acked = cur.Acked.Messages
	s.Dropped = cur.Dropped.Messages
	s.Stored = s.Acked + s.Dropped + s.Messages
	s.Unreported = cur.Gap.Messages + cur.Missed.Messages
	if cause := cur.Gap.UnknownCause; cause != 0 {
		s.UnknownGap = cause.String()
	}
	if cur.SuspendCause != 0 {
		s.SuspendCause = cur.SuspendCause.String()
		s.SuspendedAt = clock.Timeline().Wall(cur.SuspendedAt)
		s.Skipped = cur.Missed.Messages
	}
	if cur.BytesCause() == model.CauseDisk {
		s.DiskLimit = cur.Status.DiskLimit
	}
	s.Floor = cur.Floor.Seq
	s.Seeks = cur.Seeks
	for cause, dropped := range cur.ByCause {
		if dropped.Messages > 0 {
			if s.Causes == nil {
				s.Causes = map[string]uint64{}
			}
			s.Causes[model.Cause(cause).String()] = dropped.Messages
		}
	}
	if t, ok := r.machine.Topic(cur.Topic); ok {
		s.Head = t.Head.Seq
		s.Pinned = pinnedBytes(t, *cur)
	}
	old, err := readOldest(r.machine, cur.Sub)
	if old.ok {
		s.OldestMs = uint64(age(clock, old.time))
	}
	s.LostSince = clock.Timeline().Wall(cur.LostSince)
	lost := lostToLimits(cur)
	s.Lost = &pb.Amount{Messages: lost.Messages, Bytes: lost.Bytes}
	s.Forecast = r.rates.forecast(cur, time.Now(), time.Duration(s.OldestMs)*time.Millisecond)
	return err
}

// lostToLimits returns the totals of the messages that a subscription's limits have dropped.
func lostToLimits(cur *shard.Cursor) (t shard.Totals) {
	for cause, x := range cur.ByCause {
		if model.Cause(cause).IsLimit() {
			t = t.Add(x)
		}
	}
	return t
}

// pinnedBytes returns how many of the topic's stored bytes lie above the cursor's floor.
func pinnedBytes(t shard.Topic, cur shard.Cursor) uint64 {
	if !t.Head.Totals.Covers(cur.Floor.Totals) {
		return 0
	}
	return min(t.Head.Totals.Sub(cur.Floor.Totals).Bytes, t.Stored.Bytes)
}
