package inspect

import (
	"math"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// DiskForecast is what a node knows about the disks of a shard, and about the growth of the backlogs in all its shards. It is
// immutable.
type DiskForecast struct {
	Free      int64 // the free bytes of a quorum, or math.MaxInt64 if unknown
	Low, Warn int64 // the settings disk.low and disk.warn
	// TimeLeft has, by subscription, the time until low disk space limits a backlog. It lists only the backlogs that have been
	// growing steadily and will be limited soon.
	TimeLeft map[uint64]time.Duration
}

// Room returns the bytes that can be stored before low disk space limits a backlog. A backlog with a size limit is stopped at
// disk.warn, or throttled at disk.low if it is not among the largest. Below disk.low, where all publishers are throttled already,
// nothing is left to forecast and the result is infinite.
func (d *DiskForecast) Room(cur *shard.Cursor) float64 {
	// This mirrors unboundedStop in package waypoint. A backlog without a size limit stops once less than twice disk.warn is free,
	// and the backlog is as large as the free space above 1.25 times disk.warn, and at least 1/32 of disk.warn. Each new byte both
	// enlarges the backlog and takes free space, hence the division by 2.
	free, warn, size := float64(d.Free), float64(d.Warn), float64(cur.DiskBytes)
	unboundedRoom := max(free-2*warn, (free-1.25*warn-size)/2, warn/32-size)
	isUnbounded := cur.Limits.MaxMessages == 0 && cur.Limits.MaxBytes == 0
	switch {
	case isUnbounded && unboundedRoom > 0:
		return unboundedRoom
	case d.Free > d.Warn:
		return float64(d.Free - d.Warn)
	case d.Free > d.Low:
		return float64(d.Free - d.Low)
	}
	return math.Inf(1)
}
