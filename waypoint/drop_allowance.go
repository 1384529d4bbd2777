package waypoint

import (
	"math"
	"slices"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/waypoint/internal/leader"
)

// dropAllotter divides a node's disk and memory for dropped messages among its shards (G17). A shard may take what the
// others leave, and at least an equal part. It belongs to diskSurveyor.run.
type dropAllotter struct {
	warn int64  // disk.warn
	runs uint64 // the bound on all drop logs together

	next     time.Time // of the next allotment
	peak     uint64    // the most bytes that were kept recently
	peakTime time.Time
}

// allot measures the drop logs, and gives each shard its allowance.
func (a *dropAllotter) allot(shards []surveyedShard, now time.Time) {
	if now.Before(a.next) {
		return
	}
	a.next = now
	used := make([]leader.DropAllowance, len(shards))
	var sum leader.DropAllowance
	for i, s := range shards {
		for _, u := range s.machine.DropUsages() {
			used[i].Bytes += u.DiskBytes
			used[i].KeptRuns += u.KeptRuns
			used[i].ClosedRuns += u.ClosedRuns
			a.next = a.next.Add(surveyTimePerTopic)
		}
		sum.Bytes += used[i].Bytes
		sum.KeptRuns += used[i].KeptRuns
		sum.ClosedRuns += used[i].ClosedRuns
	}
	// Folding a closed run loses no message, so those get what the kept ones leave. Redeliveries stop short of the bound,
	// because these measurements lag.
	keptRuns := a.runs / 8 * 7
	closedRuns := a.runs - min(sum.KeptRuns, keptRuns)
	spareRuns := keptRuns - min(sum.KeptRuns+a.runs/8, keptRuns)
	part := func(whole, others uint64) uint64 { return max(whole-min(others, whole), whole/uint64(len(shards))) }
	for i, s := range shards {
		s.disk.drops.Store(&leader.DropAllowance{
			Bytes:      part(a.diskSpace(s.disks), sum.Bytes-used[i].Bytes),
			KeptRuns:   part(keptRuns, sum.KeptRuns-used[i].KeptRuns),
			ClosedRuns: part(closedRuns, sum.ClosedRuns-used[i].ClosedRuns),
			SpareRuns:  spareRuns,
			// Copies take space of their own. They stop a quarter above disk.warn, because the reports of free space lag.
			DiskIsTight: slices.ContainsFunc(s.disks, func(r raft.Report) bool { return isMeasured(r) && r.DiskFree < a.warn+a.warn/4 }),
		})
	}
	// A disk counts as short until it is well above disk.warn. It might never have become short without the kept messages.
	isRecovering := func(s surveyedShard) bool { return s.space == spaceShort && quorumFree(s.disks) >= a.warn }
	if now.Sub(a.peakTime) >= reclaimTime && !slices.ContainsFunc(shards, isRecovering) {
		a.peak = 0
	}
	// A shortage does not renew the peak, or a shard that cannot erase anything would delay the disk limits forever.
	isShort := slices.ContainsFunc(shards, func(s surveyedShard) bool { return s.space == spaceShort })
	if sum.Bytes >= a.peak && !isShort {
		a.peak = sum.Bytes
		a.peakTime = now
	}
}

// isMeasured reports whether r has the present size and free space of a voter's disk.
func isMeasured(r raft.Report) bool { return r.Voter && r.Live && r.DiskTotal > 0 }

// diskSpace returns the bytes that kept messages may take on each of the disks: a tenth of the volume, and no more than
// half of the free space above disk.warn. So they shrink as a disk fills, and are gone when it becomes short.
func (a *dropAllotter) diskSpace(disks []raft.Report) uint64 {
	space := int64(math.MaxInt64)
	for _, r := range disks {
		if isMeasured(r) {
			space = min(space, r.DiskTotal/10, (r.DiskFree-a.warn)/2)
		}
	}
	return uint64(max(space, 0))
}

// mayEndShortage reports whether the messages that were kept until recently take all the space that the short shards lack.
// That can happen when another program fills the disks at once.
func (a *dropAllotter) mayEndShortage(shards []surveyedShard) bool {
	for _, s := range shards {
		if s.space == spaceShort && quorumFree(s.disks)+int64(a.peak) < a.warn {
			return false
		}
	}
	return a.peak > 0
}
