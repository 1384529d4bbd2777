package message

import (
	"slices"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Drops reads a subscription's recoverable messages: those that the subscription has dropped, but that are still on disk. It
// holds a snapshot of the drop log, which records which messages were dropped, when and why.
//
// A message stops being recoverable when it exceeds keep-dropped, max-age or its TTL, but the leader erases the message only some
// time later. Drops checks these time limits itself, so every read of recoverable messages must go through Drops. Drops is safe
// to use outside the leader's loop goroutine.
type Drops struct {
	*shard.DropLog

	machine  *shard.Machine
	cur      *shard.Cursor
	filter   *pb.DropFilter
	timeline *clustertime.Timeline
	// presumed is the timeline for checking TTLs. After the cluster was down, Drops.timeline adds the downtime to the age of
	// messages only once the downtime is confirmed (package clustertime). presumed adds the downtime at once, as the TTL check
	// for a delivery does.
	presumed *clustertime.Timeline
	now      int64
}

// NewDrops returns a snapshot of a cursor's drop log. filter may be nil.
func NewDrops(m *shard.Machine, clock clustertime.Clock, cur *shard.Cursor, filter *pb.DropFilter) *Drops {
	timeline := clock.Timeline()
	return &Drops{
		DropLog: m.DropLog(cur.Sub), machine: m, cur: cur, filter: filter,
		timeline: timeline, presumed: timeline.AssumeConfirmed(), now: clock.Now(),
	}
}

// Selects reports whether the filter selects drops that have the given cause and happened in the period from first to last. Both
// are elapsed times (milliseconds on the Raft group's clock).
func (d *Drops) Selects(cause model.Cause, first, last int64) bool {
	f := d.filter
	if f == nil {
		return true
	}
	tooEarly := d.timeline.Wall(last) < f.Since
	tooLate := f.Until != 0 && d.timeline.Wall(first) > f.Until
	hasCause := len(f.Causes) == 0 || slices.Contains(f.Causes, uint32(cause))
	return hasCause && !tooEarly && !tooLate
}

// IsRetained reports whether an extent (a range of consecutive dropped messages) is recoverable, and was dropped less than
// keep-dropped ago.
func (d *Drops) IsRetained(extent *shard.DropExtent) bool {
	l := &d.cur.Limits
	return extent.State == shard.DropRecoverable && l.KeepsDropped() && d.timeline.Age(extent.Last, d.now) < l.KeepDropped().Milliseconds()
}

// IsReadable reports whether m is still within its TTL and the subscription's max-age. The caller must check separately that m's
// extent is retained (IsRetained).
func (d *Drops) IsReadable(m *shard.Message) bool {
	deadline := m.Expiry.Deadline(m.Time, d.presumed)
	hasExpired := deadline != 0 && deadline <= d.now
	maxAge := d.cur.Limits.MaxAge().Milliseconds()
	isOverAge := maxAge > 0 && d.timeline.Age(m.Time, d.now) >= maxAge
	return !hasExpired && !isOverAge
}

// ScanRecoverable calls fn for each recoverable message with seq >= from that the filter selects. The messages have no payloads.
// The scan stops when fn returns false, or after maxSearchBytes of metadata. It returns the seq at which it stopped, or 0 if it
// is complete.
func (d *Drops) ScanRecoverable(from uint64, fn func(*shard.Message, *shard.DropExtent) bool) (next uint64, err error) {
	it, err := d.machine.Messages(d.cur.Feed, from)
	if err != nil {
		return 0, err
	}
	var m shard.Message
	read := 0
	for extent, ok := d.NextRecoverable(from); ok; extent, ok = d.NextRecoverable(extent.Through + 1) {
		if !d.IsRetained(&extent) || !d.Selects(extent.Cause, extent.First, extent.Last) {
			continue
		}
		for found := it.SkipTo(max(from, extent.From)); found && it.Message().Seq <= extent.Through; found = it.Next() {
			m = it.Message()
			read += Overhead
			if read > maxSearchBytes || (d.IsReadable(&m) && !fn(&m, &extent)) {
				return m.Seq, it.Close()
			}
		}
	}
	return 0, it.Close()
}
