package message

import (
	"slices"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Drops is a subscription's drop log at one moment. The leader erases kept messages some time after they have become too
// old, so every read of them goes through Drops, which checks the time itself. It is safe to use off the loop.
type Drops struct {
	*shard.DropLog

	machine  *shard.Machine
	cur      *shard.Cursor
	filter   *pb.DropFilter
	timeline *clustertime.Timeline
	presumed *clustertime.Timeline // for TTLs, against which unconfirmed downtime counts as it does for a delivery
	now      int64
}

// NewDrops returns the present drop log of a cursor. filter may be nil.
func NewDrops(m *shard.Machine, clock clustertime.Clock, cur *shard.Cursor, filter *pb.DropFilter) *Drops {
	timeline := clock.Timeline()
	return &Drops{
		DropLog: m.DropLog(cur.Sub), machine: m, cur: cur, filter: filter,
		timeline: timeline, presumed: timeline.AssumeConfirmed(), now: clock.Now(),
	}
}

// Selects reports whether the filter selects drops for a cause between two elapsed times.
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

// IsRetained reports whether a run is kept, and within keep-dropped.
func (d *Drops) IsRetained(extent *shard.DropExtent) bool {
	l := &d.cur.Limits
	return extent.State == shard.DropRecoverable && l.KeepsDropped() && d.timeline.Age(extent.Last, d.now) < l.KeepDropped().Milliseconds()
}

// IsReadable reports whether a message of a kept run is within its TTL and max-age.
func (d *Drops) IsReadable(m *shard.Message) bool {
	deadline := m.Expiry.Deadline(m.Time, d.presumed)
	hasExpired := deadline != 0 && deadline <= d.now
	maxAge := d.cur.Limits.MaxAge().Milliseconds()
	isOverAge := maxAge > 0 && d.timeline.Age(m.Time, d.now) >= maxAge
	return !hasExpired && !isOverAge
}

// ScanRecoverable calls fn for each selected message that can be recovered, from a seq on and without its payload. It stops when
// fn returns false, or after a page's worth of records. next is the seq of the message at which it stopped, or 0 at the end.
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
